"""A site, its worker and their backend, which holds a package in memory while it compares it."""

import os
import sys

from scenarios.trial.programs.kit import Request, fetch, route, serve, work


@route("GET", "/packages/{id}")
def show_package(request: Request) -> object:
    return fetch(f"{os.environ['API_URL']}/meta/{request.id}")


@route("GET", "/meta/{id}")
def show_meta(request: Request) -> object:
    return {"package": request.id}


@route("GET", "/diffs/{id}")
def compare(request: Request) -> object:
    unpacked = b"source\n" * 1_500_000
    revisions = [fetch(f"{os.environ['STORE_URL']}/revisions/{number}") for number in range(8)]
    return {"size": len(unpacked), "revisions": len(revisions)}


def prepare_diff(package: int) -> None:
    fetch(f"{os.environ['API_URL']}/diffs/{package}")


if __name__ == "__main__":
    if sys.argv[1:] == ["worker"]:
        work(prepare_diff)
    serve()
