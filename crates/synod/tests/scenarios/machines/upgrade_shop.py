"""upgrade_shop.py SYNOD PEERS OLDER [upgrade]: a cluster from `synod init` of release 0.3 is upgraded with one command.

Customers of the shop keep ordering and uploading. No request fails, no container restarts, the replicated PostgreSQL
keeps its primary, and nothing is lost. Unless `upgrade` is given, the new release then deploys and backs up the shop.
"""

import itertools
import sys
import time
from pathlib import Path

from scenarios.harness.base import ROOT, main, run, wait_for
from scenarios.harness.booted import phase
from scenarios.machines.replicated_shop import ReplicatedShop
from scenarios.year.checks import nothing_is_lost
from scenarios.year.cluster import Cluster
from scenarios.year.events.backups import backup
from scenarios.year.events.machines import upgrade
from scenarios.year.ledger import Store
from scenarios.year.play import STATE
from scenarios.year.visitor import Visitor
from scenarios.year.world import World

OLDER = Path(sys.argv[3]).resolve()
OLDER_POSTGRES = run("git", "-C", ROOT, "show", "048b08df:deploy/postgres.yaml")
LOGS = ROOT / "target/upgrade"
CUSTOMERS = 3


class OlderShop(ReplicatedShop):
    uploads, numbers = Store(("web",)), itertools.count()

    def prepare(self) -> None:
        super().prepare()
        (self.directory / "postgres.yaml").write_text(OLDER_POSTGRES)

    def write(self, number: int) -> tuple[str, Store]:
        # Two customers may come with the same `number`.
        if (own := next(self.numbers)) % 5:
            return super().write(number)
        return self.fetch(f"/uploads/file{own}", f"file{own}"), self.uploads

    def read(self) -> set[str]:
        files = (entry.key for entry in self.ledger.entries if entry.store == self.uploads)
        return super().read() | {name for name in files if self.fetch(f"/uploads/{name}") == name}

    def timeline(self) -> str:
        """Fails unless both standbys replicate."""
        states = self.exec("db", "psql -XAtc 'SELECT state FROM pg_stat_replication'").split()
        assert states == ["streaming"] * 2, states
        return self.exec("db", "psql -XAtc 'SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)'")


def audit(world: World, shop: OlderShop) -> str:
    """Returns the database's timeline, which every new primary changes."""
    assert world.recovers(120), [visitor.error for visitor in world.visitors]
    nothing_is_lost(world)
    phase(f"  the shop has {len(shop.ledger.entries)} acknowledged orders and uploads")
    return wait_for("both standbys", shop.timeline, 120)


def play(world: World) -> None:
    cluster, shop = world.cluster, OlderShop(world.cluster)
    world.applications[shop.name] = shop
    cluster.set_up()
    shop.prepare()
    cluster.must("synod deploy --no-build", shop.name)
    world.visitors += [Visitor(shop, world.stop) for _ in range(CUSTOMERS)]
    timeline = audit(world, shop)

    began, before = time.time(), len(shop.ledger.entries)
    upgrade(world, "")
    written = len(shop.ledger.entries) - before
    phase(f"  {written} writes during the {time.time() - began:.0f} s of the upgrade")
    assert written
    if audit(world, shop) != timeline:
        world.report("the database has changed its primary")
    for visitor in world.visitors:
        if visitor.last_failure > began:
            world.report(f"a request has failed {visitor.last_failure - began:.0f} s after the upgrade began: {visitor.error}")

    if sys.argv[4:] != ["upgrade"]:
        cluster.must("RELEASE=2 synod deploy --no-build", shop.name)
        assert set(shop.versions().values()) == {2}, shop.versions()
        backup(world, "")
        audit(world, shop)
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


OlderShop.build()
main(test)
