"""footprint.py SYNOD PEERS [LOAD...]: measures what Synod and Docker themselves use while applications run.

A load is a count of applications, or `idle` for ten containers without checks or calls. An application has
three containers. Two have a health check every 10 s, and the third makes a call every 5 s. The load
`unrecorded` is five applications that make no events.

Synod runs as after `synod init`: a node, a worker and a balancer, with TLS. Each engine has a machine and
a file system of its own, and only one engine runs at a time.
"""

import argparse
import contextlib
import json
import os
import re
import signal
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from scenarios.harness.base import (
    COMPOSE,
    STOP_AT_EXIT,
    Machine,
    build_image,
    main,
    run,
    start_docker,
    synod,
    wait_for,
)
from scenarios.harness.boxes import Service, box, serve
from scenarios.harness.disk import Disk
from scenarios.harness.one_machine import OneMachine
from scenarios.harness.processes import cpu_seconds

PARSER = argparse.ArgumentParser()
PARSER.add_argument("loads", nargs="*", default=["idle", "unrecorded", "5", "50"])
PARSER.add_argument("--without-docker", action="store_true")
PARSER.add_argument("--settle", type=float, default=60, help="seconds before each measurement")
PARSER.add_argument("--seconds", type=float, default=120, help="the length of each measurement")
PARSER.add_argument("--stay", type=float, default=0, help="seconds for which Synod then keeps running, for a profiler")
OPTIONS = PARSER.parse_args(sys.argv[3:])

IDLE_CONTAINERS = 10
UNRECORDED = "unrecorded"
SECTOR_BYTES = 512
#: Synod's kinds of process, by their command or their name.
KINDS = {
    "server": "node",
    "worker": "worker",
    "proxy": "balancer",
    "job-keeper": "keepers",
    "job-launcher": "keepers",
    "network-keeper": "keepers",
    "job-sampler": "sampler",
}
CHECKS = "health checks"
Project = dict[str, Service]


@dataclass
class Usage:
    """The figures of each kind of process, and the writes of all."""

    cpu_percent: Counter[str]
    memory_mib: Counter[str]
    pss_mib: Counter[str]
    gb_per_day: float


def projects(load: str) -> dict[str, Project]:
    image: Service = {"image": "box:1", "pull_policy": "never", "stop_grace_period": "1s"}
    if load == UNRECORDED:
        image["environment"] = {"SYNOD_RECORD_CALLS": "off"}
    server = box("mkdir -p /www; echo ok >/www/index.html; " + serve("/www"), expose=[80], **image)
    if load == "idle":
        return {"idle": {f"web{number}": server for number in range(IDLE_CONTAINERS)}}

    checked = server | {"healthcheck": {"test": ["CMD", "true"], "interval": "10s"}}
    caller = box("while sleep 5; do wget -q -O /dev/null http://web/; done", depends_on=["web"], **image)
    prefix, count = (UNRECORDED, 5) if load == UNRECORDED else ("app", int(load))
    return {f"{prefix}{number}": {"web": checked, "db": checked, "caller": caller} for number in range(count)}


def own_processes() -> list[Path]:
    """Lists the processes outside containers, except this script."""
    found, namespace = [], os.readlink("/proc/self/ns/pid")
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if int(process.name) != os.getpid() and os.readlink(process / "ns/pid") == namespace:
                found.append(process)
    return found


def kind_of(process: Path) -> str:
    name, command = (process / "comm").read_text().strip(), (process / "cmdline").read_text().split("\0")
    return KINDS.get(name) or KINDS.get("".join(command[1:2]), CHECKS)


def cpu_of(process: Path) -> float:
    return cpu_seconds(int(process.name))


def mebibytes(process: Path, field: str) -> float:
    found = re.search(rf"^{field}: +(\d+) kB", (process / "smaps_rollup").read_text(), re.MULTILINE)
    return int(found[1]) / 1024 if found else 0


class Meter:
    """Measures the processes that start after it, and the writes to a file system of their own."""

    def __init__(self, name: str) -> None:
        self.directory = Path(name).resolve()
        self.directory.mkdir()
        Disk(self.directory, Path(f"{name}.img").resolve(), "ext4")
        self.earlier = set(own_processes())

    def by_kind(self, read: Callable[[Path], float]) -> Counter[str]:
        sums: dict[str, float] = defaultdict(float)
        for process in set(own_processes()) - self.earlier:
            with contextlib.suppress(OSError):
                sums[kind_of(process)] += read(process)
        return Counter(sums)

    def written_bytes(self) -> int:
        """Counts at the device, so the file system's own journal is included."""
        run("sync", "--file-system", self.directory)
        device = self.directory.stat().st_dev
        return int(Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()[6]) * SECTOR_BYTES

    def measure(self, containers: int) -> Usage:
        time.sleep(OPTIONS.settle)
        running = main_processes()
        assert len(running) == containers, f"{len(running)} of {containers} containers run"

        written, cpu, started = self.written_bytes(), self.by_kind(cpu_of), time.monotonic()
        time.sleep(OPTIONS.seconds)
        used, elapsed = self.by_kind(cpu_of), time.monotonic() - started
        written = self.written_bytes() - written
        assert main_processes() == running, "a container has restarted"

        return Usage(
            Counter({kind: (used[kind] - cpu[kind]) / elapsed * 100 for kind in used | cpu}),
            self.by_kind(lambda process: mebibytes(process, "Pss_Anon")),
            self.by_kind(lambda process: mebibytes(process, "Pss")),
            written / elapsed * 86_400 / 1e9,
        )


