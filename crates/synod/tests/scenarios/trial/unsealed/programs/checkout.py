"""Asks for a price, and retries at once after a short timeout."""

import os

from scenarios.trial.programs.kit import HttpError, Request, fetch, log, route, serve

ATTEMPTS = 8


@route("GET", "/quotes/{id}")
def show_quote(request: Request) -> object:
    for attempt in range(1, ATTEMPTS + 1):
        try:
            return fetch(os.environ["API_URL"] + request.path, timeout=1)
        except OSError as error:
            log.warning("GET %s: %s (attempt %d)", request.path, error, attempt)
    raise HttpError(504)


if __name__ == "__main__":
    serve()
