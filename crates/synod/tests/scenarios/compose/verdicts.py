"""verdicts.py SYNOD PEERS: five bad releases and a harmless one succeed, and are judged while the leadership moves.

The applications run side by side, because a verdict takes four minutes.
"""

## needs: nft peers/deb/busybox-static peers/deb/runc
## test: bad_releases_are_called_worse_once_and_a_scanned_one_is_not

import http.client
import itertools
import json
import os
import re
import shlex
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from scenarios.harness.base import SYNOD, get, key_pair, main, start, start_cluster, synod, wait_for
from scenarios.harness.boxes import box, check, push_box, serve
from scenarios.harness.laptop import WEBHOOK, start_webhook

BALANCER = "127.0.1.1"
PAGE = "/cgi-bin/shop"
BASELINE_SECONDS = 85
#: A new leader waits for its predecessor's messages before it sends any.
HANDOVER_SECONDS = 20
TRACE = r'Traceback (most recent call last):\n  File "shop.py", line 1\n    buy()\nKeyError: 1\n'
IS_OPEN = threading.Event()


class Site(NamedTuple):
    #: What the second release does before it answers.
    change: str
    paths: list[str]
    #: The measure in which it is worse, if any.
    measure: str | None


SITES = {
    "limited": Site("[ $((RANDOM % 10)) -ge 7 ] || status='429 Too Many Requests'", [PAGE], "client_errors"),
    "broken": Site("status='500 Internal Server Error'", ["/", "/", PAGE], "server_errors"),
    "slow": Site("sleep 2", [PAGE], "latency"),
    "moved": Site("status='302 Found'", [PAGE], "redirects"),
    "throwing": Site(f"printf '{TRACE}' >>/www/log", [PAGE], "exceptions"),
    "harmless": Site("unused=1", ["/", PAGE], None),
}


def deploy(name: str, change: str) -> None:
    program = f"#!/bin/sh\nstatus='200 OK'\n{change}\n" + r'printf "Status: $status\r\nContent-Length: 3\r\n\r\nok\n"'
    script = f"mkdir -p /www/cgi-bin; echo front >/www/index.html; printf %s {shlex.quote(program)} >/www{PAGE}; chmod +x /www{PAGE}"
    script += f"; touch /www/log; tail -f /www/log & {serve('/www')}"
    web = box(script, image="box:1", pull_policy="never", stop_grace_period="1s", healthcheck=check("wget -qO- localhost"))
    web["x-synod"] = {"hosts": [f"{name}.example"], "port": 80}

    Path(name).mkdir(exist_ok=True)
    Path(name, "compose.yaml").write_text(json.dumps({"name": name, "services": {"web": web}}))
    synod("deploy", cwd=name)


def deploy_all(changes: list[str]) -> None:
    with ThreadPoolExecutor(len(SITES)) as pool:
        list(pool.map(deploy, SITES, changes))


def ask(name: str, path: str) -> str:
    return get(f"{BALANCER}:80", path, f"{name}.example")


def start_visitor(name: str, paths: list[str]) -> None:
    def visit() -> None:
        for path in itertools.cycle(paths):
            IS_OPEN.wait()
            with suppress(AssertionError, OSError, http.client.HTTPException):
                ask(name, path)
            time.sleep(0.3)

    threading.Thread(target=visit, daemon=True).start()


def verdicts(*command: str) -> list[Any]:
    return [json.loads(line)["verdict"] for line in synod(*command, "--output=json").splitlines()]


def await_verdict(name: str, label: str, seconds: float) -> Any:
    def look() -> Any:
        time.sleep(1)
        verdict = verdicts("release", "list", "-p", name)[0]
        assert verdict and verdict["label"] == label, verdict
        return verdict

    return wait_for(f"{name} to be {label}", look, seconds)


def move_leadership() -> None:
    def transfer() -> bool:
        successor = "n2" if " n1 leads" in synod("explain", "--output=json", check=False) else "n1"
        synod("admin", "member", "lead", successor)
        return True

    wait_for("another leader", transfer)


def test() -> None:
    machines = start_cluster(3, "--jobs", "--job-offer=cores=8,memory=2GiB", is_apart=True)
    push_box(f"{machines[0].address}:9000", key_pair())
    os.environ["SYNOD_MIN_HEALTHY_TIME"] = "2s"
    start("balancer", SYNOD, "proxy", f"--listen={BALANCER}:8080", f"--public-listen={BALANCER}:80", f"--pages={BALANCER}:8404", f"--dns={BALANCER}:8600")
    inbox = start_webhook()
    synod("notify", "add", "chat", WEBHOOK, "--format=slack")

    def messages(name: str) -> list[str]:
        return [text for text in map(bytes.decode, inbox) if f"Release 2 of {name} is worse than release 1" in text]

    deploy_all(["true"] * len(SITES))
    IS_OPEN.set()
    for name, site in SITES.items():
        wait_for(name, partial(ask, name, PAGE))
        start_visitor(name, site.paths)
    time.sleep(BASELINE_SECONDS)

    # As on a quiet site, no request shows the defect while the update could still be rolled back.
    IS_OPEN.clear()
    deploy_all([site.change for site in SITES.values()])
    IS_OPEN.set()
    start_visitor("harmless", ["/.env", "/admin", "/cgi-bin/test"])
    await_verdict("limited", "watching", 40)

    time.sleep(120)
    move_leadership()
    time.sleep(110)

    for name, site in SITES.items():
        verdict = await_verdict(name, "worse" if site.measure else "no worse so far", 120)
        print(name, verdict["label"], *verdict["evidence"], sep="\n  ")
        assert verdicts("releases", f"{name}/web") == [verdict, None]
        if site.measure:
            assert {one["subject"]["measure"] for one in verdict["regressions"]} == {site.measure}, verdict
            wait_for(f"the message about {name}", partial(messages, name))

    move_leadership()
    time.sleep(HANDOVER_SECONDS)
    assert {name: len(messages(name)) for name in SITES} == {name: int(name != "harmless") for name in SITES}, inbox
    wait_for("the warning", lambda: "Release 2 of limited is worse" in synod("explain", "--output=json", check=False))

    IS_OPEN.clear()
    advised = re.search("`synod ([^`]*rollback[^`]*)`", messages("broken")[0])
    assert advised, messages("broken")
    synod(*shlex.split(advised[1]), input="")
    wait_for("the repaired page", partial(ask, "broken", PAGE))
    assert verdicts("release", "list", "-p", "broken")[1]["result"] == "worse"


if __name__ == "__main__":
    main(test)
