"""interrupted_migrations.py SYNOD PEERS PREVIOUS: the leader is killed at each step of the migrations, and nothing is lost."""

## needs: $SYNOD_PREVIOUS
## test: killed_leaders_lose_nothing_in_an_upgrade_from_the_previous_version $SYNOD_PREVIOUS

import itertools
import json
import re
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from scenarios.harness.base import SCALE, SYNOD, Machine, get, main, run, start, start_cluster, synod, wait_for
from scenarios.harness.cases import attempt

PREVIOUS = Path(sys.argv[3]).resolve()
#: A migration rewrites these in three transactions.
JOBS = 140


def log(machine: Machine) -> str:
    return Path(f"{machine.name}.log").read_text()


def leader(machines: list[Machine]) -> Machine:
    return max(machines, key=lambda one: max(map(int, re.findall(r'event="became_leader" term=(\d+)', log(one))), default=0))


def kill_leader_when(machines: list[Machine], step: str, has_begun: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 90 * SCALE
    while not has_begun():
        assert time.monotonic() < deadline, f"timed out waiting for {step}"
        time.sleep(0.001)

    victim = leader(machines)
    victim.node.kill()
    victim.node.wait()
    finished = sum(log(one).count("finished a migration") for one in machines)
    print(f"killed {victim.name} at {step}, after {finished} migrations")
    victim.boot()


def stored_jobs() -> dict[str, Any]:
    pairs = map(json.loads, run(PREVIOUS, "get", "--prefix", "--output=json", "synod/job/job/").splitlines())
    return {pair["key"]: json.loads(pair["value"]) | {"revision": int(pair["mod_revision"])} for pair in pairs}


def write_until(stop: threading.Event, acknowledged: list[str]) -> None:
    for number in itertools.count():
        if stop.wait(0.1):
            return
        if attempt("put", f"load/{number}", "1")[0]:
            acknowledged.append(f"load/{number}")


def test() -> None:
    machines = start_cluster(3, "--jobs", program=PREVIOUS)
    run(PREVIOUS, "deploy", "clock", "--no-port", "--min-healthy-time=1s", "--command", "sh", "-c", "echo >>$0; exec sleep 900", Path("starts").resolve())
    for number in range(JOBS):
        run(PREVIOUS, "job", "run", f"--name=job{number}", "--schedule=@yearly", f"--env=NUMBER={number}", "--command", "true")
    before = stored_jobs()
    assert len(before) == JOBS + 1 and all("synod." in json.dumps(record) for record in before.values())

    stop, acknowledged = threading.Event(), list[str]()
    writer = threading.Thread(target=write_until, args=(stop, acknowledged), daemon=True)
    writer.start()
    start("watch", SYNOD, "watch", "--prefix", "synod/job/job/")

    for machine in machines:
        machine.server[machine.server.index(str(PREVIOUS))] = str(SYNOD)
        if machine is machines[-1]:
            machine.node.terminate()
            machine.node.wait()
            machine.boot()
        else:
            machine.restart(machine.node.terminate)

    def is_logged(pattern: str) -> Callable[[], bool]:
        return lambda: any(re.search(pattern, log(one)) for one in machines)

    kill_leader_when(machines, "the snapshot", lambda: any(Path().glob("*/before-upgrade*")))
    kill_leader_when(machines, "the new version", is_logged("raised the cluster's version|finished a migration"))
    for number in (13, 14):
        kill_leader_when(machines, f"migration {number + 1}", is_logged(f"finished a migration version=(1[{number % 10}-9])"))
    kill_leader_when(machines, "the first rewritten jobs", lambda: "written" in Path("watch.log").read_text())

    def is_migrated() -> bool:
        status = json.loads(get("127.0.0.1:2379", "/synod/upgrade"))
        return bool(status["migrated"] == status["program"])

    wait_for("the migrations", is_migrated, 60)
    stop.set()
    writer.join()
    assert acknowledged and set(acknowledged) <= set(synod("get", "--prefix", "--keys-only", "load/").split())

    after = stored_jobs()
    assert after.keys() == before.keys()
    for key, record in after.items():
        old = next(spec for name, spec in before[key].items() if name.startswith("job"))
        assert record["job"] == {name: value for name, value in old.items() if name != "constraints"}, (old, record)
        assert record["written"] == before[key]["revision"], key
    assert Path("starts").read_text() == "\n", "the service has restarted"

    snapshots = list(Path().glob("*/before-upgrade/main.db"))
    assert snapshots
    for snapshot in snapshots:
        run(PREVIOUS, "keyspace", "snapshot", "status", snapshot)


main(test)
