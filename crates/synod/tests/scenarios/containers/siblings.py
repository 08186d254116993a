"""siblings.py SYNOD PEERS: three services that are the members of one cluster spread, and restart in turn."""

## needs: nft peers/deb/busybox-static peers/deb/runc
## test: members_of_a_cluster_spread_and_restart_in_turn

import json
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from scenarios.harness.base import key_pair, main, start_cluster, synod
from scenarios.harness.boxes import IDLE, after, box, check, push_box, serve
from scenarios.harness.cases import attempt
from scenarios.harness.sockets import namespace_of, try_connect

MEMBERS = ("db1", "db2", "db3")
BOX = {"image": "box:1", "pull_policy": "never", "restart": "always"}


def write_file(release: str) -> None:
    """Each member needs two seconds to start, and none starts with the release `broken`."""
    services = {"client": box(IDLE) | BOX, "cache": box(IDLE, mem_reservation="3g") | BOX}
    for name in MEMBERS:
        script = f"test $RELEASE != broken || exit 1; sleep 2; {serve('/')}"
        settings = {"environment": {"SEEDS": "db1", "RELEASE": release}, "healthcheck": check("wget -qO- 127.0.0.1/etc/hostname")}
        services[name] = box(script, f"{name}:/data", depends_on=after(cache="started")) | settings | BOX
    Path("compose.yaml").write_text(json.dumps({"name": "shop", "services": services, "volumes": dict.fromkeys(MEMBERS)}))


def inside(service: str, script: str) -> str:
    return synod("job", "exec", f"shop-{service}", "--", "sh", "-c", script, input="").strip()


def least_serving(*command: str) -> tuple[bool, int]:
    """Returns whether a command has succeeded, and the least number of members that took calls meanwhile."""
    client, counts = namespace_of("shop-client"), []
    addresses = [inside("client", f"nslookup -type=a {name}. | tail -2").split()[-1] for name in MEMBERS]
    with ThreadPoolExecutor() as threads:
        running = threads.submit(attempt, *command)
        while not running.done():
            counts.append([try_connect(client, (address, 80), 1) for address in addresses].count("none"))
            time.sleep(0.1)
    has_succeeded, said = running.result()
    print(said)
    return has_succeeded, min(counts)


def test() -> None:
    machines = start_cluster(3, "--jobs", "--job-offer=cores=4,memory=8GiB", is_apart=True, has_ids=True)
    push_box(f"{machines[0].address}:9000", key_pair())

    # The cache fills one machine so far that unrelated services would avoid it.
    write_file("1")
    plan = synod("deploy", "--min-healthy-time=1s")
    assert "restarted in turn, as the members of one cluster: db1, db2, db3" in plan and "max_loss" not in plan, plan
    rows = [json.loads(line) for line in synod("ps", "--output=json").splitlines()]
    assert len({row["node"] for row in rows if row["service"] in MEMBERS}) == 3, rows

    write_file("2")
    assert least_serving("deploy", "--min-healthy-time=1s") == (True, 2)
    assert least_serving("restart", *MEMBERS) == (True, 2)

    write_file("broken")
    assert least_serving("deploy", "--min-healthy-time=1s") == (False, 2)
    assert [inside(name, "echo $RELEASE") for name in MEMBERS[1:]] == ["2", "2"]


main(test)