def main_processes() -> set[str]:
    """Returns the IDs of the processes that are number 1 in a container."""
    found = set()
    for status in Path("/proc").glob("[0-9]*/status"):
        with contextlib.suppress(OSError):
            found.update(re.findall(r"^NSpid:\t(\d+)\t1$", status.read_text(), re.MULTILINE))
    return found


def measure_loads(meter: Meter, loads: list[str], up: Callable[[str], object], down: Callable[[str], object]) -> dict[str, Usage]:
    """`up` and `down` get a project's directory. A project that the next load also has keeps running."""
    results: dict[str, Usage] = {}
    running: set[str] = set()
    for load in loads:
        wanted = projects(load)
        for name, services in wanted.items():
            Path(name).mkdir(exist_ok=True)
            Path(name, "compose.yaml").write_text(json.dumps({"name": name, "services": services}))
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(down, running - set(wanted)))
            list(pool.map(up, sorted(set(wanted) - running)))

        running = set(wanted)
        results[load] = meter.measure(sum(map(len, wanted.values())))
    return results


def measure_synod() -> dict[str, Usage]:
    meter = Meter("synod")
    OneMachine(Machine(1, is_apart=True), meter.directory)
    results = measure_loads(
        meter,
        OPTIONS.loads,
        up=lambda project: synod("deploy", "--min-healthy-time=0s", cwd=project),
        down=lambda project: synod("deploy", "--down", cwd=project),
    )
    if OPTIONS.stay:
        print_processes(results)
        print(f"Synod keeps running in {Path.cwd()}", file=sys.stderr)
        time.sleep(OPTIONS.stay)

    while STOP_AT_EXIT:
        process = STOP_AT_EXIT.pop(0)
        process.send_signal(signal.SIGINT)
        process.wait(120)
    wait_for("the end of Synod's containers", lambda: not main_processes(), 60)
    return results


def measure_docker() -> dict[str, Usage]:
    meter = Meter("docker")
    # The default pools have room for 31 projects.
    pool = "--default-address-pool=base=10.200.0.0/16,size=24"
    start_docker("--storage-driver=overlay2", pool, enter=Machine(2, is_apart=True).enter)
    build_image("box:1", {})
    results = measure_loads(
        meter,
        [load for load in OPTIONS.loads if load != UNRECORDED],
        up=lambda project: run(COMPOSE, "up", "--detach", "--wait", cwd=project),
        down=lambda project: run(COMPOSE, "down", cwd=project),
    )
    run("docker", "rm", "--force", *run("docker", "ps", "--quiet").split())
    return results


def load_name(load: str) -> str:
    names = {"idle": f"{IDLE_CONTAINERS} idle containers", UNRECORDED: "5 applications without events"}
    return names.get(load, f"{load} applications")


def print_row(*cells: str) -> None:
    print(f"| {' | '.join(cells)} |")


def print_head(*columns: str) -> None:
    print_row(*columns)
    print("|---" * len(columns) + "|")


def print_totals(ours: dict[str, Usage], peer: dict[str, Usage]) -> None:
    print_head("load", "engine", "CPU, % of one core", "memory, MiB", "PSS, MiB", "disk writes, GB a day")
    for load in OPTIONS.loads:
        for engine, usage in [("Synod", ours[load]), ("Docker 20.10", peer.get(load))]:
            if usage:
                totals = [f"{one.total():.1f}" for one in (usage.cpu_percent, usage.memory_mib, usage.pss_mib)]
                print_row(load_name(load), engine, *totals, f"{usage.gb_per_day:.2f}")


def print_processes(ours: dict[str, Usage]) -> None:
    print_head("Synod's processes: % of one core, MiB", *map(load_name, ours))
    for kind in dict.fromkeys([*KINDS.values(), CHECKS]):
        print_row(kind, *(f"{usage.cpu_percent[kind]:.2f}, {usage.memory_mib[kind]:.1f}" for usage in ours.values()))


def test() -> None:
    ours = measure_synod()
    print_totals(ours, {} if OPTIONS.without_docker else measure_docker())
    print()
    print_processes(ours)


if __name__ == "__main__":
    main(test)
