"""A shop's API."""

from scenarios.trial.programs.kit import Request, query, redis, route, serve


@route("GET", "/products/{id}")
def show_product(request: Request) -> object:
    return query("SELECT id, name, price FROM products WHERE id = %s", request.id)


@route("GET", "/categories/{id}")
def show_category(request: Request) -> object:
    products = query("SELECT id, name, price FROM products WHERE category = %s ORDER BY price LIMIT 10", request.id)
    brands = query("SELECT brand, count(*) FROM products WHERE category = %s GROUP BY brand", request.id)
    sold = [query("SELECT count(*) FROM orders WHERE product = %s", product[0]) for product in products[:4]]
    return {"products": products, "brands": brands, "sold": sold}


@route("GET", "/products")
def search_products(request: Request) -> object:
    pattern = f"%{request.query.get('name', '')}%"
    found = query("SELECT id, name FROM products WHERE name ILIKE %s ORDER BY price LIMIT 20", pattern)
    return {"items": found, "total": query("SELECT count(*) FROM products WHERE name ILIKE %s", pattern)}


@route("GET", "/customers/{id}/orders")
def list_orders(request: Request) -> object:
    orders = query("SELECT id, product, status FROM orders WHERE customer = %s ORDER BY id DESC", request.id)
    return {"orders": orders, "spent": query("SELECT sum(total) FROM orders WHERE customer = %s", request.id)}


@route("GET", "/carts/{id}")
def show_cart(request: Request) -> object:
    return redis("HGETALL", f"cart:{request.id}")


@route("POST", "/carts/{id}")
def add_to_cart(request: Request) -> object:
    return redis("HINCRBY", f"cart:{request.id}", "items", 1)


@route("GET", "/pages/{id}")
def show_page(request: Request) -> object:
    return [{"id": number, "title": f"Section {number} of page {request.id}"} for number in range(250)]


if __name__ == "__main__":
    serve()
