"""scenarios.data.takeover SYNOD PEERS [CASE...]: a SQLite database fails over by itself, and never has two writers.

Clients write to the published port of every machine, so no balancer hides an instance that should be silent.
"""

## needs: sqlite3 peers/deb/busybox-static
## test: volume_fails_over_and_never_has_two_writers kill freeze cut agent
## test: restored_volume_fails_over_during_a_rollout rollout
## test: volume_stays_after_a_restart_a_lost_quorum_or_an_old_copy restart quorum stale

import contextlib
import http.client
import json
import os
import shutil
import sqlite3
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from scenarios.data.volumes import BACKUP, deploy, shell, volumes
from scenarios.harness.base import SYNOD, Machine, key_pair, main, run, start, start_cluster, synod, wait_for
from scenarios.harness.boxes import box, push_box, serve
from scenarios.harness.cases import run_cases
from scenarios.harness.laptop import WEBHOOK, start_webhook

DATA, MAX_LOSS_S = "shop_data/0", 45
SERVER = f"""
sqlite3 /data/db 'CREATE TABLE IF NOT EXISTS t (id INTEGER)'
mkdir -p /www/cgi-bin; touch /log/keep
cat >/www/cgi-bin/add <<'END'
#!/bin/sh
echo 'Content-Type: text/plain'; echo
sqlite3 -cmd '.timeout 2000' /data/db "INSERT INTO t VALUES ($QUERY_STRING)" && echo stored
END
chmod +x /www/cgi-bin/add
{serve("/www")}"""


class Write(NamedTuple):
    """An acknowledged write. The time of its request is also its row."""

    node: str
    sent_ms: int
    answered_ms: int


MACHINES: dict[str, Machine] = {}
WRITES: list[Write] = []
CHATS: list[object] = []
BEGAN = time.monotonic()


def step(text: str) -> None:
    print(f"{time.monotonic() - BEGAN:4.0f} s: {text}")


def now_ms() -> int:
    return int(time.time() * 1000)


def write(machine: Machine, seconds: float) -> None:
    sent_ms, connection = now_ms(), http.client.HTTPConnection(machine.address, 8000, timeout=seconds)
    with contextlib.suppress(OSError, http.client.HTTPException), contextlib.closing(connection):
        connection.request("GET", f"/cgi-bin/add?{sent_ms}")
        if b"stored" in connection.getresponse().read():
            WRITES.append(Write(machine.name, sent_ms, now_ms()))


def keep_writing(machine: Machine) -> None:
    while True:
        write(machine, 3)
        time.sleep(0.4)


def next_write(avoided: str = "") -> Write:
    since_ms = now_ms()
    return wait_for("a write", lambda: next((one for one in WRITES if one.sent_ms > since_ms and one.node != avoided), None), 60)


def rows() -> set[int]:
    script = "sqlite3 -cmd '.timeout 5000' /data/db 'PRAGMA integrity_check; SELECT id FROM t'"
    verdict, *found = wait_for("the rows", lambda: shell("db", script)).split()
    assert verdict == "ok", verdict
    return set(map(int, found))


def protected() -> tuple[Machine, Any, int]:
    """Waits for a copy of a new write. Returns the volume's machine, which commands then avoid, the volume, and that write."""
    since = next_write()

    def probe() -> Any:
        time.sleep(0.5)
        volume = volumes()[DATA]
        assert volume["standby"]["failover"]["is_ready"] and volume["standby"]["copied_ms"] > since.answered_ms, volume
        return volume

    volume = wait_for("a copy", probe, 90)
    os.environ["SYNOD_ENDPOINTS"] = ",".join(f"{one.address}:2379" for one in MACHINES.values() if one.name != volume["node"])
    step(f"on {volume['node']}, with {volume['standby']}")
    return MACHINES[volume["node"]], volume, since.sent_ms


@contextlib.contextmanager
def killed(machine: Machine) -> Iterator[None]:
    machine.lose()
    try:
        yield
    finally:
        run("ip", "link", "set", machine.name, "up")
        machine.boot()


@contextlib.contextmanager
def stopped(pids: set[int]) -> Iterator[None]:
    run("kill", "-STOP", *map(str, pids), check=False)
    try:
        yield
    finally:
        # The youngest wake first, so the container is ahead of its agent.
        run("kill", "-CONT", *map(str, sorted(pids, reverse=True)), check=False)


def processes(machine: Machine) -> set[int]:
    found = set(map(int, run("ip", "netns", "pids", machine.name).split()))
    for pid, parent in sorted(tuple(map(int, line.split())) for line in run("ps", "-eo", "pid=,ppid=").splitlines()):
        if parent in found:
            found.add(pid)
    return found


@contextlib.contextmanager
def cut_off(machine: Machine) -> Iterator[None]:
    peers = ", ".join(one.address for one in MACHINES.values() if one != machine)
    hooks = (("input", "saddr"), ("output", "daddr"))
    chains = "".join(f"chain {hook} {{ type filter hook {hook} priority 0; ip {end} {{ {peers} }} drop; }}\n" for hook, end in hooks)
    run(*machine.enter, "nft", "-f", "-", input=f"table ip outage {{\n{chains}}}\n")
    try:
        yield
    finally:
        run(*machine.enter, "nft", "delete table ip outage")


