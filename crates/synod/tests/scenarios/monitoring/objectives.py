"""objectives.py SYNOD PEERS: a route's availability is exact while nodes and balancers die, and its objective alerts once."""

## test: availability_is_exact_under_faults_and_an_objective_alerts_once

import contextlib
import http.client
import json
import shutil
import time
from collections import Counter
from pathlib import Path
from typing import Any

from scenarios.harness.base import SYNOD, Machine, get, main, start, start_cluster, synod, wait_for
from scenarios.harness.users import add_team, enable_passwords
from scenarios.incidents.site import Chat, deploy_site

BALANCER = "127.0.0.1:80"
ROUTE = "shop.example"
STATUSES: Counter[int] = Counter()


def visit(count: int, path: str = "/cart") -> None:
    for _ in range(count):
        with contextlib.closing(http.client.HTTPConnection(BALANCER, timeout=30)) as connection:
            connection.request("GET", path, headers={"Host": ROUTE})
            STATUSES[connection.getresponse().status] += 1


def routes(*options: str) -> dict[str, Any]:
    return {one["route"]: one for one in json.loads(synod("route", "availability", "--output=json", *options))["routes"]}


def expect_exact_counts(*options: str) -> None:
    def probe() -> bool:
        months = routes(*options)[ROUTE]["months"]
        found = [sum(month[name] for month in months) for name in ("requests", "failed")]
        assert found == [STATUSES.total(), STATUSES.total() - STATUSES[200]], (found, STATUSES)
        return True

    wait_for("the counts of the clients", probe, 60)


def budget_messages(chat: Chat) -> list[str]:
    return [one.title for one in chat.about("alert/") if "error budget" in one.title]


def count_without(machine: Machine) -> None:
    def visit_meanwhile() -> None:
        machine.node.kill()
        visit(20)
        visit(5, "/order")
        expect_exact_counts()

    machine.restart(visit_meanwhile)


def lose_the_quorum(machines: list[Machine]) -> None:
    """The survivor's session outlasts the outage, and must get its place in the scheduler's queue back."""
    for machine in machines[:2]:
        machine.node.kill()
        machine.node.wait()
    assert "no quorum" in synod("route", "availability", check=False)
    time.sleep(15)

    for machine in machines[:2]:
        machine.boot()
    wait_for("the quorum", lambda: synod("put", "quorum", "back"), 60)
    deploy_site("wiki")


def test() -> None:
    machines = start_cluster(3, "--jobs", "--bcrypt-cost=4", "--job-offer=cores=4,memory=4GiB", is_apart=True)
    chat = Chat()
    chat.add("chat")
    for application in ("shop", "blog"):
        deploy_site(application, "--count=3")

    command = (SYNOD, "proxy", f"--public-listen={BALANCER}")
    balancer = start("balancer", *command)
    wait_for("the balancer", lambda: get(BALANCER, "/cart", "blog.example") == "")
    assert "must be one of" in synod("route", "set", ROUTE, "shop-web", "--objective=99% within 333ms", check=False)
    synod("route", "set", ROUTE, "shop-web", "--objective=99.9%")

    visit(40)
    Path("shop.broken").touch()
    visit(1, "/order")
    expect_exact_counts()
    time.sleep(50)
    assert not budget_messages(chat), "one failure pages nobody"

    visit(3)
    balancer.terminate()
    balancer.wait()
    balancer = start("balancer", *command)
    wait_for("the next balancer", lambda: get(BALANCER, "/cart", "blog.example") == "")
    for machine in machines:
        count_without(machine)

    assert ROUTE in chat.wait("alert/", "error budget", 120).title
    time.sleep(30)
    assert len(budget_messages(chat)) == 1, budget_messages(chat)
    assert routes()[ROUTE]["last_30_days"]["budget_left"] < 0
    print(synod("route", "availability"), synod("route", "availability", ROUTE), sep="\n")

    lose_the_quorum(machines)

    enable_passwords()
    team = add_team("ann")
    synod("role", "grant-application", "ann", "shop")
    assert list(routes(team)) == [ROUTE]
    expect_exact_counts(team)

    # The first requests are stored at once, and outlast the series.
    balancer.kill()
    for machine in machines:
        machine.node.kill()
        machine.node.wait()
        shutil.rmtree(f"{machine.name}.synod/series")
    for machine in machines:
        machine.boot()
    assert any(one["months"] for one in wait_for("the stored counts", routes, 60).values())


main(test)
