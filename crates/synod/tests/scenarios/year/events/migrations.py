"""An application gets a later version that migrates its schema, and returns with its data."""

import json
from functools import partial

from scenarios.harness.base import run, wait_for
from scenarios.year.applications import Application, Hub
from scenarios.year.checks import nothing_is_lost
from scenarios.year.events.registry import event
from scenarios.year.events.releases import code_of, expect_now, start_release
from scenarios.year.world import World

READ_SCHEMA = "import sqlite3; print(*sqlite3.connect('jupyterhub.sqlite').execute('SELECT * FROM alembic_version'))"


def the_hub(kind: type[Application]) -> list[str]:
    return [kind.name] if kind is Hub else []


def version_and_schema(hub: Application) -> tuple[str, str]:
    version = json.loads(wait_for("the hub", partial(hub.fetch, "/hub/api/"), 120))["version"]
    return version, hub.exec("server", f'python3 -c "{READ_SCHEMA}"')


def roll_back_with_data(world: World, hub: Application) -> None:
    """Accepts exactly the loss that the command announces."""
    plans = wait_for("the plan", lambda: world.cluster.query(f"rollback {hub.name} --with-data --dry-run"), 120)
    since = plans[0]["discards_since_ms"] / 1000
    assert since >= world.began, "the restore point is not that of this release"

    with hub.ledger.lock:
        world.cluster.must("synod rollback --with-data --yes", hub.name)
        hub.ledger.accept_loss("server", since)


@event(the_hub, 120, is_random=False)
def undone_migration(world: World, name: str) -> None:
    hub = world.applications[name]
    code = code_of(hub)
    old = version_and_schema(hub)

    result = start_release(hub, variables="TAG=4 ")[0].wait()
    assert result.status == 0, result
    new = version_and_schema(hub)
    assert new[0] > old[0] and new[1] != old[1], (old, new)
    nothing_is_lost(world)

    roll_back_with_data(world, hub)
    assert version_and_schema(hub) == old
    expect_now(world, hub, code)


@event(the_hub, 200, is_random=False)
def interrupted_migration(world: World, name: str) -> None:
    """The power fails when the migration has changed a table, and has not recorded that yet."""
    hub = world.applications[name]
    code = code_of(hub)
    old = version_and_schema(hub)
    machine = world.cluster.machine(f"{name}/server")
    marks = partial(machine.disk.directory.glob, f"lib/*/jobs/volumes/{hub.volume}.*/data/stalled")
    earlier = set(marks())

    command, _ = start_release(hub, variables="TAG=4 STALL=1 ")
    wait_for("half a migration", lambda: any("ALTER TABLE" in mark.read_text() for mark in set(marks()) - earlier), 180)
    run("sync", *(set(marks()) - earlier))
    machine.cut_power()
    world.endure(machine)
    machine.boot()

    # Whether the migration survives is up to the application.
    if command.wait().status == 0:
        assert version_and_schema(hub)[1] != old[1]

    roll_back_with_data(world, hub)
    assert version_and_schema(hub) == old
    expect_now(world, hub, code)
