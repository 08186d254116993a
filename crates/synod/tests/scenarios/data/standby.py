"""scenarios.data.standby SYNOD PEERS [secure] [CASE...]: a busy SQLite database survives its machine without backups.

With `secure`, the cluster has TLS, and the volumes are on workers that have joined with a token.
"""

## needs: sqlite3 peers/deb/busybox-static
## test: standby_takes_over_from_a_lost_machine loss cut drain emptied removal
## test: damaged_standby_is_repaired_and_never_chosen damage
## test: planned_switch_to_a_standby_loses_no_write advice move evacuation broken_move mixed
## test: workers_keep_standbys_in_a_secure_cluster secure cut removal

import contextlib
import itertools
import json
import os
import re
import shutil
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from scenarios.data.volumes import BACKUP, deploy, explained, refused, shell, volumes
from scenarios.harness.base import SCALE, STOP_AT_EXIT, SYNOD, Machine, get, key_pair, main, run, start, start_cluster, synod, wait_for
from scenarios.harness.boxes import IDLE, Service, box, check, push_box
from scenarios.harness.cases import attempt, run_cases
from scenarios.harness.laptop import WEBHOOK, start_webhook

IS_SECURE = "secure" in sys.argv
OFFER = "--job-offer=cores=4,memory=8GiB"
DATA, LOG = "shop_data/0", "shop_log/0"
# /found describes the data with which the instance has started. A row is logged only after its commit.
# The files stay small, because each second of a pause delays the next copy by a hundred.
WRITER = f"""
sqlite3 /data/db 'PRAGMA journal_mode=WAL; CREATE TABLE IF NOT EXISTS t (id INTEGER PRIMARY KEY, b)'
(sqlite3 /data/db 'PRAGMA integrity_check; SELECT count(*) FROM t'; tail -n 1 /log/ids) >/found
touch /log/ids /ready
while usleep 30000; do echo 'INSERT INTO t (b) VALUES (randomblob(200)); SELECT max(id) FROM t;'; done |
  sqlite3 -cmd '.output /dev/null' -cmd 'PRAGMA wal_autocheckpoint=50' -cmd '.output stdout' /data/db >>/log/ids &
{IDLE}"""
# It acknowledges on its stdout, which no copy includes, and goes on from the last number in its volume.
COUNTER = """
test -e /count/n || { yes | head -c 8000000 >/count/ballast; echo 0 >/count/n; }
trap 'left=80' TERM
n=$(tail -n 1 /count/n) left=-1
while test $left != 0; do n=$((n + 1)) left=$((left - 1)); echo $n >>/count/n; echo ack-$n-; usleep 50000; done"""
COUNT = "shop_count/0"
COUNTING = box(COUNTER, "count:/count", stop_grace_period="60s")
MACHINES: dict[str, Machine] = {}
BEGAN = time.monotonic()


def step(text: str) -> None:
    print(f"{time.monotonic() - BEGAN:4.0f} s: {text}")


def release(standby: object, *, is_count_copied: bool = True, **others: Service) -> None:
    service = box(WRITER, "data:/data", "log:/log", healthcheck=check("test -e /ready", interval="3s"))
    rare = {"x-synod": {"standby": {"interval": "1h"}}} if is_count_copied and COUNTING in others.values() else {}
    deploy({"db": service, **others}, data={"x-synod": {"standby": standby}} if standby else {}, log={}, count=rare, plain={})


def start_worker(machine: Machine) -> None:
    plain = {name: value for name, value in os.environ.items() if not name.startswith("SYNOD_")}
    settings = ["--join", Path("token").read_text(), f"--name={machine.name}", f"--data-dir={Path.cwd()}/{machine.name}", OFFER]
    STOP_AT_EXIT.append(start(f"worker-{machine.name}", *machine.enter, SYNOD, "worker", *settings, env=plain))


