"""events SYNOD PEERS [OPTION...]: measures the event store beside VictoriaLogs, and under the output of containers.

It needs Go, PostgreSQL and Python's `duckdb`. A wrong answer, or a lost or repeated line, fails the run.
"""

import argparse
import sys

from scenarios.benchmarks.events import comparison
from scenarios.benchmarks.events.output import Rows, Site
from scenarios.benchmarks.report import add_save_option, save, table
from scenarios.harness.base import main

PARTS = ["peer", "steady", "flood"]
PARSER = argparse.ArgumentParser(description=__doc__)
PARSER.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
PARSER.add_argument("--lines", nargs="+", type=int, default=[3_000_000, 30_000_000], help="the sizes of the corpus")
PARSER.add_argument("--seed", type=int, default=1)
PARSER.add_argument("--rounds", type=int, default=2, help="runs of each product at each size")
PARSER.add_argument("--skip-merges", action="store_true", help="do not wait up to six minutes for the merges")
PARSER.add_argument("--steady-seconds", type=float, default=300)
PARSER.add_argument("--steady-rate", type=int, default=50_000, help="lines a second")
PARSER.add_argument("--flood-seconds", type=float, default=90)
PARSER.add_argument("--flood-rate", type=int, default=150_000, help="lines a second")
add_save_option(PARSER)
OPTIONS = PARSER.parse_args(sys.argv[3:])


def test() -> None:
    results: comparison.Results = {}
    rows: Rows = {}

    # Each part is saved at once, so that a later failure does not waste it.
    if "peer" in OPTIONS.parts:
        results = comparison.compare(OPTIONS.lines, OPTIONS.seed, OPTIONS.rounds, not OPTIONS.skip_merges)
        save(OPTIONS.save, {"peer": results})
        print(comparison.describe(results))

    if OPTIONS.parts == ["peer"]:
        return

    site = Site()
    if "steady" in OPTIONS.parts:
        rows |= site.steady(OPTIONS.steady_seconds, OPTIONS.steady_rate)
        save(OPTIONS.save, {"peer": results, "containers": rows})
    if "flood" in OPTIONS.parts:
        rows |= site.flood(OPTIONS.flood_seconds, OPTIONS.flood_rate)
        save(OPTIONS.save, {"peer": results, "containers": rows})
    print(table(["the output of containers", "result"], rows.items()))


main(test)
