"""Chooses a command, and applies it to the model."""

import itertools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from random import Random
from urllib.parse import urlencode

from scenarios.compose.random_changes.cluster import KEEPERS, TEAM, State
from scenarios.compose.random_changes.descriptions import IMAGE, JOBS, SHOP, SITE, SOLO, WEB, compose_file, has_port, job_file, program, short_name
from scenarios.compose.random_changes.interfaces import CommandLine, Interface, Post, Python, job_api
from scenarios.compose.random_changes.model import Application, Description

MARKS: Iterator[int] = itertools.count(1)


@dataclass
class Command:
    interface: Interface
    user: str
    #: The arguments with which `synod` plans the same change, given --dry-run.
    plan: list[str] = field(default_factory=list)
    is_refused: bool = False


def synod(user: str, *words: str) -> Command:
    has_plan = words[0] in ("deploy", "rollback")
    return Command(CommandLine(list(words)), user, list(words) if has_plan else [])


def action(what: str, name: str, value: str | None = None, **parameters: object) -> Post:
    return Post(f"/synod/action/{what}?{urlencode({'name': name, **parameters})}", {"value": value})


def write(suffix: str, text: str) -> str:
    path = Path(f"{next(MARKS)}.{suffix}")
    path.write_text(text)
    return str(path)


