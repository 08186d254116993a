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

DAY_RATE, NIGHT_RATE = 1.0, 0.05
PARALLEL_LAUNCHES = 16
#: Coprime with 48, so that neighbours in a list, which are often alike, start far apart.
STRIDE = 19
#: A fault at night lasts this much longer, because few requests meet it.
NIGHT_EXTRA_SECONDS = 120
#: An application is stopped this long after its traffic, so that the stop does not fall into its incident.
COOL_DOWN_SECONDS = 60
MAX_EVENTS = 20_000

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("faults", nargs="*", help="numbers, `open` or `sealed`; by default all")
parser.add_argument("--calm", type=float, default=300, help="seconds before the first fault")
parser.add_argument("--spacing", type=float, default=20, help="seconds between two faults")
parser.add_argument("--window", type=float, default=180, help="seconds that a fault lasts by day")
parser.add_argument("--name", default="latest", help="the directory in target/trial for the record")
OPTIONS = parser.parse_args(sys.argv[3:])
# What Synod says about one application may tell of any other, so the whole record is sealed.
RECORD = ROOT / "target/trial" / OPTIONS.name / "sealed"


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
        self.directory = RECORD / str(fault.number)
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
        end = onset + OPTIONS.window + (NIGHT_EXTRA_SECONDS if self.fault.at_night else 0)
        if "error" not in self.record:
            sleep_until(onset)
            threading.Thread(target=self.plant, daemon=True).start()
            sleep_until(end)
            self.question()

        self.record |= {"onset": onset, "end": end, "samples": list(self.app.clients.samples)}
        (self.directory / "record.json").write_text(json.dumps(self.record))

        self.app.clients.ended.set()
        removal = threading.Timer(COOL_DOWN_SECONDS, self.app.end)
        removal.daemon = True
        removal.start()

    def question(self) -> None:
        """Saves what Synod says about the application, and its events."""
        name = self.app.name
        self.record["services"] = {service: ask("explain", "service", f"{name}-{service}") for service in self.app.service_names()}
        self.record["cluster"] = ask("explain", "--all")
        self.record["incidents"] = ask("incidents", "--application", name)
        identifiers = [incident["id"] for incident in score.json_lines(self.record["incidents"]["json"]) if "id" in incident]
        self.record["details"] = {identifier: ask("incidents", identifier) for identifier in identifiers}

        events = synod("events", "--application", name, "--kind=all", f"--tail={MAX_EVENTS}", "--output=json", check=False)
        (self.directory / "events.jsonl").write_text(events)


def trial() -> None:
    began, used = time.time(), cpu_seconds()
    assert not RECORD.exists(), f"{RECORD} exists: remove it, or pass --name"
    RECORD.mkdir(parents=True)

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
    (RECORD / "run.json").write_text(json.dumps(whole))
    run("sh", "-c", 'cp ./*.log "$0"', RECORD)
    score.report(RECORD.parent)


if os.getpid() != 2:
    sealed.install()
main(trial)
