"""Containers that write numbered lines: at a steady rate, and as a flood beside a neighbour."""

import json
import statistics
import time
from pathlib import Path

from scenarios.benchmarks.events.client import TIMEOUT_S, Node
from scenarios.benchmarks.events.programs import logger
from scenarios.benchmarks.events.stores import BUDGET, Meter
from scenarios.benchmarks.report import progress
from scenarios.harness.base import Machine, synod, wait_for
from scenarios.harness.one_machine import OneMachine, root_context

Rows = dict[str, str]
NEIGHBOUR_RATE = 1000
#: The neighbour's queries read this many seconds of the flood's rate, which it has written before.
HISTORY_S = 2
#: The flood's quota, in bytes for each of its lines. A sealed line takes several times as much.
QUOTA_PER_LINE = 2
QUERY_PAUSE_S, QUIET_QUERIES = 0.3, 15


class Writer:
    """An application whose one container writes `number=0`, `number=1` and so on."""

    def __init__(self, node: Node, name: str, seconds: float, rate: int) -> None:
        self.node = node
        self.name = name
        self.lines = int(seconds * rate)
        self.selector = f'{{application="{name}"}}'

        command = [logger().name, "count", str(self.lines), str(rate)]
        service = {"image": "box:1", "pull_policy": "never", "stop_signal": "SIGKILL", "command": command}
        Path(f"{name}.yaml").write_text(json.dumps({"name": name, "services": {"writer": service}}))
        synod("deploy", f"{name}.yaml", "--min-healthy-time=0s")
        self.due = time.monotonic() + seconds

    def wait(self) -> float:
        """Waits until a query finds the last line. Returns the seconds for which the container has written."""

        def last_line() -> str:
            streams = self.node.ask("query_range", query=self.selector, limit=1)["data"]["result"]
            return str(streams[0]["values"][0][1].partition(" msg=finished seconds=")[2]) if streams else ""

        time.sleep(max(0, self.due - time.monotonic()))
        return float(wait_for(f"the last line of {self.name}", last_line, TIMEOUT_S))

    def count_query(self) -> str:
        return f'sum(count_over_time({self.selector} |= "number=" [1d]))'

    def check_each_line_once(self) -> str:
        self.node.wait_for_uploads()
        with self.node.in_duckdb(self.name) as database:
            numbers = r"SELECT regexp_extract(line, 'number=(\d+)', 1)::BIGINT AS number FROM events WHERE line LIKE '%number=%'"
            found = database.execute(f"SELECT count(*), count(DISTINCT number), min(number), max(number) FROM ({numbers})").fetchone()

        assert found == (self.lines, self.lines, 0, self.lines - 1), f"of {self.lines} lines, the count, distinct count, first and last are {found}"
        assert self.node.values(self.count_query()) == {"": self.lines}
        return f"all {self.lines:,}, each once"


class Site:
    def __init__(self) -> None:
        machine = OneMachine(Machine(1, is_apart=True), Path.cwd(), BUDGET, "--backup-max-age-s=0", program=logger())
        self.node = Node(machine.address, root_context())
        self.meters = [Meter(process) for process in machine.processes[:2]]

    def steady(self, seconds: float, rate: int) -> Rows:
        progress(f"{rate:,} lines a second for {seconds:.0f} s")
        cpu_before = [meter.busy_cpu_s for meter in self.meters]
        writer = Writer(self.node, "steady", seconds, rate)
        written_s = writer.wait()
        lag_s = time.monotonic() - writer.due

        self.node.wait_for_uploads()
        cores = [(meter.busy_cpu_s - before) / written_s for meter, before in zip(self.meters, cpu_before, strict=True)]
        peaks = [meter.take_peak() >> 20 for meter in self.meters]
        return {
            f"{rate:,} lines a second for {seconds:.0f} s: lines kept": writer.check_each_line_once(),
            "the container's real rate, lines a second": f"{writer.lines / written_s:,.0f}",
            "from its planned end until a query finds the last line, s": f"{lag_s:.1f}",
            "CPU of the node and of the worker, % of a core": f"{cores[0] * 100:.0f} and {cores[1] * 100:.0f}",
            "their peak memory, MiB": f"{peaks[0]:,} and {peaks[1]:,}",
        }

    def time_query(self, writer: Writer) -> float:
        time.sleep(QUERY_PAUSE_S)
        began = time.perf_counter()
        counts = self.node.values(f'sum by (customer) (count_over_time({writer.selector} | customer!="" [1d]))')
        elapsed = time.perf_counter() - began

        assert sum(counts.values()) == writer.lines, counts
        return elapsed * 1000

    def flood(self, seconds: float, rate: int) -> Rows:
        progress(f"a flood of {rate:,} lines a second for {seconds:.0f} s")
        history = Writer(self.node, "history", HISTORY_S, rate)
        history.wait()
        self.node.wait_for_uploads()
        before = [self.time_query(history) for _ in range(QUIET_QUERIES)]

        quota = int(seconds * rate * QUOTA_PER_LINE)
        synod("application", "set", "flood", f"--logs={quota}")
        neighbour = Writer(self.node, "neighbour", seconds, NEIGHBOUR_RATE)
        flood = Writer(self.node, "flood", seconds, rate)

        during = [self.time_query(history)]
        while time.monotonic() < flood.due:
            during.append(self.time_query(history))

        written_s = flood.wait()
        neighbour.wait()
        self.node.wait_for_uploads()
        wait_for("the flood to fit its quota", lambda: sum(self.node.files("flood/").values()) <= quota, TIMEOUT_S)

        answer = self.node.ask("query", query=flood.count_query())
        kept = sum(int(float(row["value"][1])) for row in answer["data"]["result"])
        assert kept < flood.lines, "the flood has stayed within its quota"
        assert answer.get("warnings"), f"the answer does not say that it lacks {flood.lines - kept} lines"

        history.check_each_line_once()
        after = [self.time_query(history) for _ in range(QUIET_QUERIES)]
        quiet_ms, flooded_ms = statistics.median(before + after), statistics.median(during)
        return {
            f"a flood of {flood.lines / written_s:,.0f} lines a second for {written_s:.0f} s, with a quota of {quota / 2**20:.1f} MiB: lines kept": (
                f"{kept:,} of {flood.lines:,}, with a warning"
            ),
            "a neighbour's lines kept": neighbour.check_each_line_once(),
            f"a neighbour's count by field of {history.lines:,} lines, without and during the flood, ms": (
                f"{quiet_ms:,.0f} and {flooded_ms:,.0f}: **{flooded_ms / quiet_ms:.2f}**"
            ),
        }
