"""interfaces SYNOD PEERS [OPTION...]: times every command, console page, MCP tool and Python call, at two numbers of applications.

It needs Chromium. The run fails if the product has something that has no row, and that `commands.UNTIMED` does not explain.
"""

import argparse
import sys
from dataclasses import asdict

from scenarios.benchmarks.interfaces import calls, commands, pages, terminal, tools
from scenarios.benchmarks.interfaces.ranking import describe
from scenarios.benchmarks.interfaces.site import FULL_EVERY, Site
from scenarios.benchmarks.interfaces.stopwatch import Row, Stopwatch
from scenarios.benchmarks.report import add_save_option, progress, save
from scenarios.harness.base import main

#: The reads come last, when the applications' events are sealed and a backup exists.
PARTS = {"changes": commands.time_changes, "calls": calls.time_calls, "reads": commands.time_reads, "tools": tools.time_tools, "pages": pages.time_pages}
PARSER = argparse.ArgumentParser(description=__doc__)
PARSER.add_argument("--applications", nargs=2, type=int, default=[10, 100], metavar=("FEW", "MANY"))
PARSER.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
PARSER.add_argument("--top", type=int, default=4, help="the rows of each table")
add_save_option(PARSER)
OPTIONS = PARSER.parse_args(sys.argv[3:])
if any(count % FULL_EVERY or count < 2 * FULL_EVERY for count in OPTIONS.applications) or OPTIONS.applications[0] >= OPTIONS.applications[1]:
    PARSER.error(f"--applications takes two rising multiples of {FULL_EVERY}, from {2 * FULL_EVERY} on")


def check_coverage(site: Site, rows: list[Row]) -> None:
    def names(kind: str) -> list[str]:
        return [row.name for row in rows if row.kind == kind]

    known = terminal.discover()
    exempt = {name: [command for command in known if f"{command} ".startswith(f"{name} ")] for group in commands.UNTIMED.values() for name in group}
    timed = {terminal.command_of(line, known) for line in names(terminal.KIND)}

    gaps = {
        "commands without a row": set(known).difference(timed, *exempt.values()),
        "pages without a row": set(pages.discover(site)).difference(map(pages.page_of, names(pages.KIND))),
        "MCP tools without a row": set(tools.discover()).difference(name.split()[0] for name in names(tools.KIND)),
        "Python calls without a row": set(calls.discover()).difference(names(calls.KIND)),
        "untimed commands that do not exist": {name for name, found in exempt.items() if not found},
    }
    assert not any(gaps.values()), {what: sorted(found) for what, found in gaps.items() if found}


def test() -> None:
    site = Site()
    rounds: dict[int, list[Row]] = {}
    idle: dict[int, float] = {}

    for count in OPTIONS.applications:
        progress(f"deploying up to {count} applications")
        site.grow_to(count)
        stopwatch = Stopwatch([process.pid for process in site.machine.processes])

        for part in (part for part in PARTS if part in OPTIONS.parts):
            if not stopwatch.idle or part == "reads":
                stopwatch.observe_idle()
            progress(part)
            PARTS[part](site, stopwatch)

            rounds[count] = list(stopwatch.rows.values())
            idle[count] = stopwatch.idle_share()
            save(OPTIONS.save, {size: {"idle_cores": idle[size], "rows": list(map(asdict, rows))} for size, rows in rounds.items()})

    print("The idle servers use", " and ".join(f"{share * 100:.1f} % of a core among {count}" for count, share in idle.items()), "applications.")
    print(describe(rounds, OPTIONS.top))
    print("| not timed, because they | commands |\n|---|---|")
    for reason, names in commands.UNTIMED.items():
        print(f"| {reason} |", ", ".join(f"`{name}`" for name in names), "|")

    if set(OPTIONS.parts) == set(PARTS):
        check_coverage(site, rounds[OPTIONS.applications[0]])


main(test)
