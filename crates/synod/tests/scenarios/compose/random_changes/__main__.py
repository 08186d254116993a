"""Plays random commands through every interface, on a lone service and on an application.

After each command, the plan equals what has happened, and the history has one entry for it. A command
that is killed has done everything or nothing. A seed decides the commands, but not what a kill hits.
"""

## needs: nft peers/deb/busybox-static peers/deb/runc
## test: random_changes_match_their_plans_and_their_history

import argparse
import time
from collections import Counter
from copy import deepcopy
from random import Random

from scenarios.compose.random_changes import checks
from scenarios.compose.random_changes.cluster import calm_state, read_state, set_up
from scenarios.compose.random_changes.commands import CHOICES, Choice, Chooser, Command
from scenarios.compose.random_changes.descriptions import SHOP, SOLO
from scenarios.compose.random_changes.interfaces import Post
from scenarios.compose.random_changes.model import Application
from scenarios.harness.base import SCALE, main

parser = argparse.ArgumentParser(prog="scenarios.compose.random_changes", description=__doc__)
parser.add_argument("synod")
parser.add_argument("peers")
parser.add_argument("--seed", type=int, default=1)
parser.add_argument("--steps", type=int, default=40)
ARGS = parser.parse_args()

#: The share of the commands that are killed.
KILLED = 0.3


class Player:
    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.applications = {SOLO: Application(SOLO, is_lone=True), SHOP: Application(SHOP, is_lone=False)}
        self.state = calm_state()
        self.history = checks.History()
        self.uses: Counter[Choice] = Counter()
        self.endings: Counter[tuple[str, str]] = Counter()
        self.log: list[str] = []

    def choose(self) -> tuple[Command, Application]:
        """Returns a command, and its application as it should be afterwards. Rarely used kinds come first."""
        for choice in sorted(CHOICES, key=lambda choice: self.uses[choice] + 1.5 * self.random.random()):
            application = deepcopy(self.applications[self.random.choice([SOLO, SHOP, SHOP])])
            if command := choice(Chooser(self.random, application, self.state)):
                self.uses[choice] += 1
                return command, application
        raise AssertionError("no command applies")

    def kill_time(self, command: Command, plan_seconds: float) -> float:
        """Returns a moment around the one at which the cluster gets the request, or during the rollout."""
        share = self.random.random()
        if isinstance(command.interface, Post):
            return plan_seconds * share
        return self.random.choice([plan_seconds * (0.5 + 1.5 * share), 2 * share])

    def play(self, command: Command, wanted: Application, is_killed: bool) -> None:
        name, before = wanted.name, self.state
        self.log.append(f"{command.user}: {command.interface}")

        began = time.monotonic()
        plan = checks.dry_run(command) if command.plan else None
        plan_seconds = time.monotonic() - began if plan else 0.2
        checks.expect("the state after the dry run", read_state().settings(), before.settings())

        kill_after = self.kill_time(command, plan_seconds) if is_killed else None
        has_succeeded, said = command.interface.send(command.user, kill_after)
        if kill_after is not None:
            self.log[-1] += f"  # killed after {kill_after:.3f} s"
            # The node may still be storing the request.
            time.sleep(SCALE)
        after = self.state = calm_state()

        if is_killed and after.settings() == before.settings():
            wanted, plan = self.applications[name], None
            self.log[-1] += ", without effect"
        is_release = len(wanted.releases) > len(self.applications[name].releases)
        self.applications[name] = wanted
        fails = is_release and not wanted.releases[-1].has_succeeded
        self.endings["killed" if is_killed else "ended", "failed release" if fails else "release" if is_release else "no release"] += 1

        if not is_killed:
            reports_failure = command.is_refused or fails and not isinstance(command.interface, Post)
            assert has_succeeded != reports_failure, f"the command has {'succeeded' if has_succeeded else 'failed'}: {said}"

        checks.check_services(list(self.applications.values()), after)
        if plan:
            checks.check_plan(plan, wanted, is_release, before, after)
        if is_release:
            checks.check_release(wanted, after)
        checks.check_numbers(wanted)
        self.history.check(wanted, is_release, command.user)

    def run(self, steps: int) -> None:
        for application in deepcopy(self.applications).values():
            self.play(Chooser(self.random, application, self.state).create(), application, is_killed=False)
        for _ in range(steps):
            command, wanted = self.choose()
            self.play(command, wanted, is_killed=self.random.random() < KILLED)

            # The user repeats a command that was lost, which also keeps a seed's commands the same.
            if self.applications[wanted.name] is not wanted:
                self.play(command, wanted, is_killed=False)


def test() -> None:
    set_up()
    player = Player(ARGS.seed)
    try:
        player.run(ARGS.steps)
    except BaseException:
        print(f"--- the commands of --seed={ARGS.seed}", *player.log, sep="\n")
        raise
    print(f"--seed={ARGS.seed}:", *(f"{count} {', '.join(ending)}" for ending, count in sorted(player.endings.items())), sep="\n  ")


main(test)
