"""Computes diffs in the background. Version 1.1 puts many indexing tasks into the same queue."""

import os
import sys

from scenarios.trial.programs.kit import VERSION, Request, enqueue, fetch, redis, route, serve, work


@route("POST", "/changes/{id}")
def submit(request: Request) -> object:
    enqueue("compute_diff", request.id)
    for package in range(20 if VERSION > (1, 0) else 1):
        enqueue("update_index", package)
    return "accepted"


@route("GET", "/changes/{id}")
def show(request: Request) -> object:
    return redis("GET", f"diff:{request.id}") or "pending"


def compute_diff(change: int) -> None:
    redis("SETEX", f"diff:{change}", 600, "done")


def update_index(package: int) -> None:
    fetch(f"{os.environ['SEARCH_URL']}/index/{package}")


if __name__ == "__main__":
    if sys.argv[1:] == ["worker"]:
        work(compute_diff, update_index)
    serve()
