"""A user who keeps visiting an application, through each machine in turn."""

import threading
import time

from scenarios.harness.booted import phase
from scenarios.year.applications import Application
from scenarios.year.ledger import Entry

PAUSE_SECONDS = 2
#: This many good visits in a row, one for each machine, end an outage.
ROUND = 3


class Visitor:
    def __init__(self, application: Application, stop: threading.Event) -> None:
        self.application, self.stop = application, stop
        #: When each good visit since the last failure began.
        self.successes: list[float] = []
        #: When each failure of the current outage was seen.
        self.outage: list[float] = []
        self.failures, self.last_failure, self.error = 0, 0.0, ""
        threading.Thread(target=self.run, daemon=True).start()

    def run(self) -> None:
        while not self.stop.wait(PAUSE_SECONDS):
            began = time.time()
            try:
                self.visit()
            except Exception as error:
                self.fail(error)
                continue
            self.successes.append(began)
            if self.outage and len(self.successes) >= ROUND:
                phase(f"  {self.application.name} works again after {self.successes[0] - self.outage[0]:.0f} s")
                self.outage = []

    def visit(self) -> None:
        application = self.application
        application.visits += 1
        assert application.title in application.fetch(application.first_page), "the first page is wrong"
        with application.ledger.lock:
            sent = time.time()
            key, store = application.write(application.visits)
            application.ledger.entries.append(Entry(key, store, sent, time.time()))

    def fail(self, error: Exception) -> None:
        self.successes, self.last_failure, self.error = [], time.time(), str(error)
        self.failures += 1
        if not self.outage:
            phase(f"  {self.application.name} fails: {self.error}")
        self.outage.append(self.last_failure)

    def works_since(self, moment: float) -> bool:
        return sum(began >= moment for began in self.successes) >= ROUND
