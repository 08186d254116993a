"""The writes that an application has acknowledged, and the losses that its operator has accepted."""

import threading
from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True)
class Store:
    """Where an application keeps one kind of data."""

    services: tuple[str, ...]
    #: How long the program may leave an acknowledged write unsynced.
    unsynced_seconds: float = 0


@dataclass(eq=False)
class Entry:
    key: str
    store: Store
    sent: float
    acknowledged: float
    may_be_lost: bool = False


class Ledger:
    def __init__(self) -> None:
        self.entries: list[Entry] = []
        #: Held during a write, and during an audit.
        self.lock = threading.Lock()

    def accept_loss(self, service: str, since: float) -> None:
        """Lets the next audit miss what a service has acknowledged between then and now."""
        for entry in self.entries:
            entry.may_be_lost |= service in entry.store.services and entry.acknowledged >= since

    def accept_power_cut(self, service: str, at: float) -> None:
        for entry in self.entries:
            if service in entry.store.services and entry.store.unsynced_seconds:
                entry.may_be_lost |= entry.acknowledged >= at - entry.store.unsynced_seconds

    def audit(self, read: Callable[[], set[str]]) -> list[Entry]:
        """Forgets the entries that `read` does not find. Returns those whose loss nobody has accepted."""
        with self.lock:
            found = read()
            # A program that hands out an ID again has lost its first owner.
            kept = {entry.key: entry for entry in self.entries if entry.key in found}
            lost = [entry for entry in self.entries if kept.get(entry.key) is not entry and not entry.may_be_lost]
            self.entries = list(kept.values())
            for entry in self.entries:
                entry.may_be_lost = False
            return lost
