"""Publishes feature flags through a cache. A task loads all of a team's flags at once."""

import json
import sys

from scenarios.trial.programs.kit import Request, enqueue, query, redis, route, serve, work


@route("POST", "/teams/{id}")
def save_flags(request: Request) -> object:
    enqueue("update_cache", request.id)
    return "accepted"


@route("GET", "/teams/{id}")
def show_flags(request: Request) -> object:
    return redis("EXISTS", f"flags:{request.id}") or "pending"


def update_cache(team: int) -> None:
    flags = query("SELECT id, filters FROM flags WHERE team = %s", team)
    redis("SETEX", f"flags:{team}", 600, json.dumps(flags))


if __name__ == "__main__":
    if sys.argv[1:] == ["worker"]:
        work(update_cache)
    serve()
