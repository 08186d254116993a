"""The state of a run, which events change and checks read."""

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

from scenarios.harness.base import SCALE
from scenarios.harness.booted import Booted, phase
from scenarios.year.applications import Application
from scenarios.year.chat import HOST_LOAD, Chat
from scenarios.year.cluster import Cluster
from scenarios.year.visitor import Visitor

#: How long visitors may fail before Synod must say so.
NOTICE_SECONDS = 60 * SCALE


@dataclass(frozen=True)
class Sample:
    """What Synod said about an application whose visitors had been failing for too long."""

    application: str
    taken: float
    outage: list[float]
    is_all_well: bool
    has_message: bool

    def is_within_outage(self) -> bool:
        return self.outage[-1] > self.taken


def eventually(condition: Callable[[], object], seconds: float) -> bool:
    deadline = time.monotonic() + seconds * SCALE
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(1)
    return True


class World:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.chat = Chat()
        self.applications: dict[str, Application] = {}
        self.visitors: list[Visitor] = []
        self.stop = threading.Event()
        self.watcher = threading.Thread(target=self.watch, daemon=True)
        #: When the last backup began and ended.
        self.backup: tuple[float, float] | None = None
        self.begin_step(is_fault=False)

    def begin_step(self, is_fault: bool) -> None:
        self.began, self.is_fault = time.time(), is_fault
        self.findings: list[str] = []
        self.samples: list[Sample] = []
        #: The operator's work during this step's fault. It gets the name of the faulty machine.
        self.meanwhile: Callable[[str], None] | None = None

    def report(self, finding: str) -> None:
        """Records something that a user would not have expected."""
        if finding not in self.findings:
            phase(f"  FOUND {finding}")
            self.findings.append(finding)

    def services_on(self, machine: Booted) -> list[tuple[Application, str]]:
        instances = (one for one in self.cluster.query("ps") if one["node"] == machine.host_name)
        return [(self.applications[one["application"]], one["service"]) for one in instances]

    def is_all_well(self) -> bool:
        try:
            diagnosis = self.cluster.diagnosis()
        except AssertionError:
            return False
        causes = {incident["cause"] for incident in diagnosis["incidents"]}
        # An earlier incident that awaits its recovery reports no present fault.
        is_calm = any(words in diagnosis["summary"] for words in ("All is well", "has not been seen to recover"))
        return causes <= HOST_LOAD if causes else is_calm

    def awaiting_recovery(self) -> set[str]:
        """Returns the harms of the incidents that have no symptom, and say that no recovery was observed."""
        try:
            incidents = [one for one in self.cluster.query("incidents") if one["state"] == "unknown"]
        except AssertionError:
            return set()
        return {harm for one in incidents if "recovery not observed" in one.get("state_note", "") for harm in one["harms"]}

    def watch(self) -> None:
        """Reads the chat, and samples the diagnosis during long outages."""
        while not self.stop.wait(2):
            outages = {visitor.application.name: visitor.outage for visitor in self.visitors}
            overdue = {name: outage for name, outage in outages.items() if outage and time.time() - outage[0] > NOTICE_SECONDS}
            is_all_well = bool(overdue) and self.is_all_well()
            self.chat.receive()
            for name, outage in overdue.items():
                has_message = any(message.concerns(name) for message in self.chat.problems())
                self.samples.append(Sample(name, time.time(), outage, is_all_well, has_message))

    def endure(self, faulty: Booted | None = None) -> None:
        """Lets a fault last until each outage that it causes has ended, or should have been reported."""

        def is_judged(visitor: Visitor) -> bool:
            return not visitor.outage or any(one.outage is visitor.outage and one.is_within_outage() for one in self.samples)

        time.sleep(30 * SCALE)
        if faulty and self.meanwhile:
            self.meanwhile(faulty.host_name)
        eventually(lambda: all(map(is_judged, self.visitors)), 120)

    def recovers(self, seconds: float) -> bool:
        now = time.time()
        return eventually(lambda: all(visitor.works_since(now) for visitor in self.visitors), seconds)
