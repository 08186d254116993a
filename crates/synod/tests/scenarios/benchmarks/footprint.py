"""footprint.py SYNOD PEERS [COUNT]: measures what Synod's processes use on a machine with idle containers, ten by default."""

import json
import os
import re
import sys
import time
from collections import defaultdict
from pathlib import Path

from scenarios.harness.base import key_pair, main, start_cluster, synod
from scenarios.harness.boxes import box, push_box, serve

CONTAINERS = int(sys.argv[3]) if sys.argv[3:] else 10
SETTLE_S, MEASURE_S = 35, 60


def processes(node: int) -> dict[int, str]:
    """Returns the kind of each process, except the script's own and the containers' programs."""
    namespace, kinds = os.readlink("/proc/self/ns/pid"), {}
    for path in Path("/proc").glob("[0-9]*"):
        pid = int(path.name)
        if pid > os.getpid() and os.readlink(path / "ns/pid") == namespace:
            name = (path / "comm").read_text().strip()
            kinds[pid] = "node" if pid == node else name.replace("job-keeper", "keepers")
    return kinds


def cpu_seconds(pid: int) -> float:
    """Includes threads that have exited, and children that were waited for."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    # The ID that `clock_getcpuclockid` returns. The counters in `stat` are rounded to 10 ms.
    own = time.clock_gettime(~pid << 3 | 2)
    return own + (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")


def mebibytes(pid: int, field: str) -> float:
    found = re.search(rf"^{field}: +(\d+) kB", Path(f"/proc/{pid}/smaps_rollup").read_text(), re.MULTILINE)
    assert found, field
    return int(found[1]) / 1024


def deploy() -> int:
    """Returns the node's process ID."""
    # The harness sets the same timings as `synod init`.
    [machine] = start_cluster(1, "--jobs", "--job-offer=cores=64,memory=64GiB", is_apart=True)
    push_box(f"{machine.address}:9000", key_pair())
    service = box(serve("/www"), image="box:1", pull_policy="never", expose=[80])
    services = {f"web{number}": service for number in range(CONTAINERS)}
    Path("compose.yaml").write_text(json.dumps({"name": "idle", "services": services}))
    synod("deploy", "compose.yaml")
    return machine.node.pid


def test() -> None:
    node = deploy()
    time.sleep(SETTLE_S)
    kinds = processes(node)
    assert list(kinds.values()).count("keepers") == CONTAINERS, kinds
    before = {pid: cpu_seconds(pid) for pid in kinds}
    time.sleep(MEASURE_S)
    assert processes(node) == kinds, "a container has restarted"
    rows: dict[str, list[list[float]]] = defaultdict(list)
    for pid, kind in kinds.items():
        percent = (cpu_seconds(pid) - before[pid]) / MEASURE_S * 100
        rows[kind].append([percent, mebibytes(pid, "Anonymous"), mebibytes(pid, "Pss")])
    rows["**all**"] = [one for row in rows.values() for one in row]

    print("| processes | count | CPU, % of one core | memory, MiB | PSS, MiB |\n|---|---|---|---|---|")
    for kind, row in rows.items():
        percent, memory, pss = map(sum, zip(*row, strict=True))
        print(f"| {kind} | {len(row)} | {percent:.2f} | {memory:.1f} | {pss:.1f} |")


if __name__ == "__main__":
    main(test)
