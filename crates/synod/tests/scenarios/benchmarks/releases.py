"""releases.py SYNOD PEERS: compares the CPU time of a release of 100 services with that of 10.

The time is that of the command and of the node, which also runs the scheduler and the agent.
"""

import json
import os
import resource
import time
from pathlib import Path

from scenarios.harness.base import key_pair, main, start_cluster, synod
from scenarios.harness.boxes import IDLE, box, push_box


def cpu_seconds(node: int) -> float:
    ticks = Path(f"/proc/{node}/stat").read_text().rsplit(")", 1)[1].split()[11:13]
    commands = resource.getrusage(resource.RUSAGE_CHILDREN)
    return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK") + commands.ru_utime + commands.ru_stime


def measure(node: int, count: int) -> float:
    """Returns the cost of a release that updates each service."""
    for version in "12":
        service = box(IDLE, image="box:1", pull_policy="never", environment={"V": version})
        # Services whose names differ only in a number would be updated in turn.
        services = {f"s{number}".translate(str.maketrans("0123456789", "abcdefghij")): service for number in range(count)}
        Path("compose.yaml").write_text(json.dumps({"name": f"shop{count}", "services": services}))
        before, began = cpu_seconds(node), time.monotonic()
        synod("deploy", "--min-healthy-time=0s")
        cost = cpu_seconds(node) - before
        print(f"{count} services, release {version}: {cost:.2f} s of CPU in {time.monotonic() - began:.1f} s")
    synod("application", "remove", f"shop{count}", "--yes")
    return cost


def test() -> None:
    [machine] = start_cluster(1, "--jobs", "--job-offer=cores=4,memory=8GiB")
    push_box(f"{machine.address}:9000", key_pair())
    small, large = (measure(machine.node.pid, count) for count in (10, 100))
    print(f"ratio: {large / small:.1f}")


main(test)