def secure_cluster() -> list[Machine]:
    machines = [Machine(number, is_apart=True) for number in (1, 2, 3)]
    synod("cluster-file", "cluster.pem")
    members = ",".join(f"voter-{one.name}=https://{one.address}:2380" for one in machines)
    for one in machines:
        one.give_own_id()
        urls = [f"--listen-{api}-urls=https://{one.address}:{port}" for api, port in (("client", 2379), ("peer", 2380), ("s3", 9000))]
        settings = [f"--name=voter-{one.name}", f"--initial-cluster={members}", "--listen-http-urls=", "--cluster-file=cluster.pem"]
        one.server = [*one.enter, str(SYNOD), "server", *urls, *settings, "--heartbeat-ms=100", "--election-ms=1000"]
        one.boot()
    os.environ.update(SYNOD_ENDPOINTS=",".join(f"{one.address}:2379" for one in machines), SYNOD_CLUSTER_FILE="cluster.pem")
    Path("token").write_text(json.loads(wait_for("a token", lambda: synod("join-token", "create", "--uses=3", "--output=json")))["token"])
    for one in machines:
        start_worker(one)
    wait_for("all nodes", lambda: synod("job", "nodes").count("ready") == len(machines), 60)
    return machines


def lose(name: str) -> None:
    MACHINES[name].lose()
    os.environ["SYNOD_ENDPOINTS"] = ",".join(f"{one.address}:2379" for one in MACHINES.values() if one.name != name)
    step(f"{name} is lost")


def bring_back(name: str) -> None:
    run("ip", "link", "set", name, "up")
    MACHINES[name].boot()
    if IS_SECURE:
        start_worker(MACHINES[name])
    wait_for(f"the return of {name}", lambda: synod("get", f"synod/job/offer/{name}").strip(), 60)


def copies(name: str = "n?") -> list[Path]:
    return list(Path().glob(f"{name}*/jobs/volumes/standbys/*"))


def fresh_copy(avoided: str = "") -> Any:
    """Waits for a copy of what the volumes have now."""
    since_ms = time.time() * 1000

    def probe() -> Any:
        time.sleep(0.5)
        listed = volumes()
        standby = listed[DATA]["standby"]
        assert standby and standby == listed[LOG]["standby"] and standby["node"] not in (avoided, listed[DATA]["node"]), listed
        assert (standby["copied_ms"] or 0) > since_ms, standby
        return standby

    standby = wait_for("a copy", probe, 90)
    step(f"copied: {standby}")
    return standby


def catch_a_pass(holder: str) -> None:
    """Returns while a part of a large change is staged."""
    [copy], deadline = copies(holder), time.monotonic() + 90 * SCALE
    start("bulk", SYNOD, "job", "exec", "shop-db", "--", "sh", "-c", "yes | head -c 64000000 >/data/bulk")
    while time.monotonic() < deadline:
        with contextlib.suppress(FileNotFoundError):
            if (copy / "stage/stream").stat().st_size > 2 << 20:
                return
        time.sleep(0.005)
    raise AssertionError(f"no pass was seen: {volumes()}")


def recover(*, during_copy: bool) -> None:
    committed = int(wait_for("a row", lambda: shell("db", "tail -n 1 /log/ids")))
    holder, old = fresh_copy()["node"], volumes()[DATA]
    if during_copy:
        catch_a_pass(holder)
    lose(old["node"])
    try:
        since = re.findall(r"--accept-loss-since\s+'?([\dTZ:-]+)", explained("--accept-loss-since"))[0]
        command = ["volume", "recover", old["node"]]
        refused("--accept-loss-since", *command)
        synod("put", "synod/backup/volumes", json.dumps({DATA: int(time.time() * 1000)}))
        said = attempt(*command, "--dry-run")[1]
        synod("del", "synod/backup/volumes")
        assert "a backup has a newer copy" in said and volumes()[DATA]["node"] == old["node"], said
        is_done, said = attempt(*command, f"--accept-loss-since={since}")
        step(said)
        assert is_done and f"--orphan {old['created_ms']}" in " ".join(said.split())
        assert {one["node"] for one in volumes().values()} == {holder}, volumes()
        is_done, said = attempt(*command, f"--accept-loss-since={since}")
        assert is_done and "nothing is left" in said, said
        found = shell("db", "cat /found; rm -f /data/bulk").split()
        assert found[0] == "ok" and committed <= int(found[2]) <= int(found[1]) <= int(found[2]) + 1, (found, committed)
    finally:
        bring_back(old["node"])
    wait_for("the old data", lambda: f"(created {old['created_ms']}," in synod("volume", "list"))


def loss() -> None:
    recover(during_copy=False)


def cut() -> None:
    recover(during_copy=True)


