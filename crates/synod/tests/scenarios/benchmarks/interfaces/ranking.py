"""Ranks the rows of two sizes."""

import statistics
from collections import Counter
from dataclasses import dataclass

from scenarios.benchmarks.interfaces.stopwatch import CLUSTER, ONE, Row
from scenarios.benchmarks.report import table

#: Smaller times count as this in a growth, because they are mostly noise.
FLOOR_MS = 2.0
#: The idle work that is subtracted from a call's CPU time is uncertain by about this share of its duration.
CPU_NOISE_SHARE = 0.05


@dataclass
class Pair:
    few: Row
    many: Row

    def walls(self) -> list[float]:
        return [statistics.median(row.wall_ms) for row in (self.few, self.many)]

    def cpus(self) -> list[float]:
        return [statistics.median(row.cpu_ms) for row in (self.few, self.many)]

    def wall_growth(self) -> float:
        few, many = self.walls()
        return max(many, FLOOR_MS) / max(few, FLOOR_MS)

    def cpu_growth(self) -> float:
        floor = max(FLOOR_MS, self.walls()[1] * CPU_NOISE_SHARE)
        few, many = self.cpus()
        return max(many, floor) / max(few, floor)

    def cells(self) -> list[str]:
        figures = [f"{ms:,.{int(ms < 10)}f}" for ms in (*self.walls(), *self.cpus())]
        return [label(self.few), *figures[:2], f"**{self.wall_growth():.1f}**", *figures[2:], f"**{self.cpu_growth():.1f}**"]


def label(row: Row) -> str:
    return f"`synod {row.name}`" if row.kind == "command" else f"{row.kind} `{row.name}`"


def describe(rounds: dict[int, list[Row]], top: int) -> str:
    (few, few_rows), (many, many_rows) = rounds.items()
    earlier = {(label(row), row.scope): row for row in few_rows if not row.failure}
    pairs = [Pair(earlier[label(row), row.scope], row) for row in many_rows if not row.failure and (label(row), row.scope) in earlier]

    kinds = Counter(pair.few.kind for pair in pairs)
    parts = ["Rows: " + ", ".join(f"{count} {kind}s" for kind, count in kinds.items()) + ".\n"]
    heads = [f"ms among {few}", f"among {many}", "growth", f"server CPU, ms among {few}", f"among {many}", "growth"]
    for scope in (ONE, CLUSTER):
        own = [pair for pair in pairs if pair.few.scope == scope]
        slowest = sorted(own, key=lambda pair: -pair.walls()[1])
        growing = sorted(own, key=lambda pair: -max(pair.wall_growth(), pair.cpu_growth()))
        for title, ranked in (("the slowest", slowest), ("the greatest growth", growing)):
            parts.append(table([f"{scope}: {title}", *heads], (pair.cells() for pair in ranked[:top])))

    failures = [[label(row), str(count), row.failure] for count, rows in rounds.items() for row in rows if row.failure]
    parts.append(table(["failed", "applications", "error"], failures) if failures else "No call has failed.\n")
    return "\n".join(parts)
