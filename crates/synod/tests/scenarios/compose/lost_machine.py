"""lost_machine.py SYNOD PEERS: deployments and a rollback succeed while a machine is down with a replica of an unchanged database."""

## needs: nft peers/deb/busybox-static peers/deb/runc
## test: release_goes_on_without_the_first_replica_of_a_database

import json
import os
from pathlib import Path

from scenarios.harness.base import key_pair, main, start_cluster, synod, wait_for
from scenarios.harness.boxes import IDLE, box, push_box
from scenarios.harness.cases import attempt


def deploy(version: int, *options: str) -> str:
    common = {"image": "box:1", "pull_policy": "never", "stop_grace_period": "1s"}
    services = {
        "db": common | box(IDLE, "data:/data", scale=3) | {"x-synod": {"volume_per_replica": True}},
        "web": common | box(f"echo {version} >/version; {IDLE}", depends_on=["db"]),
    }
    Path("compose.yaml").write_text(json.dumps({"name": "shop", "services": services, "volumes": {"data": None}}))

    is_done, said = attempt("deploy", "--min-healthy-time=1s", *options)
    assert is_done, said
    return said


def running_version() -> int:
    return int(synod("exec", "-T", "web", "cat", "/version", input=""))


def test() -> None:
    machines = start_cluster(3, "--jobs", is_apart=True, has_ids=True)
    push_box(f"{machines[0].address}:9000", key_pair())
    deploy(1)

    # The first replica stands for its service in the check that a node can run it.
    first = next(line.split() for line in synod("ps").splitlines() if line.startswith("shop/db/0"))
    lost = next(machine for machine in machines if machine.name in first)
    lost.lose()
    os.environ["SYNOD_ENDPOINTS"] = ",".join(f"{machine.address}:2379" for machine in machines if machine is not lost)
    wait_for("the loss", lambda: "pending" in synod("ps", "db"), 60)

    assert "only 2 of 3" in deploy(2)
    assert running_version() == 2

    deploy(3, "--service=web", "--no-deps")
    assert running_version() == 3

    is_done, said = attempt("rollback")
    assert is_done and running_version() == 2, said


main(test)
