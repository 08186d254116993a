"""calm.py SYNOD PEERS [MINUTES]: releases, scanners, schedules, batches and a warming JVM, none of which may make a message."""

## needs: nft javac /usr/bin/python3 peers/deb/busybox-static peers/deb/runc
## test: two_calm_hours_make_no_message
##   alone
##   level: year

import contextlib
import http.client
import itertools
import random
import sys
import threading
import time
from collections.abc import Callable

from scenarios.harness import sampled
from scenarios.harness.base import SYNOD, get, main, run, start, synod
from scenarios.harness.boxes import Service
from scenarios.harness.sampled import PYTHON, installed, service
from scenarios.incidents.site import Chat

BALANCER = "198.18.0.1:8080"
RELEASE_S = 240
SCANNED = ("/.env", "/.git/config", "/wp-login.php", "/admin/config.php", "/cgi-bin/luci", "/actuator/health")
BATCHES = "while true; do for n in $$(seq 40); do echo sent a mail; sleep 0.5; done; sleep 100; done"
CHANCE = random.Random(1)


def routed(name: str) -> Service:
    return {"x-synod": {"hosts": [f"{name}.example"], "port": 8000}}


def release(name: str, number: int) -> None:
    environment = {"RELEASE": str(number)}
    store = service(PYTHON, "/app/store.py", environment=environment) | routed(name)
    jvm = service(installed("java"), "-Xmx384m", "-cp", "/app", "Catalog", environment=environment, mem_limit="512m")
    report = service(PYTHON, "-c", "print(sum(range(10_000_000)))", restart="no") | {"x-synod": {"schedule": "* * * * *"}}

    services: dict[str, dict[str, Service]] = {
        "shop": {"web": store | {"deploy": {"replicas": 2}}, "report": report, "mailer": service("sh", "-c", BATCHES)},
        "blog": {"web": store},
        "catalog": {"web": jvm | routed(name)},
    }
    sampled.deploy(services[name], application=name)


def request(name: str, path: str) -> None:
    with contextlib.suppress(OSError, AssertionError, http.client.HTTPException):
        get(BALANCER, path, f"{name}.example")


def at_random(mean_s: float, action: Callable[[], None]) -> None:
    def repeat() -> None:
        while True:
            time.sleep(CHANCE.expovariate(1 / mean_s))
            threading.Thread(target=action, daemon=True).start()

    threading.Thread(target=repeat, daemon=True).start()


def browse(name: str) -> None:
    for _ in range(CHANCE.randint(1, 8)):
        request(name, CHANCE.choice(("/", "/cart", "/order")))
        time.sleep(CHANCE.uniform(0.5, 8))


def scan() -> None:
    name = CHANCE.choice(("shop", "blog"))
    for _ in range(CHANCE.randint(20, 400)):
        request(name, CHANCE.choice(SCANNED))
        time.sleep(0.2)


def test() -> None:
    minutes = float(sys.argv[3]) if len(sys.argv) > 3 else 120
    machine = sampled.start()
    run("javac", "-d", "app", "app/Catalog.java")
    start("balancer", *machine.enter, SYNOD, "proxy", f"--listen={BALANCER}")
    chat = Chat()
    chat.add("chat")

    names = ("shop", "catalog", "blog")
    for name in names:
        release(name, 0)
    at_random(1, lambda: browse("shop"))
    at_random(2, lambda: browse("catalog"))
    at_random(120, lambda: browse("blog"))
    at_random(150, scan)

    end = time.monotonic() + 60 * minutes
    for number, name in enumerate(itertools.cycle(names), 1):
        time.sleep(max(0, min(RELEASE_S, end - time.monotonic())))
        if time.monotonic() >= end:
            break
        release(name, number)

    print(synod("explain", check=False))
    assert not chat.about(""), chat.about("")
    assert "-web" in synod("query", 'synod_service_requests_total{code_class="4xx"} > 0'), "no scanner has come"


main(test)
