"""What a user would believe. Every check runs after every event, and knows nothing about it."""

from collections.abc import Callable

from scenarios.harness.base import SCALE, wait_for
from scenarios.year import advice
from scenarios.year.applications import Application, Versions
from scenarios.year.chat import NOTICE
from scenarios.year.world import World, eventually


def visitors_are_served(world: World) -> None:
    """Once a fault is over, all applications work again, by themselves or with Synod's advice."""
    if not (world.recovers(240) or advice.repair(world) and world.recovers(120)):
        errors = {visitor.application.name: visitor.error for visitor in world.visitors if visitor.outage}
        raise AssertionError(f"visitors keep failing, and no advice helps: {errors}")


def nothing_is_lost(world: World) -> None:
    for name, application in world.applications.items():
        [lost] = wait_for(f"the data of {name}", lambda: [application.ledger.audit(application.read)], 60)
        if lost:
            world.report(f"ledger: {name} has lost {len(lost)} acknowledged writes, from {lost[0].key} to {lost[-1].key}")


def instances_are_healthy(world: World) -> None:
    """Visitors do not notice a replica or a worker that stays broken, until the next fault."""

    def broken() -> list[str]:
        instances = wait_for("the list of instances", lambda: world.cluster.query("ps"), 60)
        states = ("pending", "starting", "restarting", "unhealthy")
        return [f"{instance['name']} is {instance['state']} ({instance['status']})" for instance in instances if instance["state"] in states]

    if not (eventually(lambda: not broken(), 180) or advice.repair(world) and eventually(lambda: not broken(), 120)):
        world.report(f"health: the fault is over, but {', '.join(broken())}")


def observe(application: Application) -> Versions:
    return wait_for(f"the containers of {application.name}", application.versions, 120)


def is_expected(application: Application, seen: Versions) -> bool:
    return any(state.items() <= seen.items() for state in application.expected)


def describe(application: Application, seen: Versions) -> str:
    """Compares with the last expected state, without the numbers, which depend on earlier events."""
    wanted = application.expected[-1]
    words = {part: "right" if seen[part] == one else "older" if seen[part] < one else "newer" for part, one in wanted.items()}
    return f"{application.name} has " + ", ".join(f"{word} {part}" for part, word in words.items())


def releases_are_as_told(world: World) -> None:
    """An application runs what the exit codes have implied, unless Synod says that something is wrong."""
    for application in world.applications.values():
        # The cluster may still be finishing a command that was killed.
        if not eventually(lambda: is_expected(application, observe(application)), 45):
            # An incident that soon ends by itself was about something else.
            if eventually(world.is_all_well, 120):
                world.report(f"release: {describe(application, observe(application))}, and all is well")
            elif not (advice.repair(world) and is_expected(application, observe(application))):
                world.report(f"release: {describe(application, observe(application))}, and no advice helps")
        seen = observe(application)
        application.expected = [{service: seen[service] for service in application.released}]


def chat_falls_quiet(world: World) -> None:
    """While all works, the chat's problems end or only await proof of their recovery, and it gets no new ones."""

    def noise() -> set[str]:
        subjects = set(world.chat.open)
        return subjects - world.awaiting_recovery() if subjects else subjects

    if not eventually(lambda: not noise(), 240):
        for subject in noise():
            if message := world.chat.open.pop(subject, None):
                world.report(f"noise: all works, but this stays open ({message.cause}): {message.title}")
    last_failure = max((visitor.last_failure for visitor in world.visitors), default=0)
    for message in world.chat.history:
        if not world.is_fault and message.cause != NOTICE and message.received > max(world.began, last_failure + 90 * SCALE):
            world.report(f"noise: all works, but the chat says ({message.cause}): {message.title}")


def outages_are_reported(world: World) -> None:
    assert world.watcher.is_alive(), "the watcher has failed"
    for sample in world.samples:
        if sample.is_within_outage() and sample.is_all_well:
            world.report(f"explain: all is well, while {sample.application} fails")
        if sample.is_within_outage() and not sample.has_message:
            world.report(f"chat: no open message, while {sample.application} fails")


def printed_commands_work(world: World) -> None:
    """Types those commands of the new messages that change nothing."""
    text = "\n".join(message.text for message in world.chat.history if message.received > world.began)
    for command in filter(advice.READING.match, advice.commands(text)):
        advice.follow(world, command)


CHECKS: tuple[Callable[[World], None], ...] = (
    visitors_are_served,
    nothing_is_lost,
    releases_are_as_told,
    instances_are_healthy,
    chat_falls_quiet,
    outages_are_reported,
    printed_commands_work,
)
