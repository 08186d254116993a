"""balance.py SYNOD PEERS: default replicas spread out after machines join and return, while no request fails, and
`synod doctor` predicts what the loss of a machine does."""

## needs: nft peers/deb/busybox-static peers/deb/runc
## test: replicas_spread_out_by_themselves_and_doctor_predicts_a_loss

import json
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from scenarios.harness.base import SCALE, SYNOD, Machine, get, key_pair, main, run, start, start_cluster, synod, wait_for
from scenarios.harness.boxes import IDLE, box, check, push_box, serve
from scenarios.harness.laptop import WEBHOOK, start_webhook
from scenarios.harness.prediction import mistakes
from scenarios.harness.users import add_team, enable_passwords

HOST = "shop.example"
CROWDED = "all instances of service shop-web run on n1"


def query(*args: str) -> list[Any]:
    return [json.loads(line) for line in synod(*args, "--output=json").splitlines()]


def web_nodes() -> list[str]:
    return sorted(row["node"] for row in query("ps", "web") if row["state"] == "healthy")


def moves() -> list[Any]:
    return [entry for entry in query("history") if entry["verb"] == "moved"]


@contextmanager
def visitor() -> Iterator[None]:
    stop = threading.Event()

    def visit() -> int:
        count = 0
        while not stop.wait(0.05):
            count += "hello" in get("127.0.0.1", "/", HOST)
        return count

    with ThreadPoolExecutor() as pool:
        visits = pool.submit(visit)
        try:
            yield
        finally:
            stop.set()
        assert visits.result() > 100
        print(f"{visits.result()} requests, and none has failed")


def wait_for_spread() -> None:
    deadline = time.monotonic() + 300 * SCALE
    while web_nodes() != ["n1", "n2", "n3"]:
        assert time.monotonic() < deadline, synod("ps") + synod("explain")
        time.sleep(2)


def take_jobs(machine: Machine) -> None:
    machine.server.append("--jobs")
    machine.restart(machine.node.terminate)


def deploy() -> None:
    common = {"image": "box:1", "pull_policy": "never", "stop_grace_period": "1s"}
    web = box(f"mkdir /www; echo hello >/www/index.html; {serve('/www')}", scale=3, healthcheck=check("wget -qO- 127.0.0.1"))
    services = {
        "web": common | web | {"x-synod": {"hosts": [HOST], "port": 80}},
        "beat": common | box(IDLE),
        "db": common | box(f"head -c 50000000 /dev/zero >/dev/shm/rows; {IDLE}", "data:/data"),
    }
    Path("compose.yaml").write_text(json.dumps({"name": "shop", "services": services, "volumes": {"data": None}}))
    synod("deploy", "--min-healthy-time=1s")


def predictions() -> list[Any]:
    report = json.loads(synod("doctor", "--output=json", check=False))["machine_loss"]
    return list(report["machines"]) if report else []


def peak_mib() -> int:
    return int(max(json.loads(synod("get", "--print-value-only", "synod/job/task/shop-db/0"))["peaks"]["mib"]))


def check_rights() -> None:
    enable_passwords()
    for name in ("shop", "blog"):
        user = add_team(name)
        synod("role", "grant-application", name, name)
        said = synod("doctor", "--what-if", user)
        assert ("shop-db stops" in said) == ("shop" in said) == (name == "shop"), said


def test() -> None:
    n1, n2, n3 = start_cluster(3, "--bcrypt-cost=4", is_apart=True, has_ids=True)
    inbox = start_webhook()
    take_jobs(n1)
    start("proxy", SYNOD, "proxy", "--public-listen=127.0.0.1:80")
    push_box(f"{n1.address}:9000", key_pair())
    deploy()
    wait_for("the site", lambda: get("127.0.0.1", "/", HOST))
    assert web_nodes() == ["n1"] * 3

    with visitor():
        take_jobs(n2)
        wait_for("the caveat", lambda: CROWDED in synod("explain"))
        assert "All is well" not in synod("explain")
        take_jobs(n3)
        wait_for_spread()
    assert [entry["move_reason"] for entry in moves()] == ["shared_machine"] * 2, moves()
    wait_for("the end of the caveat", lambda: CROWDED not in synod("explain"))
    assert peak_mib() >= 47

    synod("notify", "add", "chat", WEBHOOK, "--format=slack", "--weekly")
    [report] = wait_for("the weekly report", lambda: [body.decode() for body in inbox if b"The week of" in body], 60)
    print(synod("doctor", check=False), synod("doctor", "--what-if"), synod("history"), json.loads(report)["text"], sep="\n")
    assert "n1: stops shop-db" in report and "shop_data/0: not proven" in report, report

    synod("admin", "member", "lead", n1.name, check=False)
    before = query("ps")
    [loss] = [loss for loss in wait_for("the prediction", predictions) if loss["machine"] == "n1"]
    assert {part["service"]: part["outcome"] for part in loss["services"]} == {"shop-beat": "restarts", "shop-db": "stops", "shop-web": "continues"}
    assert [(part["volume"], part["copy"]) for part in loss["volumes"]] == [("shop_data/0", "none")]
    assert loss["keeps_quorum"] and mistakes(loss, before, before)
    n1.lose()
    wait_for("the predicted state", lambda: not mistakes(loss, before, query("ps")), 90)
    wait_for("the loss of redundancy", lambda: "LOST" in synod("doctor", "--what-if", "n2"))
    assert peak_mib() >= 47

    run("ip", "link", "set", n1.name, "up")
    n1.restart(lambda: None)
    wait_for("three instances", lambda: len(web_nodes()) == 3)
    with visitor():
        wait_for_spread()
    assert len(moves()) == 3, moves()

    # The leader has changed since the report, by request or with the loss.
    assert sum(b"The week of" in body for body in inbox) == 1
    check_rights()


main(test)
