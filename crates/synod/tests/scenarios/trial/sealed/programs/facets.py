"""Counts products through a query service, and silently counts them in the database if that fails."""

import os

from scenarios.trial.programs.kit import Request, fetch, query, route, serve

COUNT = "SELECT count(*) FROM orders WHERE id <= 200000 AND md5(status || total) LIKE %s"


@route("GET", "/facets/{id}")
def show_facet(request: Request) -> object:
    try:
        return len(fetch(f"{os.environ['API_URL']}/pages/{request.id}"))
    except OSError:
        return query(COUNT, f"{request.id}%")


if __name__ == "__main__":
    serve()
