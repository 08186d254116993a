"""The calls between containers are events, also across a restart of their node."""

## needs: nft peers/deb/busybox-static peers/deb/runc
## test: calls_between_containers_count_once

import json
from pathlib import Path

from scenarios.harness.base import key_pair, main, start_cluster, synod
from scenarios.harness.boxes import IDLE, box, push_box, serve
from scenarios.monitoring.client import wait_until


def call(count: int, path: str) -> None:
    script = f"for i in $(seq {count}); do wget -qO- http://cart{path}; done; true"
    synod("job", "exec", "shop-web", "--", "sh", "-c", script, input="")


def counts() -> dict[str, float]:
    rows = map(json.loads, synod("events", "web", "--kind=call", "--by=callee,status", "--output=json").splitlines())
    return {"{callee} {status}".format(**row["labels"]): row["value"] for row in rows}


def test() -> None:
    [machine] = start_cluster(1, "--jobs")
    push_box(f"{machine.address}:9000", key_pair())

    image = {"image": "box:1", "pull_policy": "never", "restart": "always"}
    services = {"web": box(IDLE) | image, "cart": box("mkdir /www; echo >/www/a; " + serve("/www")) | image}
    Path("compose.yaml").write_text(json.dumps({"name": "shop", "services": services}))
    synod("deploy", "--min-healthy-time=1s")

    call(40, "/a")
    call(3, "/missing")
    wait_until("the calls", counts, lambda found: found == {"shop-cart 200": 40, "shop-cart 404": 3})

    call(10, "/a")
    machine.crash()
    call(1, "/missing")
    wait_until("the later calls", counts, lambda found: found == {"shop-cart 200": 50, "shop-cart 404": 4})

    slowest = json.loads(synod("events", "web", "--kind=call", "--percentile=100", "--by=release", "--output=json"))
    assert slowest["labels"] == {"release": "1"} and slowest["value"] > 0, slowest


main(test)
