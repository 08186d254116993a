"""upgrade_history.py SYNOD PEERS OLDER: a cluster of the previous version with a history is upgraded under traffic, with one command.

It has releases, a history, restore points, an open incident, a standby, a WAL archive and a service made by flags. The
new version reads the same of them. Then it ends the incident, rolls back with data, fails over and restores a moment, each with what the older one has stored.
"""

## needs: mmdebstrap nft ssh systemd-nspawn zstd peers/deb/busybox-static peers/deb/libwrap0 peers/deb/openssh-server peers/deb/runc peers/deb/tini $SYNOD_PREVIOUS
## test: releases_incidents_standbys_and_archives_outlive_synod_upgrade_from_the_previous_version $SYNOD_PREVIOUS

import json
import sys
import time
from pathlib import Path
from typing import Any

from scenarios.harness.base import ROOT, main, run, wait_for
from scenarios.harness.booted import phase
from scenarios.machines.notes import Notes
from scenarios.machines.replicated_shop import ReplicatedShop
from scenarios.year.applications import Application, Versions
from scenarios.year.checks import nothing_is_lost, visitors_are_served
from scenarios.year.cluster import Cluster
from scenarios.year.events.failover import await_copies, fail_over
from scenarios.year.events.machines import upgrade
from scenarios.year.events.releases import expect_now, release
from scenarios.year.play import STATE
from scenarios.year.visitor import Visitor
from scenarios.year.world import World

OLDER = Path(sys.argv[3]).resolve()
OLDER_POSTGRES = run("git", "-C", ROOT, "show", "e8fd7f81:deploy/postgres.yaml")
LOGS = ROOT / "target/upgrade-history"
ARCHIVED_MS = "synod get --print-value-only synod/backup/archives/shop-db"
#: How far the clocks of a commit and of its acknowledgement may differ, seconds.
SLACK = 3
#: Commands whose output an upgrade must keep.
READS = ("release list -p notes", "history notes", "rollback notes --with-data --dry-run", "releases default/clock", "volume list")
#: The fields that change by themselves, those in which an upgrade hides the values of variables, and a plan's sentences.
IGNORED = {"age_ms", "bytes", "copied_ms", "last_backup_ms", "size", "standby", "details", "settings", "effects"}


def launch(world: World, application: Application) -> None:
    world.applications[application.name] = application
    world.cluster.must(f"RELEASE={next(application.releases)} synod deploy --no-build", application.name)
    application.install()
    world.visitors.append(Visitor(application, world.stop))


def deploy_mailer(cluster: Cluster, script: str) -> None:
    service = {"image": "box:1", "pull_policy": "never", "entrypoint": ["sh", "-c", script], "restart": "always", "volumes": ["spool:/spool"]}
    cluster.laptop.run("mkdir -p mail")
    cluster.laptop.write("/root/mail/compose.yaml", json.dumps({"services": {"sender": service}, "volumes": {"spool": {}}}))
    cluster.must("synod deploy", "mail")


def mailer_incidents(cluster: Cluster) -> list[Any]:
    return [incident for incident in cluster.query("incidents") if "mail-sender" in json.dumps(incident)]


def open_incident(world: World) -> Any:
    """Deploys a service that crashes as soon as a file exists in its volume."""
    script = "until test -e /spool/broken; do sleep 1; done; echo 'Error: the relay refuses our key' >&2; exit 1"
    deploy_mailer(world.cluster, script)
    world.cluster.must("synod exec -T mail/sender touch /spool/broken")
    [incident] = wait_for("the incident", lambda: mailer_incidents(world.cluster), 240)
    wait_for("its message", lambda: [message for message in world.chat.problems() if message.application == "mail"], 120)
    return incident


def end_incident(world: World, incident: Any) -> None:
    cluster = world.cluster
    states = [(found["id"], found["state"]) for found in mailer_incidents(cluster)]
    assert states == [(incident["id"], incident["state"])], (incident, states)
    assert [message for message in world.chat.problems() if message.application == "mail"], "the upgrade has resolved the incident"

    deploy_mailer(cluster, "exec sleep infinity")
    wait_for("its end", lambda: all(message.application != "mail" for message in world.chat.problems()), 300)
    assert [found["id"] for found in mailer_incidents(cluster)] == [incident["id"]]
    cluster.must("synod application remove mail --volumes --yes")