def orphan_rows(created_ms: int) -> set[int]:
    target = f"orphan-{created_ms}"
    wait_for("the old data", lambda: [synod("volume", "export", DATA, target, f"--orphan={created_ms}")], 60)
    with contextlib.closing(sqlite3.connect(f"{target}/db")) as database:
        return {row for (row,) in database.execute("SELECT id FROM t")}


def fail_over(home: Machine, old: Any, since_ms: int, fault: contextlib.AbstractContextManager[None]) -> None:
    late = threading.Thread(target=write, args=(home, 6))
    with fault:
        struck_ms = now_ms()
        try:
            first = next_write(avoided=home.name)
        finally:
            print(run("sh", "-c", "grep -h failover_ n?.log | sort | tail -n 5"), synod("volume", "list", check=False))
        step(f"{first.node} serves after {first.answered_ms - struck_ms} ms")
        # This request waits in a frozen machine's socket.
        late.start()
        time.sleep(1)
    kept = orphan_rows(old["created_ms"])
    late.join()
    listed, present = volumes(), rows()
    told, own = listed[DATA]["last_failover"], [one for one in WRITES if one.node == home.name and one.sent_ms >= since_ms]
    lost = [one for one in own if one.sent_ms not in present]
    step(f"{len(lost)} of {len(own)} writes are lost: {told}")
    assert {one["node"] for one in listed.values()} == {first.node}, listed
    assert max(one.sent_ms for one in own) <= told["fenced_ms"] <= first.answered_ms, (own[-3:], first)
    assert told["fenced_ms"] - told["copied_ms"] <= MAX_LOSS_S * 1000
    assert all(one.answered_ms >= told["copied_ms"] and one.sent_ms in kept for one in lost), lost
    wait_for("the message", lambda: f"orphan {old['created_ms']}" in str(CHATS), 90)


def kill() -> None:
    home, old, since_ms = protected()
    fail_over(home, old, since_ms, killed(home))
    synod("volume", "remove", DATA, f"--orphan={old['created_ms']}", "--yes")


def freeze() -> None:
    home, old, since_ms = protected()
    fail_over(home, old, since_ms, stopped(processes(home)))


def cut() -> None:
    home, old, since_ms = protected()
    fail_over(home, old, since_ms, cut_off(home))


def agent() -> None:
    home, old, since_ms = protected()
    fail_over(home, old, since_ms, stopped({home.node.pid}))


def rollout() -> None:
    """The standby of restored data is made while a rollout lasts."""
    protected()
    synod("backup", "key", "backup.key")
    synod("backup", "create", "--to", *BACKUP)

    def is_rolling() -> bool:
        record = json.loads(synod("get", "--print-value-only", "synod/job/job/shop-db"))
        return bool(record["rollout"].get("open"))

    project = json.loads(Path("compose.yaml").read_text())
    project["services"]["db"]["environment"] = {"VERSION": "2"}
    Path("compose.yaml").write_text(json.dumps(project))

    synod("volume", "restore", "shop_data", "--from", *BACKUP, "--replace")
    start("deploy", SYNOD, "deploy", "compose.yaml", "--min-healthy-time=10m")
    wait_for("the rollout", is_rolling)

    home, old, since_ms = protected()
    assert is_rolling()
    fail_over(home, old, since_ms, killed(home))


def stays(home: Machine, old: Any, since_ms: int) -> None:
    assert next_write().node == home.name
    acknowledged = {one.sent_ms for one in WRITES if one.sent_ms >= since_ms}
    assert acknowledged <= rows() and volumes()[DATA]["created_ms"] == old["created_ms"], volumes()


def restart() -> None:
    home, old, since_ms = protected()
    home.crash()
    # A lease of the old agent would end meanwhile.
    time.sleep(15)
    stays(home, old, since_ms)


def quorum() -> None:
    home, old, since_ms = protected()
    with stopped({one.node.pid for one in MACHINES.values() if one != home}):
        wait_for("the fence", lambda: now_ms() - WRITES[-1].answered_ms > 10_000, 40)
    stays(home, old, since_ms)


def stale() -> None:
    home, old, since_ms = protected()
    # A volume that has lost all its files gets no more copies.
    shell("db", "rm /log/keep")
    time.sleep(MAX_LOSS_S - 14)
    with cut_off(home):
        wait_for("the refusal", lambda: any("failover_refused" in log.read_text() for log in Path().glob("n?.log")), 60)
        assert "too old" in volumes()[DATA]["standby"]["failover"]["problem"], volumes()
        wait_for("the message", lambda: "the copy is too old" in str(CHATS), 90)
    stays(home, old, since_ms)


def test() -> None:
    sqlite = shutil.which("sqlite3")
    assert sqlite, "apt-get install sqlite3"
    machines = start_cluster(3, "--jobs", "--job-offer=cores=4,memory=8GiB", is_apart=True, has_ids=True)
    MACHINES.update({one.name: one for one in machines})
    push_box(f"{machines[0].address}:9000", key_pair(), program=Path(sqlite))
    CHATS.append(start_webhook())
    synod("notify", "add", "ops", WEBHOOK)
    standby = {"interval": "2s", "failover": {"max_loss": f"{MAX_LOSS_S}s"}}
    deploy({"db": box(SERVER, "data:/data", "log:/log", ports=["8000:80"])}, data={"x-synod": {"standby": standby}}, log={})
    for machine in machines:
        threading.Thread(target=keep_writing, args=(machine,), daemon=True).start()
    run_cases(kill, freeze, cut, agent, restart, quorum, rollout, stale)


main(test)
