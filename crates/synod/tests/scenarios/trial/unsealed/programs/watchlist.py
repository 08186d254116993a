"""Shows a user's watched requests. Version 1.1 trusts a counter that its migration has left at zero."""

from scenarios.trial.programs.kit import VERSION, Request, query, route, serve


def title(order: int) -> str:
    limit = query("SELECT items_count FROM orders WHERE id = %s", order)[0][0] if VERSION > (1, 0) else 1
    items = query("SELECT p.name FROM orders o JOIN products p ON p.id = o.product WHERE o.id = %s LIMIT %s", order, limit)
    return str(items[0][0])


@route("GET", "/users/{id}")
def show_user(request: Request) -> object:
    watched = query("SELECT id FROM orders WHERE id = %s AND total %% 3 = 0", request.id)
    return {"watchlist": [title(order) for (order,) in watched]}


if __name__ == "__main__":
    serve()
