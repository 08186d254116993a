"""Screens each search before it runs. One of the rules backtracks exponentially."""

import re

from scenarios.trial.programs.kit import HttpError, Request, route, serve

RULES = [re.compile(r"<script"), re.compile(r"^(\w+\s?)+=$")]


def screen(request: Request) -> None:
    if any(rule.search(value) for rule in RULES for value in request.query.values()):
        raise HttpError(403)


@route("GET", "/search")
def search(request: Request) -> object:
    screen(request)
    return {"query": request.query.get("q"), "items": []}


if __name__ == "__main__":
    serve()
