"""standbys.py SYNOD PEERS [ext4|xfs] [SIZE] [changes|idle|busy|large...]: measures what a standby costs.

Each of two nodes has a new file system in a loop device. SIZE is the number of files for `idle`, and the megabytes
for `busy` and `large`, which need twice that much disk. INTERVAL replaces a phase's interval, in seconds.
"""

import mmap
import os
import shutil
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from scenarios.data.volumes import deploy, volumes
from scenarios.harness.base import Machine, key_pair, main, run, synod, wait_for
from scenarios.harness.boxes import IDLE, box, push_box
from scenarios.harness.cases import run_cases

FILE_SYSTEM = "xfs" if "xfs" in sys.argv else "ext4"
SIZE = next((int(word) for word in sys.argv[3:] if word.isdigit()), 0)
INTERVAL = int(os.environ.get("INTERVAL", "0"))
DATA = "shop_data/0"
MACHINES: dict[str, Machine] = {}
BEGAN = time.monotonic()


def step(text: str) -> None:
    print(f"{time.monotonic() - BEGAN:4.0f} s: {text}")


def copies() -> list[Path]:
    return list(Path().glob("n?/data/jobs/volumes/standbys/*"))


def release(writer: str = "true", interval: int = 0) -> None:
    settings = {"x-synod": {"standby": {"interval": f"{interval}s"}}} if interval else {}
    deploy({"db": box(f"({writer}) & {IDLE}", "data:/data")}, data=settings)
    wait_for("the copy's deletion", lambda: interval or not copies(), 120)


def empty_volume() -> Path:
    """Returns the directory of the volume, which then has no files, no writer and no standby."""
    release()
    [volume] = Path().glob("n?/data/jobs/volumes/shop_data.*/data")
    run("find", volume, "-mindepth", "1", "-delete")
    for name in MACHINES:
        run("sync", "-f", name)
        run("fstrim", name, check=False)
    return volume


