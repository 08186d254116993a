"""increments.py SYNOD PEERS: backups of a volume read only what has changed, and each stands alone."""

## test: backups_read_only_changes_and_outlive_pruned_or_damaged_ones

import json
import os
import re
import shutil
import sqlite3
import sys
import time
from pathlib import Path
from typing import Any

from scenarios.harness.base import SYNOD, Machine, main, run, start_cluster, synod, wait_for

BACKUP = ["backups", "--key-file=backup.key"]
SMALL = ["--no-port", "--cores=0.1", "--min-healthy-time=1s"]
MIB = 1 << 20


def directory(name: str) -> Path:
    return max(Path().glob(f"n1*/jobs/volumes/{name}.*/data")).resolve()


def bytes_read(machine: Machine) -> int:
    return int(Path(f"/proc/{machine.node.pid}/io").read_text().split()[1])


def pauses_ms() -> list[int]:
    return [int(ms) for ms in re.findall(r"volumes/\S+ took_ms=(\d+)", Path("n1.log").read_text())]


def back_up() -> Any:
    return json.loads(run(SYNOD, "backup", "create", "--to", *BACKUP, "--output=json"))


def extract(name: str) -> None:
    shutil.rmtree(name, ignore_errors=True)
    synod("backup", "dump", "--from", *BACKUP, name, name)


def assert_equal(first: Path, second: Path) -> None:
    differences = run("rsync", "-naHAXci", "--delete", f"{first}/", f"{second}/")
    assert not differences, differences


def assert_restorable() -> None:
    extract("files")
    assert_equal(directory("files"), Path("files"))


def restore() -> None:
    original = directory("files")
    synod("volume", "restore", "files", "--from", *BACKUP, "--replace")
    assert directory("files") != original
    assert_equal(original, directory("files"))


def check_busy_writer() -> None:
    """The writer commits a row to SQLite, and then writes its number to each page of a mapping."""
    acknowledged = Path("acknowledged").resolve()
    command: list[str | Path] = [sys.executable, Path(__file__).with_name("writer.py"), acknowledged]
    synod("deploy", "writer", "--volume=rows", "--volume=pages", *SMALL, "--command", *command)
    for _ in range(3):
        before = wait_for("a row", lambda: len(acknowledged.read_text().split()))
        back_up()
        extract("rows")
        extract("pages")
        [(rows,)] = sqlite3.connect("rows/db").execute("SELECT max(id) FROM rows")
        data = Path("pages/map").read_bytes()
        pages = [int.from_bytes(data[at : at + 8], "big") for at in range(0, len(data), os.sysconf("SC_PAGESIZE"))]
        assert rows >= before and pages == sorted(pages, reverse=True) and set(pages) <= {rows, rows - 1}, (rows, set(pages))


def check_writer_without_main_thread() -> None:
    """Its own entry in `/proc` lists no mapping, and only its first write sets the file's times."""
    program = """
import ctypes, mmap, os, threading, time
file = os.open(os.environ["SYNOD_VOLUME_CLOCK"] + "/now", os.O_RDWR | os.O_CREAT)
os.ftruncate(file, 8)
page = mmap.mmap(file, 8)
def write():
    while True:
        page[:] = time.time_ns().to_bytes(8, "big")
        time.sleep(0.01)
threading.Thread(target=write).start()
ctypes.CDLL(None).pthread_exit(0)
"""
    synod("deploy", "clock", "--volume=clock", *SMALL, "--command", sys.executable, "-c", program)
    for _ in range(2):
        time.sleep(3)
        before = (directory("clock") / "now").read_bytes()
        back_up()
        extract("clock")
        assert Path("clock/now").read_bytes() >= before > bytes(8)


def test() -> None:
    [machine] = start_cluster(1, "--jobs")
    synod("backup", "key", "backup.key")
    synod("deploy", "idle", "--volume=files", *SMALL, "--command", "sleep", "900")
    (directory("files") / "dir").mkdir()
    for number in range(16):
        (directory("files") / f"dir/{number}").write_bytes(os.urandom(MIB))
    # The times of younger files prove nothing.
    time.sleep(3)
    back_up()

    script = "mv dir moved; ln moved/1 link; echo more >>link; rm moved/2; chmod 600 moved/3"
    run("sh", "-ec", script, cwd=directory("files"))
    time.sleep(3)
    before, added = bytes_read(machine), back_up()["added_bytes"]
    read = bytes_read(machine) - before
    is_reliable = run("stat", "-fc%T", ".").strip() in ("ext2/ext3", "xfs", "btrfs")
    assert added < MIB and (read < 8 * MIB or not is_reliable), (added, read)
    synod("backup", "prune", "--from", *BACKUP, "--keep=last=1,min-age=0s")
    assert len(list(Path("backups/backups").iterdir())) == 1
    assert_restorable()

    restore()
    assert back_up()["added_bytes"] < MIB
    for is_lost in (True, False):
        synod("backup", "prune", "--from", *BACKUP, "--keep=last=1,min-age=0s")
        pack = max(Path("backups/chunks").glob("*/*"), key=lambda chunk: chunk.stat().st_size)
        pack.write_bytes(pack.read_bytes()[:-16] + bytes(16))
        if is_lost:
            pack.unlink()
        assert pack.name in synod("backup", "check", "--from", *BACKUP, check=False)
        said = synod("backup", "create", "--to", *BACKUP, check=False)
        assert "warning: volume files/0: all files" in said and pack.name in said, said
        assert_restorable()
    check_busy_writer()
    check_writer_without_main_thread()
    print("pauses in ms:", *pauses_ms())


if __name__ == "__main__":
    main(test)
