"""sampling.py SYNOD PEERS [SECONDS]: measures what the sampling of threads costs.

50 calm containers run with and without it: ten in Python, five JVMs and 35 small servers. The script fails if sampling
takes 1 % of a core, or slows a busy program by more than 1 %, so it needs an optimised binary and an idle machine."""

import json
import statistics
import sys
import time

from scenarios.benchmarks.report import progress, table
from scenarios.harness import sampled
from scenarios.harness.base import main, run, synod
from scenarios.harness.boxes import Service, box, serve
from scenarios.harness.processes import anonymous_bytes, cpu_seconds
from scenarios.harness.sampled import PYTHON, java, service

SECONDS = int(sys.argv[3]) if sys.argv[3:] else 120
#: The time in which a new instance is attached to, and becomes calm.
SETTLING_S = 90
SHARE_MAX = 0.01
ROUNDS, ROUND_S = 6, 5


def switched(services: dict[str, Service], setting: str) -> dict[str, Service]:
    return {name: own | {"environment": {"SYNOD_SAMPLE_THREADS": setting}} for name, own in services.items()}


def pids(*pattern: str) -> list[int]:
    return [int(pid) for pid in run("pgrep", *pattern, check=False).split()]


def calm_shares(setting: str) -> dict[str, float]:
    """Returns the share of a core that each party uses."""
    kinds = {"python": (10, service(PYTHON, "/app/shop.py", "calm")), "java": (5, java("calm")), "small": (35, box(serve("/www")))}
    sampled.deploy(switched({f"{kind}{number}": own for kind, (count, own) in kinds.items() for number in range(count)}, setting))
    progress(f"sampling is {setting}")
    time.sleep(SETTLING_S)

    parties = {"the sampler": pids("-x", "job-sampler"), "the JVMs": pids("-x", "java"), "the node": pids("-f", "server --listen")}
    before = {name: sum(map(cpu_seconds, own)) for name, own in parties.items()}
    time.sleep(SECONDS)
    return {name: (sum(map(cpu_seconds, own)) - before[name]) / SECONDS for name, own in parties.items()}


def slowdown(name: str, program: Service) -> float:
    """Compares two busy instances on one core, which any noise reaches alike. Returns the median loss."""
    sampled.deploy(switched({f"{name}-on": program}, "on") | switched({f"{name}-off": program}, "off"), "--remove-orphans")
    time.sleep(30)
    for pid in pids("-f", "(shop.py|Stock) count$"):
        run("taskset", "--all-tasks", "--pid", "1", str(pid))

    def rate(side: str) -> int:
        lines = synod("events", f"{name}-{side}", f"--tail={ROUND_S}", "--output=json").splitlines()
        return sum(int(json.loads(line)["line"]) for line in lines)

    losses = []
    for _ in range(ROUNDS):
        time.sleep(ROUND_S + 1)
        losses.append(1 - rate("on") / rate("off"))
    return statistics.median(losses)


def test() -> None:
    sampled.start()
    off = calm_shares("off")
    on = calm_shares("on")
    memory = anonymous_bytes(sampled.sampler_pid())
    events = json.loads(synod("events", "--kind=sample", "--count", "--since=2m", "--output=json"))["value"] / 2

    added = sum(on.values()) - sum(off.values())
    rows = [[name, f"{off[name]:.2%}", f"{on[name]:.2%}"] for name in on]
    print(table(["share of a core", "without sampling", "with it"], rows))
    print(f"Sampling adds {added:.2%} of a core, {memory >> 20} MiB and {events:.0f} events a minute.\n")

    busy = {"python": service(PYTHON, "/app/shop.py", "count"), "java": java("count")}
    losses = {name: slowdown(name, program) for name, program in busy.items()}
    print(table(["busy program", "slowed by"], ([name, f"{loss:.2%}"] for name, loss in losses.items())))
    assert added < SHARE_MAX and max(losses.values()) <= SHARE_MAX, (added, losses)


main(test)
