"""A fault and its answer key.

A fault's script is a generator with three parts. The first declares the application, the second prepares it once it
runs, and the third plants the fault. The judge waits at each `yield`.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

Script = Callable[[Any], Iterator[None]]

# Patterns for places. The judge removes the application's name from a verdict before it matches them.
WEB, API, WORKER = r"\bweb\b", r"\bapi\b", r"\bworker\b"
DB = r"\bdb\b|postgres|database"
CACHE = r"\bcache\b|redis"

# Patterns for mechanisms.
CPU = r"\bcpus?\b|throttl|\bcores?\b|processor"
GC = r"garbage|\bgc\b|\bheap\b|allocat|collector"
MEMORY = r"memory|\boom"
LOCK = r"\block(s|ed|ing)?\b|\bblock(s|ed|ing) (by|on|\d)|idle in transaction"
TRAFFIC = r"traffic|more requests|times (as many|the|its usual) (requests|calls|load)|(requests|calls|rate|load) (\w+ ){0,3}(rose|risen|grew|grown|increased|doubled)|surge|spike|overload"


@dataclass(frozen=True)
class Fault:
    number: int
    application: str
    source: str
    #: The requests of ordinary visitors.
    pages: list[str]
    #: The answer key: both patterns must match, without regard to case.
    place: str
    mechanism: str
    script: Script
    #: Whether a program logs an error or a warning because of the fault.
    logs: bool
    at_night: bool
    is_elsewhere: bool

    @property
    def is_sealed(self) -> bool:
        return self.number % 2 == 0


FAULTS: dict[int, Fault] = {}


def fault(
    number: int, application: str, source: str, *pages: str, place: str, mechanism: str, logs: bool, at_night: bool = False, is_elsewhere: bool = False
) -> Callable[[Script], Script]:
    def register(script: Script) -> Script:
        FAULTS[number] = Fault(number, application, source, list(pages), place, mechanism, script, logs, at_night, is_elsewhere)
        return script

    return register
