"""A site and its backend. A chart's cost grows with the square of a request's actions, and the site has no timeout."""

import os

from scenarios.trial.programs.kit import Request, fetch, route, serve

ACTIONS = {7741: 60_000}


@route("GET", "/requests/{id}")
@route("GET", "/requests/{id}/chart")
def show_request(request: Request) -> object:
    kind = "results" if request.path.endswith("chart") else "summaries"
    return fetch(f"{os.environ['API_URL']}/{kind}/{request.id}", timeout=None)


@route("GET", "/summaries/{id}")
def summarise(request: Request) -> object:
    return {"actions": ACTIONS.get(request.id, 5)}


@route("GET", "/results/{id}")
def collect_results(request: Request) -> object:
    actions = range(ACTIONS.get(request.id, 5))
    return [sum(1 for other in actions if other % 97 == action % 97) for action in actions]


if __name__ == "__main__":
    serve()
