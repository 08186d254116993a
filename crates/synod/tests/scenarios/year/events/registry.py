"""The list of events. A step of a scenario is an event's name and one of its targets."""

from collections.abc import Callable
from dataclasses import dataclass

from scenarios.year.applications import Application
from scenarios.year.world import World

Play = Callable[[World, str], None]
#: Returns the targets that a deployed application offers to an event.
Targets = Callable[[type[Application]], list[str]]


@dataclass(frozen=True)
class Event:
    play: Play
    targets: Targets
    #: Its usual duration with the checks, by which a seed fills its time.
    seconds: int
    #: Whether it gives Synod a reason to write to the chat.
    is_fault: bool
    #: Whether a seed may choose it.
    is_random: bool


EVENTS: dict[str, Event] = {}


def event(targets: Targets, seconds: int, is_fault: bool = True, is_random: bool = True) -> Callable[[Play], Play]:
    def register(play: Play) -> Play:
        EVENTS[play.__name__.replace("_", "-")] = Event(play, targets, seconds, is_fault, is_random)
        return play

    return register


def no_target(_: type[Application]) -> list[str]:
    return [""]


def an_application(kind: type[Application]) -> list[str]:
    return [kind.name]


def a_machine(kind: type[Application]) -> list[str]:
    return ["leader", *(f"{kind.name}/{service}" for service in (*kind.store.services, kind.released[0]))]
