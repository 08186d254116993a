"""Good and bad releases, rollbacks, and deployments that are killed or overtaken."""

import json

from scenarios.harness.base import SCALE, run, wait_for
from scenarios.year import advice
from scenarios.year.applications import APPLICATIONS, Application, Blog, Versions
from scenarios.year.checks import describe, is_expected, observe
from scenarios.year.cluster import Command
from scenarios.year.events.registry import an_application, event
from scenarios.year.visitor import Visitor
from scenarios.year.world import World

CRASH = {"entrypoint": ["sh", "-c", "echo 'Error: SECRET_KEY is not set' >&2; exit 1"]}
REDIRECT = {"environment": {"WORDPRESS_CONFIG_EXTRA": "header('Location: ' . $$_SERVER['REQUEST_URI']); exit;"}}


def start_release(
    application: Application, defect: object = None, options: str = "", variables: str = "", settings: object = None
) -> tuple[Command, Versions]:
    """Returns the running command, and the state that it is to reach."""
    number = next(application.releases)
    if defect:
        override = {"services": {application.released[0]: defect}} | ({"x-synod": settings} if settings else {})
        (application.directory / "defect.override.yaml").write_text(json.dumps(override))
        options += "".join(f" --override {file.name}" for file in sorted(application.directory.glob("*.override.yaml")))
    command = Command(application.cluster.laptop, f"{variables}RELEASE={number} synod deploy{options}", application.name)
    return command, {part: number for part in (application.migration, *application.released) if part}


def start_half_way(application: Application, migration_seconds: int) -> tuple[Command, Versions]:
    """Starts a good release, and returns once the cluster is changing its first service."""

    def instances() -> object:
        listed = application.cluster.query(f"ps --all {application.name}/{application.migration or application.released[0]}")
        return [(one["state"], one["version"]) for one in listed]

    before = instances()
    started = start_release(application, variables=f"MIGRATION_SECONDS={migration_seconds * SCALE} ")
    wait_for("the deployment's first change", lambda: instances() != before, 120)
    return started


def expect_now(world: World, application: Application, state: Versions) -> None:
    """Holds a command that has just exited with 0 to its word."""
    application.expected, seen = [state], application.versions()
    if not is_expected(application, seen):
        world.report(f"done: after exit code 0, {describe(application, seen)}")
        application.expected = [seen]


def code_of(application: Application) -> Versions:
    """Returns the releases that run now, without the migration, which no rollback undoes."""
    return {part: number for part, number in observe(application).items() if part in application.released}


@event(an_application, 60, is_fault=False, is_random=False)
def deploy(world: World, name: str) -> None:
    application = world.applications[name] = APPLICATIONS[name](world.cluster)
    application.prepare()
    release(world, name)
    application.install()
    world.visitors.append(Visitor(application, world.stop))
    world.backup = None
    # Installers do not sync their files. In a real year, the next event is days away.
    run("sync", "--file-system", *(member.disk.directory for member in world.cluster.members))


@event(an_application, 35, is_fault=False)
def release(world: World, name: str) -> None:
    command, state = start_release(world.applications[name])
    result = command.wait()
    assert result.status == 0, result
    expect_now(world, world.applications[name], state)


@event(an_application, 60, is_fault=False)
def rollback(world: World, name: str) -> None:
    before = code_of(world.applications[name])
    release(world, name)
    world.cluster.must("synod rollback", name)
    expect_now(world, world.applications[name], before)


@event(an_application, 70)
def crashing_release(world: World, name: str) -> None:
    application = world.applications[name]
    application.expected = [code_of(application)]
    # A service with data returns to its older code only if the file asks for that.
    defect = {**CRASH, "deploy": {"update_config": {"failure_action": "rollback"}}}
    if start_release(application, defect)[0].wait().status == 0:
        world.report(f"done: a release of {name} that cannot start exits with 0")


@event(an_application, 70)
def undone_release(world: World, name: str) -> None:
    """The file asks for a failed release to be undone."""
    application = world.applications[name]
    before = code_of(application)
    if start_release(application, CRASH, settings={"failure_action": "rollback"})[0].wait().status == 0:
        world.report(f"done: a release of {name} that cannot start exits with 0")
    expect_now(world, application, before)


@event(an_application, 30, is_fault=False)
def changed_variable(world: World, name: str) -> None:
    """A colleague who has no checkout sets a variable."""
    application = world.applications[name]
    before, service, number = code_of(application), application.released[0], next(application.releases)
    world.cluster.must(f"synod env {name}/{service} RELEASE={number}")
    expect_now(world, application, before | {service: number})


@event(an_application, 100)
def needless_rollback(world: World, name: str) -> None:
    """Someone rolls back a bad release that Synod has rolled back already."""
    release(world, name)
    good = code_of(world.applications[name])
    crashing_release(world, name)
    world.recovers(120)
    if world.cluster.type("synod rollback", name).status == 0:
        expect_now(world, world.applications[name], good)


@event(lambda kind: [kind.name] if kind is Blog else [], 160)
def redirecting_release(world: World, name: str) -> None:
    """A release starts well, and redirects each page to itself."""
    application = world.applications[name]
    before = code_of(application)
    if start_release(application, REDIRECT)[0].wait().status == 0:
        world.report(f"done: a release of {name} that redirects each page to itself exits with 0")
    world.endure()
    if not advice.repair(world):
        world.report("advice: no command undoes the release")
        world.cluster.must("synod rollback", name)
    expect_now(world, application, before)


@event(an_application, 60)
def killed_release(world: World, name: str) -> None:
    application = world.applications[name]
    before = observe(application)
    command, after = start_half_way(application, migration_seconds=10)
    command.kill()
    application.expected = [after] if command.wait().status == 0 else [before, after]
    world.endure()


@event(an_application, 70)
def cancelled_release(world: World, name: str) -> None:
    application = world.applications[name]
    before = code_of(application)
    command, after = start_half_way(application, migration_seconds=10)
    is_cancelled = world.cluster.type(f"synod release cancel -p {name}").status == 0
    if is_cancelled == (command.wait().status == 0):
        world.report(f"done: `deploy` and `release cancel` disagree about the release of {name}")
    if is_cancelled:
        world.cluster.must("synod rollback", name)
    expect_now(world, application, before if is_cancelled else after)


@event(an_application, 60)
def concurrent_releases(world: World, name: str) -> None:
    """A hotfix of one service overtakes a deployment. The later command that succeeds decides."""
    application = world.applications[name]
    service = application.released[0]
    older = start_half_way(application, migration_seconds=50)
    started = [older, start_release(application, options=f" --service {service} --no-deps")]
    succeeded = [state for command, state in started if command.wait().status == 0]
    assert succeeded, "both deployments have failed"
    expect_now(world, application, {service: succeeded[-1][service]})
