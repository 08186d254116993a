"""Renders pages with the data of an API."""

import os

from scenarios.trial.programs.kit import Request, fetch, route, serve


@route("GET", "/pages/{id}")
@route("GET", "/products/{id}")
def render(request: Request) -> object:
    return {"content": fetch(os.environ["API_URL"] + request.path)}


if __name__ == "__main__":
    serve()
