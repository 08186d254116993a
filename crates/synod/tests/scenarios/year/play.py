"""Plays a scenario on a new cluster, and reports what the checks have found."""

import os
import shutil
import signal
import time
import traceback
from collections.abc import Sequence
from pathlib import Path

from scenarios.harness.base import SCALE, run
from scenarios.harness.booted import phase
from scenarios.year.checks import CHECKS, outages_are_reported
from scenarios.year.cluster import Cluster
from scenarios.year.events import EVENTS
from scenarios.year.known import Fault, triage
from scenarios.year.overlap import Overlap
from scenarios.year.scenario import Step, shorten, unparse
from scenarios.year.world import World

STATE = "synod explain; synod ps --all; synod volume list; synod logs --tail 40"


def limit_time(steps: list[Step]) -> None:
    usual = sum(step.seconds() for step in steps)
    seconds = float(os.environ.get("TEST_TIME_LIMIT", max(1800, 2 * usual) * SCALE))

    def give_up(*_: object) -> None:
        raise RuntimeError(f"the run has exceeded its time limit of {seconds:.0f} s")

    signal.signal(signal.SIGALRM, give_up)
    signal.setitimer(signal.ITIMER_REAL, seconds)


def play_step(world: World, step: Step) -> bool:
    """Returns whether the cluster is fit for another step."""
    phase(str(step))
    event = EVENTS[step.event]
    world.begin_step(event.is_fault)
    try:
        if step.meanwhile:
            overlap = Overlap(world, step.meanwhile.event, step.meanwhile.target, step.is_colleague)
            world.meanwhile = overlap.during_fault
            event.play(world, step.target)
            overlap.after_fault()
        else:
            event.play(world, step.target)
        for check in CHECKS:
            check(world)
    except Exception as error:
        traceback.print_exc()
        world.report(f"stuck: {error}")
        outages_are_reported(world)
        return False
    return True


def play(steps: list[Step], cluster: Cluster, known: Sequence[Fault], logs: Path, command: str) -> bool:
    """Returns whether the run has passed. `command` is what replays a scenario with the same binaries."""
    world, started = World(cluster), time.monotonic()
    report, has_passed = [], True
    limit_time(steps)
    try:
        world.cluster.set_up()
        world.chat.receive()
        world.watcher.start()
        for count, step in enumerate(steps, 1):
            is_fit = play_step(world, step)
            shown, failures = triage(str(step), world.findings, known if is_fit else ())
            report.append(f"{'FAILED' if failures else 'ok':6} {time.time() - world.began:4.0f} s  {step}")
            report += [f"    known: {name}" for name in shown] + [f"    {failure}" for failure in failures]
            if failures:
                has_passed = False
                scenarios = map(unparse, (shorten(steps[:count], " ".join(failures)), steps[:count]))
                report += [f"    {command} --replay '{scenario}'" for scenario in dict.fromkeys(scenarios)]
                state = run(*world.cluster.laptop.command(f"timeout 60 sh -c '{STATE}'"), check=False, errors="replace")
                (logs / f"step-{count}.log").write_text(state)
            if not is_fit:
                break
    finally:
        signal.alarm(0)
        world.stop.set()
        world.cluster.close(logs)
        for log in filter(Path.exists, (Path("commands.log"), Path("chat.log"))):
            shutil.copy(log, logs)
        for visitor in world.visitors:
            one = visitor.application
            report.append(f"{one.name}: {one.visits} visits, {visitor.failures} failed, {len(one.ledger.entries)} writes kept")
        print("", *report, f"{(time.monotonic() - started) / 60:.1f} minutes; the logs are in {logs}", sep="\n")
    return has_passed
