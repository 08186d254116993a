"""A scenario is a list of steps, written as `deploy blog; reboot blog/db`."""

import random
from typing import NamedTuple

from scenarios.year.applications import APPLICATIONS
from scenarios.year.events import EVENTS

APPLICATIONS_PER_SEED = 3
CONDITIONS = ("docker", "ipv6", "nat", "small", "ufw")


class Step(NamedTuple):
    event: str
    target: str

    def __str__(self) -> str:
        return f"{self.event} {self.target}".strip()


def deployed(steps: list[Step]) -> list[str]:
    return [step.target for step in steps if step.event == "deploy"]


def targets(event: str, earlier: list[Step]) -> list[str]:
    if event == "deploy":
        return [name for name in APPLICATIONS if name not in deployed(earlier)]
    return sorted({target for name in deployed(earlier) for target in EVENTS[event].targets(APPLICATIONS[name])})


def generate(seed: int, minutes: int) -> list[Step]:
    """Deals the events like cards, so that none comes twice before all have had their turn."""
    chance = random.Random(seed)
    steps = [Step("deploy", name) for name in chance.sample(sorted(APPLICATIONS), APPLICATIONS_PER_SEED)]
    deck = sorted(name for name, event in EVENTS.items() if event.is_random and targets(name, steps))
    while True:
        count = len(steps)
        for name in chance.sample(deck, len(deck)):
            if sum(EVENTS[step.event].seconds for step in steps) + EVENTS[name].seconds <= minutes * 60:
                steps.append(Step(name, chance.choice(targets(name, steps))))
        if len(steps) == count:
            return steps


def choose_conditions(seed: int) -> set[str]:
    chance = random.Random(f"conditions {seed}")
    network = chance.choice([set[str](), {"nat"}, {"ipv6"}])
    return network | {name for name in ("docker", "small", "ufw") if chance.random() < 0.5}


def parse_conditions(text: str) -> set[str]:
    names = set(text.replace(",", " ").split()) - {"none"}
    if not names <= set(CONDITIONS) or {"ipv6", "nat"} <= names:
        raise ValueError(f"the conditions are {', '.join(CONDITIONS)} and none, and ipv6 excludes nat")
    return names


def parse(text: str) -> list[Step]:
    steps: list[Step] = []
    for event, *rest in filter(None, map(str.split, text.split(";"))):
        step = Step(event, " ".join(rest))
        if event not in EVENTS:
            raise ValueError(f"there is no event `{event}`: the events are {', '.join(sorted(EVENTS))}")
        if step.target not in targets(event, steps):
            possible = unparse([Step(event, target) for target in targets(event, steps)])
            raise ValueError(f"`{step}` is not possible there: try {possible or 'a `deploy` before it'}")
        steps.append(step)
    if not steps:
        raise ValueError("the scenario has no steps")
    return steps


def unparse(steps: list[Step]) -> str:
    return "; ".join(map(str, steps))


def shorten(steps: list[Step], finding: str) -> list[Step]:
    """Keeps the last step, any upgrade, and the deployments of the applications that are involved."""
    *earlier, last = steps
    involved = [name for name in deployed(steps) if name in f"{last} {finding}"] or deployed(steps)
    return [step for step in earlier if step.event == "upgrade" or step.event == "deploy" and step.target in involved] + [last]
