"""disaster.py SYNOD PEERS: the shop, WordPress and Gitea lose all machines under traffic.

One command, which is killed at five random points, brings them back with HTTPS. PostgreSQL lacks at most 90 s.
"""

## needs: curl mmdebstrap nft ssh systemd-nspawn peers/deb/busybox-static peers/deb/libwrap0 peers/deb/openssh-server peers/deb/pebble peers/deb/runc peers/deb/tini
## test: shop_wordpress_and_gitea_return_after_the_loss_of_all_machines

import http.client
import random
import re
import socket
import ssl
import threading
import time
from contextlib import closing
from functools import partial

from scenarios.harness.base import ROOT, SCALE, SYNOD, main, wait_for
from scenarios.harness.booted import Booted, phase
from scenarios.harness.laptop import start_webhook
from scenarios.harness.pebble import point
from scenarios.harness.public import use_pebble
from scenarios.machines.replicated_shop import ReplicatedShop, edit
from scenarios.year.applications import Application, Blog, Forge, Shop
from scenarios.year.cluster import Cluster
from scenarios.year.visitor import Visitor

RESTORE = "synod init --from-backup recovery.json root@d root@e root@f --yes"
DATABASE_LOSS_MAX = 90
LOGS = ROOT / "target/disaster"


class SecureCluster(Cluster):
    """Its visitors use HTTPS. DNS keeps leading to the first machine, so its successors must have the old certificates."""

    context: ssl.SSLContext

    def rent(self, file_system: str = "ext4") -> Booted:
        server = super().rent(file_system)
        if len(self.servers) == 3:
            self.context = use_pebble(*self.servers)
            start_webhook()
        elif len(self.servers) > 3:
            settings = "/etc/systemd/system/synod-proxy.service.d/acme.conf"
            server.write(settings, (self.servers[0].root / settings[1:]).read_text())
        return server

    def request(self, first: int, path: str, body: bytes | None, headers: dict[str, str], seconds: float) -> tuple[int, bytes]:
        with closing(http.client.HTTPConnection(headers["Host"])) as connection:
            plain = socket.create_connection((self.members[first % 3].address, 443), SCALE)
            plain.settimeout(seconds * SCALE)
            connection.sock = self.context.wrap_socket(plain, server_hostname=headers["Host"])
            connection.request("GET" if body is None else "POST", path, body, headers)
            response = connection.getresponse()
            return response.status, response.read()


def deploy(application: Application) -> None:
    cluster = application.cluster
    wait_for("the DNS server", lambda: point(f"{application.name}.example", cluster.members[0].address))
    application.prepare()
    for file in application.directory.glob("compose*.yaml"):
        edit(file, r"x-synod: \{ hosts", "x-synod: { certificate: auto, hosts")
    cluster.must("synod deploy --no-build", application.name)
    application.install()


def audit(visitors: list[Visitor]) -> None:
    since = time.time()
    for visitor in visitors:
        application = visitor.application
        wait_for(f"visits of {application.name}", partial(visitor.works_since, since), 120)
        lost = application.ledger.audit(application.read)
        assert not lost, lost
        phase(f"  {application.name} has its {len(application.ledger.entries)} writes")


def kill_at_random(laptop: Booted, seen: set[str]) -> None:
    """Kills the restore a few steps after those that earlier runs have reached."""
    due = len(seen) + random.randint(4, 10)

    def is_due(line: str) -> bool:
        seen.add(re.sub(r"\d+", "", line))
        return len(seen) >= due

    if laptop.run_or_kill(RESTORE, is_due) is not None:
        phase("  it has finished first, so its repetition is killed")
        assert laptop.run_or_kill(RESTORE, bool) is None


def play(cluster: Cluster, stop: threading.Event) -> None:
    cluster.set_up()
    shop, *others = applications = [kind(cluster) for kind in (ReplicatedShop, Blog, Forge)]
    visitors = []
    for application in applications:
        deploy(application)
        visitors.append(Visitor(application, stop))
    audit(visitors)
    began = time.time()
    print(cluster.must("synod backup create && synod backup recovery-file recovery.json").output)
    ended, spares = time.time(), [cluster.rent() for _ in range(3)]
    time.sleep(max(0, ended + DATABASE_LOSS_MAX + 10 - time.time()))

    phase("all machines are lost, and so are the projects and the login")
    lost = time.time()
    for machine in cluster.members:
        machine.power_off()
    cluster.laptop.run("rm -r shop blog forge aws .config")
    shop.ledger.accept_loss("db", lost - DATABASE_LOSS_MAX)
    for entry in (entry for other in others for entry in other.ledger.entries):
        entry.may_be_lost |= entry.acknowledged >= began
    seen: set[str] = set()
    for _ in range(5):
        kill_at_random(cluster.laptop, seen)
    print(cluster.must(RESTORE).output)
    cluster.members = spares
    audit(visitors)
    last = max(entry.acknowledged for entry in shop.ledger.entries if entry.sent < lost)
    phase(f"PostgreSQL lacks {lost - last:.0f} s")
    assert last > ended, "no order came from the WAL archive"


def test() -> None:
    cluster, stop = SecureCluster(SYNOD, set()), threading.Event()
    try:
        play(cluster, stop)
    finally:
        stop.set()
        LOGS.mkdir(parents=True, exist_ok=True)
        cluster.close(LOGS)


for one in (Shop, Blog, Forge):
    one.build()
main(test)
