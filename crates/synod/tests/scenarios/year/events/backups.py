"""Backups and restores."""

import time

from scenarios.year.checks import nothing_is_lost, visitors_are_served
from scenarios.year.events.registry import event, no_target
from scenarios.year.world import World


@event(no_target, 40, is_fault=False)
def backup(world: World, _: str) -> None:
    began, before = time.time(), world.cluster.query("backup list")
    world.cluster.must("synod backup create")
    world.backup = began, time.time()
    if world.cluster.query("backup list") == before:
        world.report("done: after exit code 0, no new backup is listed")


def last_backup(world: World) -> tuple[float, float]:
    """Returns the times of a backup that has all applications, and lacks their latest writes."""
    if not world.backup:
        backup(world, "")
        visitors_are_served(world)
    assert world.backup
    return world.backup


@event(lambda kind: [kind.name] if kind.volume else [], 80)
def restore(world: World, name: str) -> None:
    """Takes an application's database back to the last backup."""
    application = world.applications[name]
    began, ended = last_backup(world)
    newer = {entry for entry in application.ledger.entries if entry.store == application.store and entry.sent > ended}
    world.cluster.must(f"synod volume restore {application.volume} --replace")
    application.ledger.accept_loss(application.store.services[0], began)
    visitors_are_served(world)
    nothing_is_lost(world)
    if newer & set(application.ledger.entries):
        world.report(f"done: after a restore, {name} still has writes that are newer than the backup")


@event(no_target, 240)
def lost_cluster(world: World, _: str) -> None:
    cluster = world.cluster
    # An older backup would also take back the releases since.
    backup(world, "")
    began = last_backup(world)[0]
    for member in cluster.members:
        member.power_off()
    cluster.members = [cluster.rent() for _ in range(3)]
    for application in world.applications.values():
        for entry in application.ledger.entries:
            entry.may_be_lost |= entry.acknowledged >= began
    world.chat.receive()
    earlier = len(world.chat.history)
    hosts = " ".join(f"root@{member.host_name}" for member in cluster.members)
    cluster.must(f"synod init --from-backup .config/synod/recovery/*.json {hosts} {cluster.consent}")
    # No machine was left to tell the chat.
    world.recovers(60)
    world.chat.receive()
    for message in world.chat.history[earlier:]:
        for words in ("--start-empty", "which loses nothing", "does not fail over"):
            if words in f"{message.title}\n{message.text}":
                world.report(f"chat: during a restore from a good backup, a message says {words!r}: {message.title}")
    world.samples.clear()
    world.backup = None
