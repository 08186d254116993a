"""Plants faults, and records what the visitors get and what Synod says: `run.py SYNOD PEERS [NUMBER...] [OPTION...]`."""

## by hand: it takes half an hour, and needs a quiet machine

import argparse
import json
import os
import sys
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from scenarios.harness.base import ROOT, STOP_AT_EXIT, SYNOD, main, run, start, start_cluster, synod, wait_for
from scenarios.trial import clients, outside, score
from scenarios.trial.apps import BALANCER_PORT, NODE, App, Elsewhere, Project
from scenarios.trial.faults import FAULTS, Fault
from scenarios.trial.images import Images
from scenarios.trial.sealed import faults as sealed

DAY_RATE, NIGHT_RATE = 1.5, 0.05
PARALLEL_LAUNCHES = 6
#: Coprime with 48, so that neighbours in a list, which are often alike, start far apart.
STRIDE = 11
MAX_EVENTS = 20_000

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("faults", nargs="*", help="numbers, `open` or `sealed`; by default all")
parser.add_argument("--calm", type=float, default=300, help="seconds before the first fault")
parser.add_argument("--spacing", type=float, default=15, help="seconds between two faults")
parser.add_argument("--window", type=float, default=300, help="seconds that each fault lasts")
parser.add_argument("--name", default="latest", help="the directory in target/trial for the record")
OPTIONS = parser.parse_args(sys.argv[3:])
RECORD = ROOT / "target/trial" / OPTIONS.name


def is_chosen(fault: Fault) -> bool:
    return not OPTIONS.faults or bool({str(fault.number), "sealed" if fault.is_sealed else "open"} & set(OPTIONS.faults))


def sleep_until(moment: float) -> None:
    time.sleep(max(moment - time.time(), 0))


def ask(*args: str) -> dict[str, str]:
    return {output: synod(*args, "--output", output, "--timeout=30", check=False) for output in ("text", "json")}


def cpu_seconds() -> float:
    user, nice, system, _idle, _waiting, *interrupts = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + sum(interrupts)) / os.sysconf("SC_CLK_TCK")


class Case:
    """One fault in its own application."""

    def __init__(self, fault: Fault, images: Images) -> None:
        self.fault = fault
        self.app: App = (Elsewhere if fault.is_elsewhere else Project)(fault.application, images)
        self.steps = fault.script(self.app)
        self.directory = RECORD / ("sealed" if fault.is_sealed else "open") / str(fault.number)
        self.directory.mkdir(parents=True)
        self.record: dict[str, Any] = {"number": fault.number}

    def launch(self) -> None:
        try:
            next(self.steps)
            self.app.launch()
            next(self.steps)
            wait_for("the application", lambda: self.app.clients.status(self.fault.pages[0]) == 200, 120)
            self.app.clients.measure(self.fault.pages, NIGHT_RATE if self.fault.at_night else DAY_RATE)
        except Exception:
            self.record["error"] = traceback.format_exc()

    def plant(self) -> None:
        try:
            next(self.steps, None)
        except Exception:
            self.record["error"] = traceback.format_exc()

    def play(self, onset: float) -> None:
        if "error" not in self.record:
            sleep_until(onset)
            threading.Thread(target=self.plant, daemon=True).start()
            sleep_until(onset + OPTIONS.window)
            self.question()

        self.record |= {"onset": onset, "end": onset + OPTIONS.window, "samples": list(self.app.clients.samples)}
        (self.directory / "record.json").write_text(json.dumps(self.record))
        self.app.end()

    def question(self) -> None:
        """Saves what Synod says about the application, and its events."""
        name = self.app.name
        self.record["service"] = ask("explain", "service", f"{name}-web")
        self.record["incidents"] = ask("incidents", "--application", name)
        identifiers = [incident["id"] for incident in score.json_lines(self.record["incidents"]["json"]) if "id" in incident]
        self.record["details"] = {identifier: ask("incidents", identifier) for identifier in identifiers}
        # The whole cluster's verdicts tell of sealed faults too.
        (RECORD / "sealed" / f"explain-{self.fault.number}.json").write_text(json.dumps(ask("explain", "--all")))

        events = synod("events", "--application", name, "--kind=all", f"--tail={MAX_EVENTS}", "--output=json", check=False)
        (self.directory / "events.jsonl").write_text(events)


def trial() -> None:
    began, used = time.time(), cpu_seconds()
    assert not RECORD.exists(), f"{RECORD} exists: remove it, or pass --name"
    (RECORD / "sealed").mkdir(parents=True)

    outside.use_own_resolver()
    [machine] = start_cluster(1, "--jobs", "--job-offer=cores=32,memory=20GiB", is_apart=True)
    STOP_AT_EXIT.append(start("proxy", *machine.enter, SYNOD, "proxy", f"--public-listen={NODE}:{BALANCER_PORT}"))
    outside.start()
    clients.start()
    synod("notify", "add", "chat", outside.CHAT, "--format=slack")

    images = Images(f"{NODE}:9000")
    chosen = sorted(filter(is_chosen, FAULTS.values()), key=lambda fault: fault.number * STRIDE % len(FAULTS))
    cases = [Case(fault, images) for fault in chosen]
    with ThreadPoolExecutor(PARALLEL_LAUNCHES) as pool:
        list(pool.map(Case.launch, cases))
    calm = time.time()
    print(f"{sum('error' not in case.record for case in cases)} of {len(cases)} applications run after {calm - began:.0f} s")

    with ThreadPoolExecutor(len(cases)) as pool:
        list(pool.map(Case.play, cases, [calm + OPTIONS.calm + OPTIONS.spacing * index for index in range(len(cases))]))

    seconds = time.time() - began
    whole = {"version": synod("--version").strip(), "calm": calm, "seconds": seconds, "cores": (cpu_seconds() - used) / seconds, "chat": outside.messages}
    (RECORD / "sealed/run.json").write_text(json.dumps(whole))
    run("sh", "-c", 'cp ./*.log "$0"', RECORD / "sealed")
    score.report(RECORD)


if os.getpid() != 2:
    sealed.install()
main(trial)
