"""Backs up and moves the files of programs that are writing. ROUNDS sets the number of backups, and
MOVED_MIB the size of the volume that moves.
"""

## needs: /usr/lib/postgresql
## test: files_of_running_programs_are_backed_up_and_moved_intact

import json
import mmap
import os
import re
import shutil
import signal
import sqlite3
import sys
import time
from collections.abc import Callable
from pathlib import Path

from scenarios.harness.base import SYNOD, Machine, main, postgres_programs, run, start, start_cluster, synod, wait_for

POSTGRES = postgres_programs()
BACKUP = ["backups", "--key-file=backup.key"]
SMALL = ["--cores=0.1", "--min-healthy-time=1s"]
ACKNOWLEDGED = Path("acknowledged")
BALANCED = "SELECT (SELECT sum(abalance) FROM pgbench_accounts) = (SELECT sum(delta) FROM pgbench_history)"


def check_writer() -> int:
    """Checks the two volumes of the last backup against each other, and returns the number of rows."""
    for name in ("rows", "pages"):
        shutil.rmtree(name, ignore_errors=True)
        synod("backup", "dump", "--from", *BACKUP, name, name)
    database = sqlite3.connect("rows/db")
    assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    [(rows,)] = database.execute("SELECT max(id) FROM rows")
    data = Path("pages/map").read_bytes()
    pages = [int.from_bytes(data[at : at + 8], "big") for at in range(0, len(data), mmap.PAGESIZE)]
    assert pages == sorted(pages, reverse=True) and set(pages) <= {rows, rows - 1}, (rows, set(pages))
    return int(rows)


def check_postgres() -> None:
    copy = Path("/run/copy/data")
    shutil.rmtree(copy, ignore_errors=True)
    synod("backup", "dump", "--from", *BACKUP, "pg", copy)
    (copy / "postmaster.pid").unlink()
    control: list[str | Path] = ["runuser", "-u", "postgres", "--", POSTGRES / "pg_ctl", "-D", copy, "-w"]
    run(*control, "-l", copy / "log", "-o", "-p 5433 -k /run/copy", "start", cwd="/")
    connection = ["-h", "127.0.0.1", "-p", "5433", "-U", "postgres"]
    run(POSTGRES / "pg_amcheck", *connection, "--install-missing", "--heapallindexed", "postgres")
    assert run(POSTGRES / "psql", *connection, "-XAtc", BALANCED).strip() == "t"
    run(*control, "-m", "immediate", "stop", cwd="/")


def back_up_under_load() -> None:
    run("install", "-d", "-o", "postgres", "/run/copy")
    script = (
        f"[ -e data/PG_VERSION ] || {POSTGRES}/initdb -A trust --no-sync $SYNOD_VOLUME_PG; "
        f"exec {POSTGRES}/postgres -D $SYNOD_VOLUME_PG -k '' -h 0.0.0.0"
    )
    options = ["--volume=pg:data", "--run-as=postgres", "--port=db=5432", "--tcp", "--stop-signal=SIGINT"]
    synod("deploy", "db", *options, *SMALL, "--command", "sh", "-c", script)
    os.environ["PGDATABASE"] = "postgres"
    pgbench: list[str | Path] = [POSTGRES / "pgbench", "-h", "127.0.0.1", "-U", "postgres"]
    wait_for("PostgreSQL", lambda: run(*pgbench, "--initialize") == "")
    load = start("pgbench", *pgbench, "--time=1500", "--rate=200", "--client=2")
    synod("backup", "key", "backup.key")
    for _ in range(int(os.environ.get("ROUNDS", "2"))):
        before = last_row()
        print(synod("backup", "create", "--to", *BACKUP), end="")
        assert check_writer() >= before
        check_postgres()
    assert load.poll() is None, "a pause has cost a client its connection"
    load.kill()
    pauses = re.findall(r"volumes/(\w+)\S* took_ms=(\d+)", "".join(log.read_text() for log in Path().glob("n?.log")))
    print("pauses in ms:", *sorted((name, int(ms)) for name, ms in pauses))
    synod("job", "stop", "db")


def last_row() -> int:
    return len(ACKNOWLEDGED.read_text().split())


def assert_writer_goes_on() -> None:
    """A row that was lost would make the writer use its number again."""
    before = last_row()
    wait_for("more rows", lambda: last_row() > before + 10, 90)
    rows = [int(row) for row in ACKNOWLEDGED.read_text().split()]
    assert rows == sorted(set(rows))


def places(machines: list[Machine]) -> tuple[Machine, Machine]:
    """Returns the writer's machine, and another one."""
    volumes = map(json.loads, synod("volume", "list", "--output=json").splitlines())
    [node] = {v["node"] for v in volumes if v["volume"] != "pg" and v["state"] != "orphan"}
    first, second, _ = sorted(machines, key=lambda machine: machine.name != node)
    return first, second


def interrupt_move(target: Machine, moment: str, interrupt: Callable[[int], object]) -> None:
    log = Path("move.log")
    log.write_text("")
    move = start("move", SYNOD, "volume", "move", "rows", target.name, "--health-timeout=20s")
    deadline = time.monotonic() + 300
    while moment not in log.read_text():
        assert move.poll() is None and time.monotonic() < deadline, log.read_text()
        time.sleep(0.01)
    time.sleep(0.2)
    interrupt(move.pid)
    move.wait(120)
    print(f"interrupted at {moment!r}:", log.read_text().splitlines()[-1])


def move(machines: list[Machine]) -> None:
    size = os.environ.get("MOVED_MIB", "64")
    synod("job", "exec", "writer", "--", "sh", "-c", f"head -c {size}M /dev/urandom >$SYNOD_VOLUME_ROWS/large", input="")
    digest = ["job", "exec", "writer", "--", "sh", "-c", "cksum <$SYNOD_VOLUME_ROWS/large"]
    before, (_, target) = synod(*digest, input=""), places(machines)
    assert "does not run jobs" in synod("volume", "move", "rows", "n9", check=False)
    print(synod("volume", "move", "rows", target.name), end="")
    assert places(machines)[0] == target
    assert_writer_goes_on()

    for moment in ("copying", "stopping"):
        for victim in range(3):
            pair = places(machines)

            def interrupt(pid: int, victim: int = victim, pair: tuple[Machine, Machine] = pair) -> None:
                return pair[victim].crash() if victim < 2 else os.kill(pid, signal.SIGKILL)

            interrupt_move(pair[1], moment, interrupt)
            wait_for("the holds to end", lambda: "moving" not in synod("volume", "list"), 60)
            assert_writer_goes_on()
    assert wait_for("the writer", lambda: synod(*digest, input="")) == before
    assert not list(Path().glob("*/jobs/volumes/*/incoming"))


def test() -> None:
    machines = start_cluster(3, "--jobs", "--job-offer=cores=4,memory=8GiB")
    volumes = ["--volume=rows", "--volume=pages", "--no-port", *SMALL]
    synod("deploy", "writer", *volumes, "--command", sys.executable, Path(__file__).with_name("writer.py"), ACKNOWLEDGED.resolve())
    wait_for("the first rows", lambda: last_row() > 10)
    back_up_under_load()
    move(machines)


main(test)