class Chooser:
    """Each kind of command is a method. It returns `None`, and leaves the model alone, if it does not apply."""

    def __init__(self, random: Random, application: Application, state: State) -> None:
        self.random, self.application, self.state = random, application, state
        self.job = random.choice(list(application.services) or [SOLO])
        self.target = f"default/{SOLO}" if application.is_lone else f"{SHOP}/{short_name(self.job)}"

        owners = ["root"] if application.is_lone else ["root", TEAM]
        #: A user who may change the whole application, and one who may at least deploy this job.
        self.owner = random.choice(owners)
        self.keeper = random.choice(owners + [KEEPERS[self.job]] if self.job in KEEPERS else owners)

    @property
    def is_running(self) -> bool:
        return self.job in self.application.running

    def new_code(self, job: str, origin: str = "") -> Description:
        """Returns a new description. Without an origin, it keeps the service's other settings."""
        # A stopped service has nothing to fall back to. One without a port may count as healthy before it exits.
        is_broken = has_port(job) and job in self.application.running and self.random.random() < 0.4
        base = Description(origin, 0) if origin else self.application.services[job].description
        return replace(base, mark=next(MARKS), is_broken=is_broken)

    def with_sizes(self, wanted: dict[str, Description]) -> dict[str, tuple[Description, int]]:
        services = self.application.services
        return {job: (description, services[job].count if job in services else 1) for job, description in wanted.items()}

    def deploy_new_code(self) -> list[str]:
        description = self.new_code(self.job)
        self.application.release("deployment", {self.job: description})
        return program(self.job, description)

    def create(self) -> Command:
        if not self.application.is_lone:
            return self.compose_with({job: self.new_code(job, "compose") for job in JOBS}, JOBS)

        description = self.new_code(SOLO, "flags")
        self.application.release("deployment", {SOLO: description})
        return synod("root", "deploy", SOLO, f"--image={IMAGE}", "--stop-first", "--command", *program(SOLO, description))

    def flags(self) -> Command:
        return synod(self.keeper, "deploy", self.job, "--stop-first", "--command", *self.deploy_new_code())

    def same_flags(self) -> Command:
        if not self.is_running:
            self.application.start(self.job)
        return synod(self.keeper, "deploy", self.job, "--command", *program(self.job, self.application.services[self.job].description))

    def host(self) -> Command | None:
        if not has_port(self.job) or not self.is_running:
            return None

        host = f"h{next(MARKS)}.{self.application.name}.test"
        self.application.hosts[host] = self.job
        code = ["--command", *self.deploy_new_code()] if self.random.random() < 0.6 else []
        return synod(self.owner, "deploy", self.job, f"--host={host}", *code)

    def job_file_with(self, jobs: Sequence[str]) -> Command:
        wanted = {job: self.new_code(job, "job file") for job in jobs}
        path = write("hcl", job_file(self.with_sizes(wanted)))
        self.application.release("deployment", wanted, is_ordered=True)
        return synod(self.owner, "deploy", path)

    def one_group(self) -> Command:
        return self.job_file_with([self.job])

    def several_groups(self) -> Command | None:
        return None if self.application.is_lone else self.job_file_with(self.random.sample(JOBS, 2))

    def compose_with(self, file: dict[str, Description], selected: Sequence[str]) -> Command:
        path = write("yaml", compose_file(self.with_sizes(file)))
        self.application.release("deployment", {job: file[job] for job in selected})
        self.application.hosts[SITE] = WEB
        options = [] if len(selected) == len(file) else [f"--service={short_name(job)}" for job in selected]
        return synod(self.owner, "deploy", path, *options)

    def edited_compose_file(self) -> dict[str, Description]:
        """Returns a file with new code for this job. It may leave the other services as they are."""
        file = {job: self.new_code(job, "compose") for job in JOBS}
        for job, service in self.application.services.items():
            if job != self.job and service.description.origin == "compose" and self.random.random() < 0.6:
                file[job] = replace(service.description, note=None)
        return file

    def compose(self) -> Command | None:
        return None if self.application.is_lone else self.compose_with(self.edited_compose_file(), JOBS)

    def compose_service(self) -> Command | None:
        return None if self.application.is_lone else self.compose_with(self.edited_compose_file(), [self.job])

    def api(self) -> Command:
        was_running = self.is_running
        command = self.deploy_new_code()
        spec = self.state.jobs[self.job]["job"] | {"command": command, "stop_first": True}
        method = "deploy" if was_running else self.random.choice(["deploy", "submit"])
        return Command(job_api(method, job=spec), self.keeper, ["deploy", self.job, "--stop-first", "--command", *command])

    def python(self) -> Command:
        command = self.deploy_new_code()
        return Command(Python(f"deploy({self.job!r}, {command!r})"), self.keeper, ["deploy", self.job, "--command", *command])

    def change_variable(self, send: Callable[[str | None], Interface]) -> Command | None:
        if not self.is_running:
            return None

        description = self.application.services[self.job].description
        note = None if description.note and self.random.random() < 0.5 else f"n{next(MARKS)}"
        self.application.release("deployment", {self.job: replace(description, note=note)})
        return Command(send(note), self.owner, ["deploy", self.job, f"--env=NOTE={note}" if note else "--unset=NOTE"])

    def env(self) -> Command | None:
        return self.change_variable(lambda note: CommandLine(["env", self.target, f"NOTE={note}" if note else "--unset=NOTE"]))

    def console_variable(self) -> Command | None:
        return self.change_variable(lambda note: action("set-variable" if note else "unset-variable", self.job, note, key="NOTE"))

    def rollback_service(self) -> Command | None:
        service = self.application.services[self.job]
        if not self.is_running or not service.past:
            return None

        # The command never goes further back than its first call.
        if not service.has_returned and not service.has_fallen_back:
            self.application.roll_back_service(self.job, service.past[0])
        return synod(self.keeper, "rollback", self.target)

    def rollback_service_to(self) -> Command | None:
        numbers = self.application.successes()
        if not self.is_running or not numbers:
            return None

        number = self.random.choice(numbers)
        self.application.roll_back_service(self.job, self.application.releases[number - 1].services[self.job][0])
        return synod(self.keeper, "rollback", self.target, f"--to=r{number}")

    def revert_with(self, send: Callable[[int], Interface], user: str) -> Command | None:
        """Returns to the previous description. `send` gets the `version` by which a script knows that."""
        past = self.application.services[self.job].past
        if not self.is_running or not past:
            return None

        version = self.state.jobs[self.job]["rollout"]["past"][0]["number"]
        self.application.roll_back_service(self.job, past[0])
        return Command(send(version), user, ["rollback", self.target, f"--to=v{version}"])

    def job_revert(self) -> Command | None:
        return self.revert_with(lambda _: CommandLine(["job", "revert", self.job]), self.keeper)

    def api_revert(self) -> Command | None:
        return self.revert_with(lambda version: job_api("revert", name=self.job, version=self.random.choice([version, None])), self.keeper)

    def console_revert(self) -> Command | None:
        return self.revert_with(lambda version: self.random.choice([action("revert", self.job), action("rollback", f"{self.job}:{version}")]), self.owner)

    def rollback(self) -> Command | None:
        """Undoes a deployment that has failed, or that follows a release which has succeeded."""
        releases, successes = self.application.releases, self.application.successes()
        earlier = [number for number in successes if number < len(releases)]
        if self.application.is_lone or not earlier or releases[-1].kind != "deployment":
            return None
        if releases[-1].has_succeeded and (earlier[-1] != len(releases) - 1 or not self.application.differs_from(earlier[-1])):
            return None

        self.application.roll_back(earlier[-1])
        return synod(self.owner, "rollback", f"--project-name={SHOP}")

    def rollback_to(self) -> Command | None:
        numbers = [number for number in self.application.successes() if self.application.differs_from(number)]
        if self.application.is_lone or not numbers:
            return None

        number = self.random.choice(numbers)
        self.application.roll_back(number)
        return synod(self.owner, "rollback", f"--project-name={SHOP}", f"--to={number}")

    def console_rollback(self) -> Command | None:
        command = self.rollback_to()
        return command and replace(command, interface=action("rollback-release", f"{SHOP}:{command.plan[-1].removeprefix('--to=')}"))

    def scale(self) -> Command | None:
        if not self.is_running:
            return None

        service = self.application.services[self.job]
        service.count = count = 3 - service.count
        interfaces: list[Interface] = [
            CommandLine(["scale", f"{self.target}={count}"]),
            CommandLine(["deploy", self.job, f"--count={count}"]),
            Python(f"deploy({self.job!r}, count={count})"),
            action("scale", self.job, count=count),
        ]
        return Command(self.random.choice(interfaces), self.owner, ["deploy", self.job, f"--count={count}"])

    def lifecycle(self, verb: str) -> Command:
        interfaces: list[Interface] = [CommandLine([verb, self.target]), action(verb, self.job)]
        return Command(self.random.choice(interfaces), self.owner)

    def stop(self) -> Command | None:
        if not self.is_running:
            return None
        self.application.services[self.job].is_stopped = True
        return self.lifecycle("stop")

    def start_or_restart(self) -> Command:
        verb = "restart" if self.is_running else "start"
        self.application.start(self.job)
        return self.lifecycle(verb)

    def batch_job(self) -> Command:
        application = [] if self.application.is_lone else [f"--application={SHOP}"]
        return synod(self.owner, "job", "run", f"--name=batch{next(MARKS)}", *application, f"--image={IMAGE}", "--", "true")

    def stranger(self) -> Command:
        """A user tries to change a job that is not theirs."""
        user = self.random.choice([user for job, user in KEEPERS.items() if job != self.job] + [TEAM] * self.application.is_lone)
        spec = self.state.jobs[self.job]["job"] | {"command": ["true"]}
        interfaces: list[Interface] = [
            CommandLine(["deploy", self.job, f"--image={IMAGE}", "--command", "true"]),
            CommandLine(["env", self.target, "NOTE=stranger"]),
            CommandLine(["rollback", self.target, "--to=r1"]),
            job_api("deploy", job=spec),
        ]
        return Command(self.random.choice(interfaces), user, is_refused=True)


Choice = Callable[[Chooser], Command | None]
CHOICES: list[Choice] = [
    Chooser.flags,
    Chooser.same_flags,
    Chooser.host,
    Chooser.one_group,
    Chooser.several_groups,
    Chooser.compose,
    Chooser.compose_service,
    Chooser.api,
    Chooser.python,
    Chooser.env,
    Chooser.console_variable,
    Chooser.rollback_service,
    Chooser.rollback_service_to,
    Chooser.job_revert,
    Chooser.api_revert,
    Chooser.console_revert,
    Chooser.rollback,
    Chooser.rollback_to,
    Chooser.console_rollback,
    Chooser.scale,
    Chooser.stop,
    Chooser.start_or_restart,
    Chooser.batch_job,
    Chooser.stranger,
]
