"""Commands that the operator types while a fault lasts.

Such a command finishes, or says what is in its way. Once the fault is over, it goes on or can be repeated.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass

from scenarios.harness.base import wait_for
from scenarios.year import advice
from scenarios.year.checks import visitors_are_served
from scenarios.year.cluster import Command, Result
from scenarios.year.events import EVENTS, backups, releases
from scenarios.year.world import World, eventually

#: How long the fault lasts for a command that does not end.
PATIENCE_SECONDS = 120
SKIP_POINT = "--no-restore-point"


@dataclass(frozen=True)
class Work:
    command: str
    project: str
    #: Records what exit code 0 has promised.
    on_success: Callable[[], None]
    #: The jobs whose volumes it needs, or `None` for all.
    needs: set[str] | None


def released_jobs(world: World, name: str) -> set[str]:
    application = world.applications[name]
    return {f"{name}-{service}" for service in application.released}


def release(world: World, name: str) -> Work:
    application = world.applications[name]
    number = next(application.releases)

    def expect() -> None:
        application.expected = [{part: number for part in (application.migration, *application.released) if part}]

    return Work(f"RELEASE={number} synod deploy", name, expect, released_jobs(world, name))


def rollback(world: World, name: str) -> Work:
    application = world.applications[name]
    before = releases.code_of(application)
    releases.release(world, name)

    def expect() -> None:
        application.expected = [before]

    return Work("synod rollback", name, expect, released_jobs(world, name))


def backup(world: World, _: str) -> Work:
    # The new backup may lack the volumes of the faulty machine.
    world.backup = None
    before = world.cluster.query("backup list")

    def expect() -> None:
        wait_for("the new backup in the list", lambda: world.cluster.query("backup list") != before, 60)

    return Work("synod backup create", ".", expect, None)


def restore(world: World, name: str) -> Work:
    application = world.applications[name]
    service = application.store.services[0]
    began = backups.last_backup(world)[0]
    command = f"synod volume restore {application.volume} --replace"
    return Work(command, ".", lambda: application.ledger.accept_loss(service, began), {f"{name}-{service}"})


#: Each prepares its command before the fault, and has an event of the same name.
WORKS = {work.__name__: work for work in (release, rollback, backup, restore)}


class Overlap:
    def __init__(self, world: World, event: str, target: str, is_colleague: bool) -> None:
        self.world = world
        self.event = event
        self.target = target
        self.work = WORKS[event](world, target)
        self.login = world.cluster.log_in_colleague() if is_colleague else ""
        self.volumes = world.cluster.query("volume list")
        self.result: Result | None = None

    def has_excuse(self, machine: str) -> bool:
        """Returns whether the command needs the faulty machine, or an application that fails without it."""
        stranded = {volume["service"] for volume in self.volumes if volume["node"] == machine and volume["state"] != "orphan"}
        if self.work.needs is None:
            return bool(stranded)
        is_failing = any(visitor.outage for visitor in self.world.visitors if visitor.application.name == self.target)
        return is_failing or bool(stranded & self.work.needs)

    def collect(self) -> Result:
        if not self.result:
            self.result = self.command.wait()
            if self.result.status == 0:
                self.work.on_success()
        return self.result

    def during_fault(self, machine: str, options: str = "") -> None:
        self.command = Command(self.world.cluster.laptop, self.login + self.work.command + options, self.work.project)
        has_ended = eventually(lambda: self.command.process.poll() is not None, PATIENCE_SECONDS)
        if has_ended and self.collect().status == 0:
            return

        output = self.collect().output if has_ended else self.command.printed()
        if self.event == "release" and SKIP_POINT in output and not options:
            self.command.kill()
            self.collect()
            self.result = None
            self.during_fault(machine, f" {SKIP_POINT}")
            return

        outcome = f"`{self.work.command}` {'fails' if has_ended else 'waits'}"
        if not self.has_excuse(machine):
            self.world.report(f"overlap: {outcome}, although it does not need {machine}: {output[-1500:]}")
        elif not (advice.commands(output) or re.search(rf'(node|machine|on) "?{machine}\b', output)):
            self.world.report(f"overlap: {outcome}, and names neither {machine} nor a way out: {output[-1500:]}")

    def after_fault(self) -> None:
        if self.collect().status != 0:
            visitors_are_served(self.world)
            EVENTS[self.event].play(self.world, self.target)
