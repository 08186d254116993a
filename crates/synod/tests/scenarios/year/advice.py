"""Runs the commands that Synod prints. The operator knows no other repairs."""

import re
from datetime import datetime

from scenarios.harness.base import wait_for
from scenarios.year.world import World

#: Commands that only look.
READING = re.compile(r"synod (logs|errors|ps|explain|releases|alerts|status|job (status|logs|nodes)|volume list)\b")
#: Commands that repair a service, and lose no data.
REPAIRING = re.compile(r"synod (rollback|restart|start|volume adopt)\b")


def commands(text: str) -> list[str]:
    return list(dict.fromkeys(re.findall(r"`(synod [^`\n]+)`", text)))


def current(world: World) -> list[str]:
    """Returns the commands in the diagnosis, and in the chat's open messages."""
    remedies = [incident["remedy"] for incident in world.cluster.diagnosis()["incidents"]]
    return commands("\n".join(remedies + [message.text for message in world.chat.problems()]))


def wait_for_command(world: World, prefix: str) -> str:
    return wait_for(f"the advice `{prefix}`", lambda: next((one for one in current(world) if one.startswith(prefix)), None), 120)


def follow(world: World, command: str) -> None:
    result = world.cluster.type(command)
    if result.status != 0:
        world.report(f"advice: {result}")


def accepted_since(command: str) -> float | None:
    """Returns the time from which a command gives up data."""
    match = re.search(r"--accept-loss-since (\S+)", command)
    return datetime.fromisoformat(match[1]).timestamp() if match else None


def repair(world: World) -> bool:
    """Follows the first advice that repairs. Returns whether there was any."""
    command = next(filter(REPAIRING.match, current(world)), None)
    if command:
        follow(world, command)
    return command is not None
