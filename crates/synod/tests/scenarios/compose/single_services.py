"""single_services.py SYNOD PEERS [CASE...]: the releases of single services do not get in each other's way."""

## test: releases_of_single_services_stay_apart

import json
import os
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from scenarios.harness.base import main, start_cluster, synod, wait_for
from scenarios.harness.boxes import IDLE
from scenarios.harness.cases import attempt, run_cases
from scenarios.harness.users import add_team, enable_passwords


def deploy(name: str, mark: str, *options: str) -> list[str]:
    return ["deploy", name, "--no-port", "--stop-first", *options, "--command", "sh", "-c", IDLE, mark]


def listed(*words: str) -> list[Any]:
    return [json.loads(line) for line in synod(*words, "--output=json").splitlines()]


def numbers(project: str) -> list[int]:
    return [row["release"] for row in listed("release", "list", "-p", project)]


def mark_of(job: str) -> str:
    return str(listed("job", "status", job)[0]["job"]["command"][-1])


def colleagues() -> None:
    names = ["a", "b", "c", "d"]
    for mark in ("first", "second"):
        with ThreadPoolExecutor(len(names)) as pool:
            runs = [pool.submit(synod, *deploy(name, mark, "--application=busy")) for name in names]
        assert all("healthy" in run.result() for run in runs)

    assert [mark_of(f"busy-{name}") for name in names] == ["second"] * 4
    assert numbers("busy") == list(range(8, 0, -1))
    assert sorted(row["release"] for row in listed("ps", "busy")) == [5, 6, 7, 8]
    synod("release", "follow", "-p", "busy")

    # Its release was probably superseded, and is a goal nevertheless.
    synod("rollback", "busy/a")
    assert [mark_of(f"busy-{name}") for name in names] == ["first", "second", "second", "second"]


def namesakes() -> None:
    for mark in ("first", "second"):
        synod(*deploy("twin", mark))
        synod(*deploy("web", mark, "--application=twin"))

    synod("rollback", "-p", "default/twin")
    assert (mark_of("twin"), numbers("default/twin"), numbers("twin")) == ("first", [3, 2, 1], [2, 1])
    synod("rollback", "-p", "twin")
    assert (mark_of("twin-web"), numbers("default/twin"), numbers("twin")) == ("first", [3, 2, 1], [3, 2, 1])

    synod("application", "remove", "twin", "--yes")
    assert numbers("default/twin") == [3, 2, 1]


def take_over() -> None:
    for mark in ("first", "second"):
        synod(*deploy("crew-web", mark))

    has_succeeded, said = attempt(*deploy("web", "third", "--application=crew"))
    assert not has_succeeded and "--take-over" in said, said

    synod(*deploy("web", "third", "--application=crew", "--take-over"))
    assert (mark_of("crew-web"), numbers("crew")) == ("third", [1])
    wait_for("the cleanup", lambda: "service crew-web" not in synod("get", "--prefix", "--keys-only", "synod/"))

    # The numbers of the former owner mean nothing in the new application.
    assert [row["release"] for row in listed("releases", "crew/web")] == [1, None, None]
    attempt("rollback", "crew/web", "--to=r2")
    assert mark_of("crew-web") == "third"


def teams() -> None:
    for mark in ("first", "second"):
        synod(*deploy("private", mark))
    login = add_team("team")
    for application in ("service", "service-*", "private"):
        synod("role", "grant-application", "team", application, "--unconfined")
    for pattern in ("service*", "service *", "service private"):
        assert not attempt("role", "grant-application", "team", pattern)[0], pattern
    enable_passwords()

    for project in ("default/private", "private", "service private"):
        for command in (["release", "list"], ["release", "show"], ["release", "cancel"], ["rollback"]):
            has_succeeded, said = attempt(*command, "-p", project, login)
            assert not has_succeeded, said
    assert (mark_of("private"), numbers("default/private")) == ("second", [2, 1])


def test() -> None:
    start_cluster(1, "--jobs", "--job-offer=cores=8,memory=8GiB")
    os.environ["SYNOD_MIN_HEALTHY_TIME"] = "0s"
    run_cases(colleagues, namesakes, take_over, teams)


main(test)
