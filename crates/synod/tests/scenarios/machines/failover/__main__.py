"""Kills, pauses and cuts off the machines of WordPress and Gitea, whose volumes fail over.

WordPress may run on a and b, and Gitea on c and b, so one is checked and copied while the other loses its machine.
A round's line has the seconds from the fault to the first write (`served`) and to a checked site with a new copy
(`standby`), and the time between the first and the last lost write (`loss`).

An interrupt of the process group prints the summary. With TEST_HOLD set, an unexpected error leaves the machines up.
"""

## needs: curl mkfs.xfs mmdebstrap nft ssh systemd-nspawn peers/deb/busybox-static peers/deb/libwrap0 peers/deb/openssh-server peers/deb/runc peers/deb/tini
## test: volumes_of_wordpress_and_gitea_fail_over_after_each_kind_of_fault --rounds=3 --size=50
## test: volumes_of_wordpress_and_gitea_fail_over_thirty_times
##   alone
##   level: year

import argparse
import os
import random
import shutil
import signal
import statistics
import sys
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from scenarios.harness.base import ROOT, SCALE, SYNOD, main, run
from scenarios.harness.booted import NO_METADATA, PATH, Booted, phase
from scenarios.harness.laptop import INIT, WEBHOOK, connect, start_webhook
from scenarios.machines.failover.faults import KINDS
from scenarios.machines.failover.rounds import Round
from scenarios.machines.failover.sites import Gitea, Site, WordPress
from scenarios.year.applications import Blog, Forge
from scenarios.year.cluster import Cluster

LOGS = ROOT / "target/failover"

parser = argparse.ArgumentParser(prog="scenarios.machines.failover SYNOD PEERS", description=__doc__)
parser.add_argument("--rounds", type=int, default=30, help="the number of faults (default: 30)")
parser.add_argument("--size", type=int, default=1000, metavar="MB", help="the data added to each application (default: 1000)")
parser.add_argument("--seed", type=int, default=1, help="chooses the order of each three faults (default: 1)")
parser.add_argument("--file-system", choices=("xfs", "ext4"), default="xfs", help="ext4 cannot clone files, so its copies are rarer (default: xfs)")
parser.add_argument("--no-reboot", action="store_true", help="leave out the `synod machine reboot` before the faults")
options = parser.parse_args(sys.argv[3:])
if options.rounds < 0 or not 1 <= options.size <= 3000:
    parser.error("--rounds must not be negative, and --size must be from 1 to 3000")


