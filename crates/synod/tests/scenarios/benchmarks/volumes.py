"""volumes.py SYNOD PEERS files|busy ext4|xfs|btrfs [SIZE]: measures later backups of a volume, beside restic.

A program writes 20 pages a second into one file. With `files`, that file is small, and the volume also has
SIZE files that never change. With `busy`, the file has SIZE megabytes. Everything runs with 4 GiB of memory,
and the node on a new file system in a loop device. ROUNDS sets the number of later backups, and RESTIC=off
leaves restic out. ZEROS is the percentage of the busy file that is written as zeros, which a node reads but
neither hashes nor sends.
"""

import os
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from scenarios.data.increments import BACKUP, SMALL, bytes_read, directory, pauses_ms
from scenarios.harness.base import main, run, start_cluster, synod
from scenarios.harness.memory import memory_group, own_group

CASE, FILE_SYSTEM = sys.argv[3:5]
SIZE = int(sys.argv[5]) if sys.argv[5:] else {"files": 300_000, "busy": 10_000}[CASE]
FILES, MEGABYTES = (SIZE, 1) if CASE == "files" else (0, SIZE)
ZEROS = int(os.environ.get("ZEROS", "0"))
MEMORY_BYTES = 4 << 30
WRITER = """
import os, random, sys, time
path = os.environ["SYNOD_VOLUME_DATA"] + "/busy"
while not os.path.exists(path):
    time.sleep(0.1)
file, delays = os.open(path, os.O_WRONLY), open("/run/delays", "a", buffering=1)
pages = os.fstat(file).st_size // 4096
while True:
    began = time.monotonic()
    os.pwrite(file, os.urandom(4096), random.randrange(pages) * 4096)
    time.sleep(0.05)
    print(time.monotonic() - began - 0.05, file=delays)
"""


@contextmanager
def limited_memory() -> Iterator[None]:
    """Runs this process and its new children in a control group, which also limits their page cache."""
    home = own_group()
    with memory_group(MEMORY_BYTES) as group:
        (group / "cgroup.procs").write_text("0")
        try:
            yield
        finally:
            (home / "cgroup.procs").write_text("0")


def fill(volume: Path) -> None:
    for first in range(0, FILES, 1000):
        (volume / str(first)).mkdir()
        for number in range(first, min(first + 1000, FILES)):
            (volume / f"{first}/{number}").write_bytes(os.urandom(200))
    with (volume / "new").open("wb") as file:
        # No two blocks of data are equal, but they compress well, so the backups need little space.
        for piece in range(MEGABYTES * 10):
            file.write(bytes(100_000) if piece % 100 < ZEROS else os.urandom(1000) * 100)
    run("sync", "-f", volume)
    (volume / "new").rename(volume / "busy")
    time.sleep(3)


def measure() -> None:
    outside = Path.cwd()
    run("truncate", "-s", f"{2 * MEGABYTES + FILES // 30 + 20_000}M", "image")
    run(f"mkfs.{FILE_SYSTEM}", "image")
    run("mount", "--mkdir", "-o", "loop", "image", "disk")
    # Otherwise the page cache would hold all data twice.
    run("losetup", "--direct-io=on", run("findmnt", "-no", "SOURCE", "disk").strip())
    os.chdir("disk")
    [machine] = start_cluster(1, "--jobs")
    synod("backup", "key", "backup.key")
    synod("deploy", "writer", "--volume=data", *SMALL, "--command", sys.executable, "-c", WRITER)
    fill(directory("data"))
    os.environ.update(RESTIC_PASSWORD="benchmark", RESTIC_REPOSITORY=f"{outside}/restic", RESTIC_CACHE_DIR=f"{outside}/cache")

    def with_synod() -> str:
        before, earlier = bytes_read(machine), len(pauses_ms())
        said = synod("backup", "create", "--to", outside / "backups", *BACKUP[1:], check=False)
        problems = [line for line in said.splitlines() if "warning" in line or "error" in line]
        read = (bytes_read(machine) - before) / 1e6
        return "\n  ".join([f"paused {pauses_ms()[earlier:]} ms, the node read {read:.0f} MB", *problems])

    def with_restic() -> str:
        run("restic", "backup", directory("data"))
        return "no pause, and no consistent copy"

    tools = [("Synod", with_synod)]
    if os.environ.get("RESTIC") != "off":
        run("restic", "init")
        tools.append(("restic", with_restic))
    delays = Path("/run/delays")
    for number in range(1, int(os.environ.get("ROUNDS", "2")) + 2):
        for name, back_up in tools if number % 2 else tools[::-1]:
            delays.write_text("0\n")
            began, details = time.monotonic(), back_up()
            took, delay = time.monotonic() - began, max(map(float, delays.read_text().split()))
            print(f"{name}, backup {number}: {took:.1f} s at load {os.getloadavg()[0]:.1f}, the writer waited up to {delay:.2f} s, {details}")
    print(run("grep", "VmHWM", f"/proc/{machine.node.pid}/status").replace("VmHWM", "the node's peak memory"), end="")


# `main` runs the script again, as process 2 of a new namespace.
if os.getpid() == 2:
    main(measure)
else:
    with limited_memory():
        main(measure)
