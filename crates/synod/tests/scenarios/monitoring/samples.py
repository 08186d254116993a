"""Samples name what real programs wait for, and harm none of them."""

## needs: nft javac /usr/bin/python3 peers/deb/busybox-static peers/deb/runc
## test: samples_name_the_waits_of_python_and_the_jvm python java
## test: samples_name_the_waits_of_php php
## needs: php

import json
import os
import signal
import sys
from functools import partial
from typing import Any

from scenarios.harness import sampled
from scenarios.harness.base import main, run, synod
from scenarios.harness.boxes import Service
from scenarios.harness.sampled import PYTHON, installed, java, service
from scenarios.monitoring.client import try_synod, wait_until

#: A calm instance reports once a minute.
PATIENCE_S = 150
#: The JVMs that a signal would kill, or make print a dump, and those that might be such.
UNSAFE_JVMS = {
    "closed": ["-XX:+DisableAttachMechanism"],
    "deaf": ["-Xrs", "-XX:+DisableAttachMechanism"],
    "unknown": ["-XX:-UsePerfData"],
}


def services_of(runtime: str) -> dict[str, Service]:
    if runtime == "php":
        return {"cart": service(installed("php"), "-n", "/app/cart.php")}
    if runtime == "java":
        unsafe = {name: java("contended", *options) for name, options in UNSAFE_JVMS.items()}
        return unsafe | {"stock": java("contended", user="65534:65534"), "xrs": java("contended", "-Xrs")}
    return {
        "mute": service(PYTHON, "/app/shop.py", "mute"),
        "web": service(PYTHON, "/app/shop.py", "blocked", depends_on=["mute"]),
        "private": service(PYTHON, "/app/shop.py", "calm", environment={"SYNOD_SAMPLE_THREADS": "off"}),
    }


def profile(name: str, *flags: str) -> list[dict[str, Any]]:
    return [json.loads(row) for row in synod("profile", name, "--output=json", *flags).splitlines()]


def expect(name: str, threads: int, **starts: str) -> None:
    """Waits for a row with these fields and about this number of threads, which were missing at the start."""

    def fits(row: dict[str, Any]) -> bool:
        has_fields = all(row["labels"].get(field, "").startswith(start) for field, start in starts.items())
        return has_fields and threads * 0.6 < float(row["threads"]) < threads * 1.01

    wait_until(f"{starts} in {name}", lambda: profile(name, "--idle"), lambda rows: any(map(fits, rows)), PATIENCE_S)


def check_python() -> None:
    expect("web", 2, state="network", function="fetch_price (app/shop.py:", target="shop-mute")
    expect("web", 1, state="network", thread="socket", target="shop-mute")
    expect("web", 1, state="lock", function="lock_ledger", target="/tmp/ledger")
    expect("web", 1, state="sleep", function="lock_ledger")
    expect("mute", 1, state="poll", function="mute")

    assert all(row["labels"]["state"] != "poll" for row in profile("mute"))
    assert ";fetch_price (app/shop.py);[network shop-mute] " in synod("monitor", "profile", "web", "--folded")
    assert not profile("private", "--idle")
    assert "fetch_price" not in synod("logs") + synod("events", "--kind=all")
    print(synod("profile", "web"))


def check_java() -> None:
    for name in ("stock", "xrs"):
        expect(name, 3, state="lock", function="Stock.reserve", target="Stock.refresh", thread="pool")
        expect(name, 1, state="sleep", function="Stock.refresh")

    for name in UNSAFE_JVMS:
        rows = wait_until(f"the threads of {name}", partial(profile, name, "--idle"), seconds=PATIENCE_S)
        assert not any("function" in row["labels"] for row in rows), rows

    # A dump, or a second start, would add lines.
    for name in ("stock", "xrs", *UNSAFE_JVMS):
        lines = synod("events", name, "--output=json").splitlines()
        assert [json.loads(line)["line"] for line in lines] == ["ready"], (name, lines)
    print(synod("profile", "stock"))


def check_php() -> None:
    expect("cart", 1, state="sleep", function="Cart::total (app/cart.php:8)")


def check_restart() -> None:
    first = sampled.sampler_pid()
    os.kill(first, signal.SIGKILL)
    failures = ["query", "sum(synod_worker_sampler_failures_total) == 1", "--output=json"]
    wait_until("the count of failures", lambda: synod(*failures), lambda answer: "value" in answer)
    wait_until("a new sampler", lambda: run("pgrep", "-x", "job-sampler", check=False).split(), lambda pids: pids and pids != [str(first)])
    wait_until("the gap", lambda: try_synod("profile", "shop").stderr.decode(), lambda text: "some samples of shop-" in text)


def test() -> None:
    checks = {"python": check_python, "java": check_java, "php": check_php}
    runtimes = sys.argv[3:] or list(checks)

    sampled.start()
    sampled.deploy({name: own for runtime in runtimes for name, own in services_of(runtime).items()})
    for runtime in runtimes:
        checks[runtime]()
    check_restart()


main(test)
