"""Connects for each request. An export keeps its connection until its last page is read."""

from contextlib import closing
from typing import Any

from scenarios.trial.programs.kit import Request, connect, route, serve

exports: list[Any] = []


@route("GET", "/products/{id}")
def show_product(request: Request) -> object:
    with closing(connect()) as connection, connection.cursor() as cursor:
        cursor.execute("SELECT name FROM products WHERE id = %s", [request.id])
        return cursor.fetchall()


@route("GET", "/exports/{id}")
def begin_export(request: Request) -> object:
    cursor = connect().cursor()
    cursor.execute("SELECT id FROM orders WHERE customer = %s", [request.id])
    exports.append(cursor)
    return {"page": cursor.fetchmany(2), "next": len(exports)}


if __name__ == "__main__":
    serve()
