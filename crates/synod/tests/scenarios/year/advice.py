"""Runs the commands that Synod prints. The operator knows only one other repair, from the manual."""

import re
from datetime import datetime

from scenarios.harness.base import wait_for
from scenarios.year.world import World

#: Commands that only look.
READING = re.compile(r"synod (logs|errors|ps|explain|releases|alerts|status|job (status|logs|nodes)|volume list)\b")
#: Commands that repair a service, and lose no data.
REPAIRING = re.compile(r"synod (rollback(?!.* --with-data)|restart|start|volume adopt)\b")


def commands(text: str) -> list[str]:
    return list(dict.fromkeys(re.findall(r"`(synod [^`\n]+)`", text)))


def current(world: World) -> list[str]:
    """Returns the commands in the diagnosis, and in the chat's open messages."""
    remedies = [incident["remedy"] for incident in world.cluster.diagnosis()["incidents"]]
    return commands("\n".join(remedies + [message.text for message in world.chat.problems()]))


def wait_for_command(world: World, prefix: str) -> str:
    """Skips the commands for a part of a machine's volumes."""
    return wait_for(f"the advice `{prefix}`", lambda: next((command for command in current(world) if command.startswith(prefix) and " --only " not in command), None), 120)


def follow(world: World, command: str) -> None:
    result = world.cluster.type(command)
    if result.status != 0:
        world.report(f"advice: {result}")


def accepted_since(command: str) -> float | None:
    """Returns the time from which a command gives up data."""
    match = re.search(r"--accept-loss-since (\S+)", command)
    return datetime.fromisoformat(match[1]).timestamp() if match else None


def repair_redis(world: World) -> bool:
    """Follows docs/guides/troubleshooting.md if a log that Synod points to asks for it. Returns whether one did."""
    for command in current(world):
        logs = re.fullmatch(r"synod logs (\S+)", command)
        if logs and "Bad file format reading the append only file" in world.cluster.type(f"{command} --tail 1").output:
            follow(world, f"synod run {logs[1]} cp -a appendonlydir appendonlydir.damaged")
            follow(world, f"echo y | synod run {logs[1]} redis-check-aof --fix appendonlydir/appendonly.aof.manifest")
            follow(world, f"synod restart {logs[1]}")
            return True
    return False


def repair(world: World) -> bool:
    """Follows the first advice that repairs. Returns whether there was any."""
    if repair_redis(world):
        return True
    command = next(filter(REPAIRING.match, current(world)), None)
    if command:
        follow(world, command)
    return command is not None
