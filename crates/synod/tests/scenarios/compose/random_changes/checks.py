"""Compares the plan, the stored release, the history and the processes with the model."""

from collections import Counter
from dataclasses import dataclass
from typing import Any

from scenarios.compose.random_changes.cluster import State, processes
from scenarios.compose.random_changes.commands import Command
from scenarios.compose.random_changes.descriptions import program, short_name
from scenarios.compose.random_changes.interfaces import CommandLine, job_api, objects
from scenarios.compose.random_changes.model import Application
from scenarios.harness.base import wait_for


@dataclass
class Plan:
    release: int | None
    #: By job, unless it is unchanged: the action, and the settings that an update changes.
    steps: dict[str, tuple[str, list[str]]]


def dry_run(command: Command) -> Plan:
    verb, *rest = command.plan
    [plan] = objects(CommandLine([verb, "--dry-run", "--output=json", *rest]), command.user)
    steps = plan["services"] if "services" in plan else plan["steps"]
    return Plan(plan["release"], {step["job"]: (step["action"], step["changes"]) for step in steps if step["action"] != "unchanged"})


def expect(what: str, found: object, wanted: object) -> None:
    assert found == wanted, f"{what}:\n  found:  {found}\n  wanted: {wanted}"


def listed(*words: str) -> list[Any]:
    return objects(CommandLine([*words, "--output=json"]))


def stored_name(application: Application) -> str:
    return f"service {application.name}" if application.is_lone else application.name


def check_services(applications: list[Application], state: State) -> None:
    """Checks the records, the routes and the processes, also of the application that a command was not for."""
    services = {job: service for application in applications for job, service in application.services.items()}
    for job, service in services.items():
        record = state.jobs[job]
        found = record["job"]["command"], record["job"].get("env", {}).get("NOTE"), record["job"]["count"], record.get("stopped", False)
        expect(f"the record of {job}", found, (program(job, service.description), service.description.note, service.count, service.is_stopped))

    hosts = {host: job for application in applications for host, job in application.hosts.items()}
    expect("the routes", {host: route["service"] for host, route in state.routes.items()}, hosts)

    wanted = Counter({(job, service.description.mark, service.description.note): service.count for job, service in services.items() if not service.is_stopped})

    def have_started() -> bool:
        expect("the processes", processes(), wanted)
        return True

    wait_for("the processes", have_started, 10)

    for application in applications:
        run = state.targets.get(stored_name(application), {}).get("release")
        expect(f"the newest release of {application.name}", run and run["kind"], {"release": len(application.releases)} if application.releases else None)


def check_plan(plan: Plan, application: Application, is_release: bool, before: State, after: State) -> None:
    newest = application.releases[-1]
    if is_release:
        expect("the plan's number", plan.release, len(application.releases))
        expect("the plan's steps", {job: action for job, (action, _) in plan.steps.items()}, newest.steps)
    else:
        expect("the plan's number", plan.release, None)

    for job in application.services.keys() & before.jobs.keys():
        old, new = before.jobs[job], after.jobs[job]
        changed = {name for name in old["job"].keys() | new["job"].keys() if old["job"].get(name) != new["job"].get(name)}
        action, changes = plan.steps.get(job, ("unchanged", []))
        if action == "start":
            assert old.get("stopped"), f"the plan starts {job}, which was running"
        elif changed or not is_release or newest.has_succeeded:
            # The plan has the file's words for the settings of a container.
            others = set(changes) - changed
            expect(f"the changed settings of {job}", changed, set(changes) - others | ({"isolation"} if others else set()))


def check_release(application: Application, state: State) -> None:
    """Checks the stored form of a new release."""
    wanted, number = application.releases[-1], len(application.releases)
    steps = state.targets[stored_name(application)]["release"]["steps"]
    expect("the stored steps", {step["job"]: step["action"] for step in steps if step["action"] != "unchanged"}, wanted.steps)

    [[status]] = objects(job_api("releases", application=stored_name(application), number=number))
    specs = {service["job"]: service["spec"] for service in status["release"]["content"]["services"]}
    found = {job: (spec["command"], spec.get("env", {}).get("NOTE"), spec["count"]) for job, spec in specs.items()}
    expect("the stored services", found, {job: (program(job, description), description.note, count) for job, (description, count) in wanted.services.items()})


def check_numbers(application: Application) -> None:
    """Checks that `release list`, `releases` and `ps` show the model's numbers."""
    name = f"default/{application.name}" if application.is_lone else application.name
    rows = listed("release", "list", f"--project-name={name}")
    wanted = [(number, "succeeded" if release.has_succeeded else "failed") for number, release in enumerate(application.releases, 1)]
    expect("`release list`", [(row["release"], row["state"]) for row in rows][:20], wanted[::-1][:20])

    rows = listed("releases", name)
    current = {row["service"]: row["release"] for row in rows if row["state"] in ("current", "stopped")}
    expect("`releases`", current, {short_name(job): service.release for job, service in application.services.items()})

    shown = {(row["job"], row["release"]) for row in listed("ps", name) if row["job"] in application.running}
    expect("`ps`", shown, {(job, application.services[job].release) for job in application.running})


class History:
    """The histories of all applications."""

    def __init__(self) -> None:
        self.known: list[Any] = []

    def check(self, application: Application, is_release: bool, user: str) -> None:
        """Checks the entries since the last call."""
        entries = listed("history", "--tail=40")
        new, self.known = [entry for entry in entries if entry not in self.known], entries

        runs = [entry for entry in new if entry["kind"] == "run" and entry["name"].startswith("release ")]
        found = sorted((entry["verb"], int(entry["name"].split()[1]), entry["application"]) for entry in runs)
        if not is_release:
            expect("the history's releases", found, [])
            return

        release, number = application.releases[-1], len(application.releases)
        verbs = ["requested"] if release.has_succeeded else ["failed", "requested"]
        # The entry of a lone service stands for its release too.
        expect("the history's releases", found, [] if application.is_lone else [(verb, number, application.name) for verb in verbs])

        own = [entry for entry in new if entry["verb"] == "requested" or entry["kind"] == "service" and entry["reason"] == f"release {number}"]
        expect("the history's authors", {entry["author"]["user"] for entry in own}, {user})
        jobs = sorted(entry["name"] for entry in own if entry["kind"] == "service")
        # A failure may keep a later step from being taken.
        expect("the history's services", jobs, sorted(job for job in release.steps if release.has_succeeded or job in jobs))