def damage() -> None:
    """A block rots while the volume lives, and another once its machine is lost."""
    shell("db", "yes | head -c 600000 >/data/cold")
    holder = fresh_copy()["node"]
    home = volumes()[DATA]["node"]
    [cold] = [path for copy in copies(holder) for path in copy.glob("trees/0/cold")]
    intact = cold.read_bytes()

    def rot() -> None:
        with cold.open("r+b") as file:
            file.seek(300_000)
            file.write(b"rot")

    def is_verified() -> bool:
        return cold.read_bytes() == intact and bool(volumes()[DATA]["standby"]["verified_ms"])

    wait_for("the verification", is_verified, 60)
    assert "a standby is damaged" not in Path(f"{holder}.log").read_text()
    rot()
    wait_for("the repair", is_verified, 90)
    fresh_copy()

    lose(home)
    try:
        rot()
        wait_for("the damage", lambda: f"{holder}, damaged" in synod("volume", "list"), 90)
        wait_for("the doctor", lambda: f"{DATA} on {holder} is damaged" in " ".join(synod("doctor", check=False).split()))
        sample = f'synod_volume_standby_damaged{{volume="{DATA}"}} 1'
        wait_for("the metric", lambda: any(sample in get(address, "/metrics") for address in os.environ["SYNOD_ENDPOINTS"].split(",")))

        wait_for("the loss", lambda: volumes()[DATA]["state"] == "node-down", 60)
        is_done, said = attempt("volume", "recover", home, "--accept-loss-since=2020-01-01T00:00:00Z")
        assert not is_done and "is damaged" in said and volumes()[DATA]["node"] == home, said
    finally:
        bring_back(home)

    wait_for("the second repair", is_verified, 90)


def drain() -> None:
    holder = fresh_copy()["node"]
    assert copies(holder), list(Path().iterdir())
    synod("job", "drain", holder)
    try:
        fresh_copy(avoided=holder)
        wait_for("the old copy's deletion", lambda: not copies(holder))
    finally:
        synod("job", "drain", holder, "--off")


def check_counter() -> None:
    """An instance that starts without an acknowledged write acknowledges that number again."""
    last = int(wait_for("the counter", lambda: shell("counter", "sleep 1; tail -n 1 /count/n"), 90))

    # The lines of a node that has just returned may come late.
    def acknowledged() -> int:
        numbers = sorted(map(int, re.findall(r"ack-(\d+)-", synod("logs", "counter", "--since=1h", "--tail=all"))))
        faults = [pair for pair in itertools.pairwise([0, *numbers]) if pair[1] != pair[0] + 1]
        assert last in numbers and not faults, (last, numbers[-1:], faults[:20])
        return len(numbers)

    step(f"all {wait_for('the acknowledgements', acknowledged)} acknowledged writes were kept")


@contextlib.contextmanager
def counting() -> Iterator[tuple[str, str]]:
    """Runs a writer whose standby is far behind. Yields the nodes of the volume and the standby."""
    if COUNT not in volumes():
        # The hour's only copy must not come before the ballast.
        release({"interval": "2s"}, is_count_copied=False, counter=COUNTING)
        wait_for("the ballast", lambda: shell("counter", "cat /count/n"))
    release({"interval": "2s"}, counter=COUNTING)
    yield counter_nodes()
    check_counter()


def counter_nodes() -> tuple[str, str]:
    def probe() -> tuple[str, str]:
        time.sleep(0.5)
        listed = volumes()[COUNT]
        assert listed["standby"] and (listed["standby"]["copied_ms"] or 0) > listed["created_ms"], listed
        return listed["node"], listed["standby"]["node"]

    return wait_for("the counter's standby", probe, 90)


def move() -> None:
    with counting() as (_, holder):
        [ballast] = [path for copy in copies(holder) for path in copy.glob("trees/0/ballast")]
        with ballast.open("r+b") as file:
            file.write(b"rot")
        moved = json.loads(synod("volume", "move", COUNT, holder, "--output=json").splitlines()[-1])
        step(f"moved: {moved}")
        assert moved["bytes"] < 1 << 20 and counter_nodes()[0] == holder, volumes()
        assert shell("counter", "head -n 1 /count/ballast; wc -c </count/ballast").split() == ["y", "8000000"]
        wait_for("the old data's deletion", lambda: COUNT not in volumes(orphans=True))


def evacuation() -> None:
    with counting() as (home, holder):
        is_done, said = attempt("job", "drain", home)
        synod("job", "drain", home, "--off", check=False)
        step(said)
        assert is_done and "needs only the changes" in said and "all is copied" not in said
        assert counter_nodes()[0] == holder, volumes()


