"""A scenario is a list of steps, written as `deploy blog; reboot blog/db; partition leader + release blog`."""

import random
from dataclasses import dataclass, replace

from scenarios.year.applications import APPLICATIONS
from scenarios.year.events import EVENTS
from scenarios.year.overlap import WORKS

APPLICATIONS_PER_SEED = 3
CONDITIONS = ("docker", "ipv6", "nat", "small", "ufw")
#: The faults of one machine that last long enough for the operator to work during them.
LASTING = ("full-disk", "partition", "power-cut")
MIGRATIONS = ("undone-migration", "interrupted-migration")
COLLEAGUE = " by colleague"


@dataclass(frozen=True)
class Step:
    event: str
    target: str
    #: The operator's work while the event's fault lasts.
    meanwhile: "Step | None" = None
    #: Whether that work comes from a second laptop.
    is_colleague: bool = False

    def __str__(self) -> str:
        text = f"{self.event} {self.target}".strip()
        if self.meanwhile:
            text += f" + {self.meanwhile}{COLLEAGUE if self.is_colleague else ''}"
        return text

    def seconds(self) -> int:
        return EVENTS[self.event].seconds + (self.meanwhile.seconds() if self.meanwhile else 0)


def deployed(steps: list[Step]) -> list[str]:
    return [step.target for step in steps if step.event == "deploy"]


def targets(event: str, earlier: list[Step]) -> list[str]:
    if event == "deploy":
        return [name for name in APPLICATIONS if name not in deployed(earlier)]
    return sorted({target for name in deployed(earlier) for target in EVENTS[event].targets(APPLICATIONS[name])})


def draw(chance: random.Random, event: str, earlier: list[Step]) -> Step:
    step = Step(event, chance.choice(targets(event, earlier)))
    if event not in LASTING:
        return step

    work = chance.choice([name for name in WORKS if targets(name, earlier)])
    return replace(step, meanwhile=draw(chance, work, earlier), is_colleague=chance.random() < 1 / 3)


def end_with_migration(chance: random.Random, steps: list[Step], minutes: int) -> list[Step]:
    """Replaces the last steps, unless that would leave no events that overlap."""
    ending = [Step("deploy", "hub"), Step(chance.choice(MIGRATIONS), "hub")]
    kept = list(steps)
    while kept and sum(map(Step.seconds, kept + ending)) > minutes * 60:
        kept.pop()
    return kept + ending if any(step.meanwhile for step in kept) else steps


def generate(seed: int, minutes: int) -> list[Step]:
    """Deals the events like cards, so that none comes twice before all have had their turn."""
    chance = random.Random(seed)
    names = sorted(name for name, kind in APPLICATIONS.items() if kind.is_random)
    steps = [Step("deploy", name) for name in chance.sample(names, APPLICATIONS_PER_SEED)]
    deck = sorted(name for name, event in EVENTS.items() if event.is_random and targets(name, steps))
    while True:
        count = len(steps)
        cards = chance.sample(deck, len(deck))

        # Few cards fit into a run, and each run should have events that overlap.
        lasting = next(name for name in cards if name in LASTING)
        cards.remove(lasting)
        cards.insert(chance.randrange(2), lasting)

        for name in cards:
            step = draw(chance, name, steps)
            if sum(map(Step.seconds, steps)) + step.seconds() <= minutes * 60:
                steps.append(step)
        if len(steps) == count:
            return end_with_migration(chance, steps, minutes) if seed % 5 == 0 else steps


def choose_conditions(seed: int) -> set[str]:
    chance = random.Random(f"conditions {seed}")
    network = chance.choice([set[str](), {"nat"}, {"ipv6"}])
    return network | {name for name in ("docker", "small", "ufw") if chance.random() < 0.5}


def parse_conditions(text: str) -> set[str]:
    names = set(text.replace(",", " ").split()) - {"none"}
    if not names <= set(CONDITIONS) or {"ipv6", "nat"} <= names:
        raise ValueError(f"the conditions are {', '.join(CONDITIONS)} and none, and ipv6 excludes nat")
    return names


def parse_event(text: str, earlier: list[Step]) -> Step:
    event, _, target = text.strip().partition(" ")
    step = Step(event, target)
    if event not in EVENTS:
        raise ValueError(f"there is no event `{event}`: the events are {', '.join(sorted(EVENTS))}")
    if target not in targets(event, earlier):
        possible = unparse([Step(event, other) for other in targets(event, earlier)])
        raise ValueError(f"`{step}` is not possible there: try {possible or 'a `deploy` before it'}")
    return step


def parse_step(text: str, earlier: list[Step]) -> Step:
    fault, plus, work = text.partition("+")
    step = parse_event(fault, earlier)
    if not plus:
        return step

    meanwhile = parse_event(work.removesuffix(COLLEAGUE), earlier)
    if step.event not in LASTING or meanwhile.event not in WORKS:
        raise ValueError(f"`+` joins one of {', '.join(LASTING)} with one of {', '.join(WORKS)}")
    return replace(step, meanwhile=meanwhile, is_colleague=work.endswith(COLLEAGUE))


def parse(text: str) -> list[Step]:
    steps: list[Step] = []
    for words in filter(None, map(str.split, text.split(";"))):
        steps.append(parse_step(" ".join(words), steps))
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