def add_files(volume: Path, count: int) -> None:
    for number in range(count):
        if number % 1000 == 0:
            (volume / str(number // 1000)).mkdir()
        (volume / f"{number // 1000}/{number}").write_bytes(os.urandom(200))
    run("sync", "-f", volume)


def copy_after(since_ms: float, seconds: float = 600) -> Any:
    def probe() -> Any:
        time.sleep(0.8)
        standby = volumes()[DATA]["standby"]
        assert standby and (standby["copied_ms"] or 0) > since_ms, standby
        return standby

    return wait_for("a copy", probe, seconds)


def first_copy(writer: str, interval: int) -> Any:
    step("the volume is filled")
    began = time.monotonic()
    release(writer, INTERVAL or interval)
    standby = copy_after(0)
    step(f"the deployment and the first copy took {time.monotonic() - began:.0f} s: {standby}")
    return standby


def later_copies(last: Any, seconds: float) -> Iterator[float]:
    """Yields the age at which each copy is replaced, and checks that long pauses stretch the interval."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        is_stretched = last["interval_ms"] > last["configured_interval_ms"]
        if is_stretched:
            said = " ".join(synod("volume", "list", check=False).split())
            assert "at most 1% of the time" in said or volumes()[DATA]["standby"]["copied_ms"] != last["copied_ms"], said
        standby = copy_after(last["copied_ms"], 300 + last["interval_ms"] / 1000)
        age, gap_ms = time.time() - last["copied_ms"] / 1000, standby["copied_ms"] - last["copied_ms"]
        step(f"a copy reached {age:.0f} s. The next is {gap_ms} ms newer, at a stated interval of {last['interval_ms']} ms")
        assert not is_stretched or gap_ms >= last["interval_ms"]
        last = standby
        yield age


def cpu_seconds() -> float:
    """Returns the CPU time of both nodes together."""
    stats = [Path(f"/proc/{one.node.pid}/stat").read_text().rpartition(")")[2].split() for one in MACHINES.values()]
    return sum(int(fields[11]) + int(fields[12]) for fields in stats) / os.sysconf("SC_CLK_TCK")


def core_percent(seconds: float) -> float:
    before = cpu_seconds()
    time.sleep(seconds)
    return 100 * (cpu_seconds() - before) / seconds


def first_verification(idle_percent: float) -> None:
    """Waits for the round that follows the first copy, and prints its cost."""

    def is_verified() -> bool:
        time.sleep(5)
        return bool(volumes()[DATA]["standby"]["verified_ms"])

    began, before = time.monotonic(), cpu_seconds()
    wait_for("the verification", is_verified, 1800)
    took = time.monotonic() - began
    step(f"the verification took {took:.0f} s, and {cpu_seconds() - before - took * idle_percent / 100:.0f} s of CPU time")


def changes() -> None:
    """Checks that the cheap updates of a watched volume miss nothing."""
    volume = empty_volume()
    add_files(volume, 6000)
    first_copy("true", 1)
    [copy] = copies()

    def compare(event: str) -> None:
        # A pass that is under way has already listed the machine's open files.
        copy_after(copy_after(time.time() * 1000, 60)["copied_ms"], 60)
        run("diff", "-r", volume, copy / "trees/0")
        step(f"the copy is equal after {event}")

    compare("the first passes")
    with (copy / "state").open("rb") as state:
        compare("no change")
        assert os.fstat(state.fileno()).st_nlink == 1, "an idle volume's index was stored again"
    (volume / "1").rename(volume / "renamed")
    with (volume / "0/0").open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapping:
        mapping[:6] = b"mapped"
        compare("a rename, and a write through another program's mapping")
    for number in range(20_000):
        (volume / f"passing-{number}").touch()
        (volume / f"passing-{number}").unlink()
    (volume / "0/1").write_text("unreported")
    compare("a flood of reports")
    MACHINES[volumes()[DATA]["node"]].crash()
    (volume / "0/2").unlink()
    compare("a crash of the source's node")


def idle() -> None:
    volume, interval = empty_volume(), INTERVAL or 60
    time.sleep(5)
    without = [core_percent(15), core_percent(15)]
    add_files(volume, SIZE or 300_000)
    first_copy("true", interval)
    first_verification(sum(without) / 2)
    began_ms, used = time.time() * 1000, core_percent(max(interval, 60))
    step(f"the nodes use {used:.2f}% of a core, and {without[0]:.2f}% and {without[1]:.2f}% with an empty volume and no standby")
    step(f"the idle volume costs {used - sum(without) / 2:.2f}% of a core")
    print(run("grep", "VmRSS", *(f"/proc/{one.node.pid}/status" for one in MACHINES.values())), end="")
    ended_ms, standby = time.time() * 1000, copy_after(began_ms, 15)
    assert interval < 60 or standby["copied_ms"] < ended_ms, f"the measured time had no update: {standby}"


def busy() -> None:
    """SQLite updates a twentieth of its rows as fast as it can: without a standby, with one, and without."""
    volume, rows = empty_volume(), (SIZE or 1000) * 250
    table = "PRAGMA journal_mode=OFF; CREATE TABLE t (id INTEGER PRIMARY KEY, b)"
    fill = f"INSERT INTO t SELECT value, randomblob(3900) FROM generate_series(1, {rows})"
    run("sqlite3", volume / "db", f"{table}; {fill}; PRAGMA journal_mode=WAL")
    update = f"UPDATE t SET b = randomblob(3900) WHERE id = (SELECT 1 + abs(random()) % {rows // 20}); SELECT changes();"
    writer = f"yes '{update}' | sqlite3 -bail -cmd 'PRAGMA synchronous=NORMAL' /data/db >>/data/commits"

    def rate(*, has_standby: bool) -> float:
        if has_standby:
            standby = first_copy(writer, 20)
        else:
            release(writer)
        began, before = time.monotonic(), (volume / "commits").stat().st_size
        if has_standby:
            list(later_copies(standby, 35))
        # Asking for the copies takes time from the writer, so the other runs ask too.
        while time.monotonic() < began + 25:
            time.sleep(1)
            volumes()
        commits = ((volume / "commits").stat().st_size - before) / len("1\n") / (time.monotonic() - began)
        step(f"{commits:.0f} commits a second {'with' if has_standby else 'without'} a standby")
        return commits

    first, copied, last = [rate(has_standby=one) for one in (False, True, False)]
    step(f"the program keeps {2 * copied / (first + last):.2f} of its rate")


def large() -> None:
    """A program writes about 20 random pages a second into one file."""
    volume, megabytes, data = empty_volume(), SIZE or 10_000, os.urandom(1_000_000)
    with (volume / "busy").open("wb") as file:
        file.writelines(data for _ in range(megabytes))
    run("sync", "-f", volume)
    page = f"$(((RANDOM * 32768 + RANDOM) % {megabytes * len(data) // 4096}))"
    writer = f"while usleep 50000; do dd if=/dev/urandom of=/data/busy bs=4096 count=1 seek={page} conv=notrunc 2>/dev/null; done"
    age = max(later_copies(first_copy(writer, 10), 45))
    assert time.time() - (volume / "busy").stat().st_mtime < 15, "the writer has stopped"
    step(f"the copy of a busy file of {megabytes} MB on {FILE_SYSTEM} reaches an age of {age:.0f} s")


def measure() -> None:
    sys.argv[3:] = [word for word in sys.argv[3:] if word != FILE_SYSTEM and not word.isdigit()]
    sqlite = shutil.which("sqlite3")
    assert sqlite, "apt-get install sqlite3"
    machines = [Machine(number, is_apart=True) for number in (1, 2)]
    members = ",".join(f"{one.name}=http://{one.address}:2380" for one in machines)
    for one in machines:
        MACHINES[one.name] = one
        run("truncate", "-s", "40G", f"{one.name}.image")
        run(f"mkfs.{FILE_SYSTEM}", f"{one.name}.image")
        run("mount", "--mkdir", "-o", "loop", f"{one.name}.image", one.name)
        # Otherwise the page cache would hold all data twice.
        run("losetup", "--direct-io=on", run("findmnt", "-no", "SOURCE", one.name).strip())
        one.give_own_id()
        # The monitor's own work would add to the noise.
        one.start_node(members, ["--jobs", "--monitor=false", "--job-offer=cores=4,memory=8GiB", f"--data-dir={Path.cwd()}/{one.name}/data"])
    os.environ["SYNOD_ENDPOINTS"] = ",".join(f"{one.address}:2379" for one in machines)
    wait_for("all nodes", lambda: synod("job", "nodes").count("ready") == len(machines), 60)
    push_box(f"{machines[0].address}:9000", wait_for("the registry", key_pair), program=Path(sqlite))
    run_cases(changes, idle, busy, large)


main(measure)