def broken_move() -> None:
    """The standby's machine dies while the writer stops for the last pass."""
    with counting() as (home, holder):
        os.environ["SYNOD_ENDPOINTS"] = f"{MACHINES[home].address}:2379"
        mover = start("mover", SYNOD, "volume", "move", COUNT, holder)
        STOP_AT_EXIT.append(mover)
        wait_for("the last pass", lambda: "switching" in Path("mover.log").read_text(), 60)
        lose(holder)
        try:
            assert mover.wait(90 * SCALE) != 0 and volumes()[COUNT]["node"] == home, Path("mover.log").read_text()
        finally:
            bring_back(holder)


def advice() -> None:
    plan = json.loads(synod("deploy", "compose.yaml", "--dry-run", "--output=json").splitlines()[0])
    assert any(one["services"] == ["db"] and "volume data " in one["fix"] for one in plan["single_points"]), plan
    assert "one machine's loss stops db" in synod("deploy", "compose.yaml", "--dry-run")


def mixed() -> None:
    """A backup that is newer than the standby wins, and unreadable backups do not hold up a standby."""
    release({"interval": "2s"}, counter=COUNTING, plain=box(IDLE, "plain:/plain"))
    home = volumes()[DATA]["node"]
    for label in (COUNT, "shop_plain/0"):
        synod("volume", "move", label, home)
    counter_nodes()
    synod("backup", "key", "backup.key")
    synod("backup", "create", "--to", *BACKUP)
    fresh_copy()
    lose(home)
    try:
        explained("--accept-loss-since")
        command = ["volume", "recover", home, "--accept-loss-since=2020-01-01T00:00:00Z"]
        is_done, said = attempt(*command, "--dry-run", "--from", *BACKUP)
        assert is_done and f"{COUNT}: a backup is newer" in said and f"{LOG}: take the standby" in said, said
        is_done, said = attempt(*command)
        assert not is_done and "shop_plain/0 needs backups" in said and volumes()[DATA]["node"] != home, said
        synod(*command, "--from", *BACKUP)
        assert home not in {one["node"] for one in volumes().values()}, volumes()
    finally:
        bring_back(home)


def emptied() -> None:
    messages = start_webhook()
    synod("notify", "add", "ops", WEBHOOK)
    standby = fresh_copy()
    holder = standby["node"]
    shell("db", "rm /log/ids")
    try:
        wait_for("the message", lambda: "has no recent standby" in str(messages), 150 + 3 * standby["interval_ms"] / 1000)
        said = synod("volume", "list", check=False)
        assert "lost all its files" in said and any((copy / "trees/1/ids").exists() for copy in copies(holder)), said
        if not IS_SECURE:
            sample = f'synod_volume_standby_current{{volume="{DATA}"}} 0'
            wait_for("the metric", lambda: any(sample in get(f"{one.address}:2379", "/metrics") for one in MACHINES.values()))
    finally:
        shell("db", "touch /log/ids")


def removal() -> None:
    fresh_copy()
    orphans = volumes(orphans=True)
    release(None)
    wait_for("the copy's deletion", lambda: not copies() and "interval_ms" not in synod("get", "--prefix", "synod/job/standby/"))
    assert volumes()[DATA]["standby"] is None and volumes(orphans=True) == orphans
    assert shell("db", "head -n 1 /found") == "ok"


def test() -> None:
    sys.argv[:] = [word for word in sys.argv if word != "secure"]
    sqlite = shutil.which("sqlite3")
    assert sqlite, "apt-get install sqlite3"
    machines = secure_cluster() if IS_SECURE else start_cluster(3, "--jobs", OFFER, is_apart=True, has_ids=True)
    MACHINES.update({one.name: one for one in machines})
    login, registry = wait_for("the registry", key_pair), f"{machines[0].address}:9000"
    if IS_SECURE:
        os.environ["SSL_CERT_FILE"], registry = "cluster.pem", f"https://{registry}"
    push_box(registry, login, program=Path(sqlite))
    os.environ.pop("SSL_CERT_FILE", None)
    release({"interval": "2s"})
    # The later cases add services, with which the earlier ones do not reckon.
    run_cases(damage, loss, cut, drain, emptied, removal, advice, move, evacuation, broken_move, mixed)


main(test)