def differences(old: Any, new: Any, path: str) -> list[str]:
    """Lists what `new` lacks of `old`. It may have more fields."""
    if isinstance(old, dict) and isinstance(new, dict):
        return [found for name in old.keys() - IGNORED for found in differences(old[name], new.get(name), f"{path}.{name}")]
    if isinstance(old, list) and isinstance(new, list):
        missing = (one for one in old if all(differences(one, other, path) for other in new))
        return [min((differences(one, other, path) for other in new), key=len, default=[f"{path} is empty"])[0] for one in missing]
    return [] if old == new else [f"{path} was {old!r}, and is {new!r}"]


def roll_back_with_data(world: World, notes: Notes, state: Versions) -> None:
    since = world.cluster.query("rollback notes --with-data --dry-run")[0]["discards_since_ms"] / 1000
    with notes.ledger.lock:
        world.cluster.must("synod rollback --with-data --yes", notes.name)
        notes.ledger.accept_loss("db", since)
    expect_now(world, notes, state)
    visitors_are_served(world)
    nothing_is_lost(world)


def await_archive(shop: ReplicatedShop) -> int:
    """Returns a moment that the WAL archive covers."""
    wait_for("a base backup", lambda: "full backup" in shop.exec("db", "pgbackrest info"), 240)
    wait_for("a backup", lambda: shop.cluster.laptop.run("synod backup create"), 240)
    moment = int(time.time()) + SLACK
    wait_for("later orders in the archive", lambda: int(shop.cluster.laptop.run(ARCHIVED_MS)) > (moment + SLACK) * 1000, 180)
    return moment


def restore_moment(shop: ReplicatedShop, moment: int) -> None:
    text = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(moment))
    [copy] = shop.cluster.query(f"volume restore shop_db-replicas --time {text}")[-1]["volumes"]
    orders = set(shop.cluster.laptop.run(f"synod job exec {copy['service']} -- psql -XAtc 'SELECT id FROM orders_order'").split())

    earlier = {entry.key for entry in shop.ledger.entries if entry.acknowledged < moment}
    later = {entry.key for entry in shop.ledger.entries if entry.sent > moment + SLACK}
    assert earlier and earlier <= orders, earlier - orders
    assert later and not later & orders, later & orders


def play(world: World) -> None:
    cluster = world.cluster
    cluster.set_up()
    world.watcher.start()

    phase("the previous version makes a history")
    shop = ReplicatedShop(cluster)
    shop.prepare()
    (shop.directory / "postgres.yaml").write_text(OLDER_POSTGRES)
    launch(world, shop)

    notes = Notes(cluster)
    notes.prepare()
    launch(world, notes)
    first_release = notes.versions()
    release(world, notes.name)
    for colour in ("red", "blue"):
        cluster.must(f"synod deploy clock --image box:1 --no-port --env COLOUR={colour} --min-healthy-time 1s --command sleep 9000")

    incident = open_incident(world)
    moment = await_archive(shop)
    await_copies(notes, time.time())
    visitors_are_served(world)

    before = {command: cluster.query(command) for command in READS}
    assert all(before.values()), before

    phase("the upgrade")
    began = time.time()
    upgrade(world, "")
    visitors_are_served(world)
    for visitor in world.visitors:
        if visitor.last_failure > began:
            world.report(f"a request has failed {visitor.last_failure - began:.0f} s after the upgrade began: {visitor.error}")
    nothing_is_lost(world)
    for command, old in before.items():
        for difference in differences(old, cluster.query(command), command):
            world.report(difference)

    phase("the incident goes on, and ends")
    end_incident(world, incident)

    phase("rollbacks to a restore point and to a service of the previous version")
    roll_back_with_data(world, notes, first_release)
    cluster.must("synod rollback default/clock")
    assert cluster.laptop.run("synod exec -T default/clock sh -c 'echo $COLOUR'").strip() == "red"
    cluster.must("synod stop default/clock")

    phase("a failover")
    await_copies(notes, time.time())
    fail_over(world, notes)
    nothing_is_lost(world)

    phase("a moment before the upgrade")
    restore_moment(shop, moment)
    assert not world.findings, world.findings


def test() -> None:
    LOGS.mkdir(parents=True, exist_ok=True)
    world = World(Cluster(OLDER, set()))
    try:
        play(world)
    except Exception:
        print(world.cluster.type(f"timeout 60 sh -c '{STATE}'").output, f"the machines' journals are in {LOGS}", sep="\n")
        raise
    finally:
        world.stop.set()
        world.cluster.close(LOGS)


ReplicatedShop.build()
main(test)
