"""Times calls, with the CPU time that they cost the servers."""

import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from scenarios.benchmarks.report import progress
from scenarios.harness.processes import cpu_seconds

#: What a call concerns. The cost of the first should not depend on the number of applications.
ONE, CLUSTER = "one application", "the cluster"
#: A script is repeated until it has had one of these numbers of runs, in at least that many seconds.
ENOUGH = [(5, 0.0), (3, 0.3), (1, 3.0)]
SLOW_S = 2
IDLE_SECONDS, IDLE_STEP_S = 4, 0.01


@dataclass
class Row:
    kind: str
    name: str
    scope: str
    wall_ms: list[float] = field(default_factory=list)
    cpu_ms: list[float] = field(default_factory=list)
    failure: str = ""


class Stopwatch:
    def __init__(self, servers: list[int]) -> None:
        self.servers = servers
        self.rows: dict[tuple[str, str, str], Row] = {}
        self.failures = 0
        #: The servers' CPU time at each `IDLE_STEP_S`, while nobody calls.
        self.idle: list[float] = []

    def cpu(self) -> float:
        return sum(map(cpu_seconds, self.servers))

    def observe_idle(self) -> None:
        self.idle = []
        began = time.monotonic()
        for step in range(int(IDLE_SECONDS / IDLE_STEP_S) + 1):
            time.sleep(max(0, began + step * IDLE_STEP_S - time.monotonic()))
            self.idle.append(self.cpu())

    def idle_share(self) -> float:
        return (self.idle[-1] - self.idle[0]) / IDLE_SECONDS

    def background(self, seconds: float) -> float:
        """Returns the median CPU time of idle periods of this length. Their mean would overstate it, as the work comes in bursts."""
        steps = min(max(1, round(seconds / IDLE_STEP_S)), len(self.idle) - 1)
        used = statistics.median(end - start for start, end in zip(self.idle, self.idle[steps:], strict=False))
        return used * seconds / (steps * IDLE_STEP_S)

    def row(self, kind: str, name: str, scope: str) -> Row:
        return self.rows.setdefault((kind, name, scope), Row(kind, name, scope))

    def fail(self, row: Row, error: Exception) -> None:
        self.failures += 1
        if not row.failure:
            row.failure = " ".join(f"{type(error).__name__}: {error}".removeprefix("AssertionError: ").split())[:400]
            progress(f"FAILED {row.name}: {row.failure}")

    @contextmanager
    def time(self, kind: str, name: str, scope: str) -> Iterator[None]:
        """Times a block. An exception marks its row as failed, and the script goes on, so that it can clean up."""
        row = self.row(kind, name, scope)
        cpu, began = self.cpu(), time.perf_counter()
        try:
            yield
        except Exception as error:
            self.fail(row, error)
            return

        seconds = time.perf_counter() - began
        row.cpu_ms.append(max(0, self.cpu() - cpu - self.background(seconds)) * 1000)
        row.wall_ms.append(seconds * 1000)

    def repeat(self, name: str, script: Callable[[], object]) -> None:
        """Runs a script a few times, unless it fails."""
        began, failures, runs = time.monotonic(), self.failures, 0
        while self.failures == failures and not any(runs >= count and time.monotonic() - began >= seconds for count, seconds in ENOUGH):
            runs += 1
            try:
                script()
            except Exception as error:
                self.fail(self.row("script", name, CLUSTER), error)

        if (seconds := time.monotonic() - began) > SLOW_S:
            progress(f"{name}: {runs} runs in {seconds:.1f} s")