class Trial:
    def __init__(self) -> None:
        self.cluster = Cluster(SYNOD, set())
        self.chat = start_webhook()
        self.sites: list[Site] = []
        self.rounds: list[Round] = []
        self.began = time.monotonic()

    def set_up(self) -> None:
        cluster = self.cluster
        cluster.laptop.boot()
        connect(cluster.laptop)
        a, b, c = cluster.members = [cluster.rent(options.file_system) for _ in range(3)]
        cluster.must(f"{INIT} --yes --notify {WEBHOOK} && synod backup decline")
        self.sites = [WordPress(Blog(cluster), a, b), Gitea(Forge(cluster), c, b)]
        with ThreadPoolExecutor() as pool:
            started = []
            for site in self.sites:
                site.application.prepare()
                started.append(pool.submit(site.set_up, options.size * 1_000_000))
            for one in started:
                one.result()
        # Installers do not sync their files.
        run("sync", "--file-system", *(one.disk.directory for one in cluster.members))
        phase("waiting for the first copies")

    def ready_victims(self) -> list[Booted]:
        """Returns the machines with volumes that no check and no first copy needs, the longest spared first."""
        recently = time.time() - 15
        ready = [
            site
            for site in self.sites
            if site.is_checked.is_set() and site.writers.first_since(recently, *self.cluster.members) and site.has_standbys()
        ]
        needed = {machine for site in self.sites if site not in ready for machine in site.machines}
        last_faults = {one.victim: one.began for one in self.rounds}
        holders = (one for one in self.cluster.members if one not in needed and any(site.volumes_on(one) for site in ready))
        return sorted(holders, key=lambda one: last_faults.get(one, 0))

    def next_round(self, number: int, kind: str) -> Round:
        deadline = time.monotonic() + 360 * SCALE
        while not (victims := self.ready_victims()):
            assert time.monotonic() < deadline, f"no site is ready: {[(one.volumes, one.writers.errors) for one in self.sites]}"
            time.sleep(1)
        self.rounds.append(Round(number, kind, victims[0], self.cluster, self.sites, self.chat))
        return self.rounds[-1]

    def play(self) -> None:
        if not options.no_reboot:
            self.next_round(0, "reboot").reboot()
        chance = random.Random(options.seed)
        for first in range(0, options.rounds, len(KINDS)):
            during_copy = KINDS[first // len(KINDS) % len(KINDS)]
            for index, kind in zip(range(first, options.rounds), chance.sample(KINDS, len(KINDS))):
                self.next_round(index + 1, kind).fail(kind == during_copy)
        for one in self.rounds:
            one.checks.join()
        for site in self.sites:
            site.refresh()
            lost = site.audit()
            assert not lost, f"{site.name} has lost writes after its last fault: {lost[:5]}"

    def summarize(self) -> bool:
        """Returns whether nothing was found."""
        checked = [one for one in self.rounds if one.checks.ident and not one.checks.is_alive() and one.kind in KINDS]
        cut_copies = sum(one.has_cut_copy for one in checked)
        print(f"\n{len(checked)} of {options.rounds} faults checked, {cut_copies} during a copy, in {(time.monotonic() - self.began) / 60:.1f} min")
        for site in self.sites:
            ledger = site.writers.ledger
            print(f"{site.name}: {len(ledger)} writes acknowledged, of which {sum(one.is_file for one in ledger)} files; {len(site.lost)} lost")
            for kind in KINDS:
                times = [outcome.seconds for one in checked for outcome in one.outcomes if one.kind == kind and outcome.site is site]
                series = {name: [one[name] for one in times if name in one] for name in ("served", "loss", "standby")}
                cells = (f"{name} {statistics.median(values):.0f}/{max(values):.0f} s" for name, values in series.items() if values)
                print(f"  {len(times)} x {kind}, median/worst: {', '.join(cells) or 'none'}")
        findings = [finding.splitlines()[0][:300] for one in self.rounds for finding in one.findings]
        if len(checked) >= len(KINDS) and not cut_copies:
            findings.append("no fault has hit a copy")
        print(f"{len(findings)} findings", *findings, f"the logs are in {LOGS}", sep="\n")
        return not findings

    def hold(self) -> None:
        enter = f"nsenter -a -t $(pgrep -P $(pgrep -P {os.environ['TEST_OUTER_PID']}))"
        for one in (self.cluster.laptop, *self.cluster.servers):
            shell = f"{enter} nsenter -a -t {one.init} env -i -C /root PATH={PATH} HOME=/root {NO_METADATA} sh"
            print(f"{one.host_name}: {shell if one.init else 'off'}")
        print(f"the machines stay up until: {enter} kill -INT {os.getpid()}")
        while True:
            signal.pause()

    def close(self) -> None:
        LOGS.mkdir(parents=True, exist_ok=True)
        (LOGS / "chat.log").write_bytes(b"\n".join(self.chat))
        if Path("commands.log").exists():
            shutil.copy("commands.log", LOGS)
        for machine in (self.cluster.laptop, *self.cluster.servers):
            # An interrupt also reaches `systemd-nspawn`, which then halts its machine.
            with suppress(ProcessLookupError):
                machine.power_off()
            machine.init = 0
        self.cluster.close(LOGS)


def interrupt(*_: object) -> None:
    """A second interrupt must not cut the summary short, or leave a machine frozen."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    raise KeyboardInterrupt


def test() -> None:
    signal.signal(signal.SIGINT, interrupt)
    trial = Trial()
    try:
        try:
            trial.set_up()
            trial.play()
        finally:
            for site in trial.sites:
                site.writers.stop.set()
            has_passed = trial.summarize()
    except Exception:
        if os.environ.get("TEST_HOLD"):
            traceback.print_exc()
            trial.hold()
        raise
    finally:
        trial.close()
    sys.exit(0 if has_passed else 1)


Blog.build()
Forge.build()
os.environ.setdefault("TEST_OUTER_PID", str(os.getpid()))
# The process outside the namespaces must outlast an interrupt, to wait for the summary and to delete the disks.
signal.signal(signal.SIGINT, signal.SIG_IGN)
main(test)
