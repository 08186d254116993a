"""public_dns.py SYNOD PEERS [PHASE,...]: the public DNS follows three machines of `synod init`.

The phases are foreign, wildcard, cloudflare, reboot, follower and leader.
"""

## needs: chromium curl nft systemd-nspawn peers/deb/busybox-static peers/deb/knot peers/deb/libwrap0 peers/deb/openssh-server peers/deb/pebble peers/deb/runc peers/deb/tini peers/deb/unbound
## test: public_dns_follows_the_machines

import json
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from scenarios.harness.base import SCALE, main, run, wait_for
from scenarios.harness.booted import Booted, machines, phase
from scenarios.harness.laptop import INIT, connect
from scenarios.harness.name_servers import KNOT, SECRET, ZONE, resolve, start_cloudflare, start_name_servers, stored_records
from scenarios.harness.public import use_pebble, visit, wait_for_https

PAGE = "the-front-page"
COMPOSE = f"""
name: site
services:
  web:
    image: busybox:1
    pull_policy: never
    command: [/bin/busybox, sh, -c, "echo {PAGE} >/index.html; exec /bin/busybox httpd -f -p 8000 -h /"]
    stop_signal: SIGKILL
    deploy: {{ replicas: 3, update_config: {{ monitor: 1s }} }}
    x-synod: {{ hosts: [{ZONE}], port: 8000 }}
"""
SET = f"synod dns set {ZONE} --provider rfc2136 --server {KNOT} --key-name synod --propagation 1"
#: ARP still works, so a visitor gets no error, and has to wait.
DROP = """table inet outage {
  chain inbound { type filter hook prerouting priority -300; iifname "eth0" drop; }
  chain outbound { type filter hook postrouting priority 300; oifname "eth0" drop; }
}
"""


def curl() -> str:
    return run("curl", "-sS", "-m", "30", f"http://{ZONE}/", check=False)


def chromium() -> str:
    options = ["--headless", "--no-sandbox", "--disable-gpu", "--no-first-run", "--disable-sync", "--no-proxy-server"]
    options += ["--disable-background-networking", "--disable-component-update", "--timeout=30000", "--dump-dom"]
    options += [f"--user-data-dir={tempfile.mkdtemp(dir='.')}"]
    return run("timeout", "-s", "KILL", "40", "nice", "chromium", *options, f"http://{ZONE}/", check=False, stdin=subprocess.DEVNULL)


def timed_visit(client: Callable[[], str], origin: float) -> bool:
    began = time.monotonic()
    has_page = PAGE in client()
    print(f"  {client.__name__} at {began - origin:.0f} s: {'page' if has_page else 'NO PAGE'} after {time.monotonic() - began:.1f} s")
    return has_page


class Site:
    def __init__(self, laptop: Booted, cluster: list[Booted]) -> None:
        self.laptop, self.cluster = laptop, cluster
        self.addresses = {one.address for one in cluster}
        start_name_servers()
        self.trust = use_pebble(*cluster, name_server=KNOT)
        for machine in cluster:
            machine.write("/etc/systemd/system/synod.service.d/dns.conf", "[Service]\nEnvironment=SSL_CERT_FILE=/mnt/pebble.pem\n")
        connect(laptop, *cluster)
        laptop.run(f"{INIT} --yes")
        cluster[0].push_busybox("busybox", "1")
        laptop.write("/root/compose.yaml", COMPOSE)
        laptop.write("/root/token", SECRET)
        phase("records appear")
        laptop.refuses(f"echo d3Jvbmc= | {SET}", "cannot read the zone")
        print(laptop.run(f"{SET} <token 2>&1"))
        print(laptop.run("synod deploy 2>&1"))
        laptop.refuses("synod dns status", "no running balancer has a public address")
        for machine in cluster:
            laptop.run(f"synod dns address {machine.host_name} {machine.address}")
        self.wait_for_all()

    def status(self) -> Any:
        zones = map(json.loads, self.laptop.run("synod dns status --output json").splitlines())
        return next(one["status"] for one in zones if one["zone"] == ZONE)

    def wait_for_all(self, host: str = ZONE) -> None:
        wait_for(f"all addresses of {host}", lambda: resolve(host) == self.addresses, 90)

    def foreign(self) -> None:
        old, first = f"old.{ZONE}", self.cluster[0]
        self.laptop.refuses(f"echo d3Jvbmc= | {SET}", "earlier settings and token are restored")
        self.laptop.run(f"synod route set {old} site-web --certificate auto --detach")
        wait_for("the old host", lambda: old in self.status()["hosts"])
        assert self.status()["hosts"][old]["state"] == "foreign" and resolve(old) == {"198.18.0.99"}
        print(self.laptop.run(f"synod dns take-over {old} 2>&1"))
        # The first visitor already gets the certificate, although no HTTP challenge could have passed.
        assert PAGE in visit(self.trust, first, old)[1]
        self.wait_for_all(old)
        assert "v=spf1" in stored_records()
        assert SECRET not in first.run("synod get --prefix synod/ --output json; journalctl -u 'synod*'")
        first.run("synod role grant-application team shop --host shop.test --image busybox")
        first.run("synod user add bob --no-password && synod user grant-role bob team")
        first.run("synod credential create bob --for bob >credential")
        for command in (f"file get .dns/{ZONE}", f"dns remove {ZONE}"):
            first.refuses(f"SYNOD_CREDENTIAL=$(cat credential) synod {command}", "denied")

    def wildcard(self) -> None:
        for zone in ("uncovered.test", ZONE):
            self.laptop.run(f"synod route set '*.{zone}' site-web --certificate auto --detach")
        for machine in self.cluster:
            wait_for_https(self.trust, machine, f"any.{ZONE}", PAGE)
        self.wait_for_all(f"any.{ZONE}")
        wait_for("the reason", lambda: "none covers *.uncovered.test" in self.laptop.run("synod route certificates"))
        wait_for("the challenge's removal", lambda: stored_records().count("_acme-challenge") == 1)
        assert "of another client" in stored_records()
        self.laptop.run("synod route set '*.uncovered.test' site-web --certificate none")

    def cloudflare(self) -> None:
        options = {"ttl": 1, "proxied": True, "comment": "the shop", "tags": ["team:web"]}
        records = [{"id": "1", "name": "cloud.test", "type": "CNAME", "content": "elsewhere.test", **options}]
        command = f"synod dns set cloud.test --provider cloudflare --propagation 1 --server {start_cloudflare('right-token', records)}"
        self.laptop.run("synod route set cloud.test site-web --certificate auto --detach")
        try:
            self.laptop.refuses(f"echo wrong-token | {command}", "status 403: invalid: Bearer ***")
            assert "foreign" in self.laptop.run(f"echo right-token | {command}")
            # The authority cannot resolve this zone, so every order fails.
            self.laptop.refuses("synod dns take-over cloud.test", "no record was changed, because the certificate for cloud.test")
            assert records[0]["content"] == "elsewhere.test", records
            assert "(proxied)" in self.laptop.run("synod dns take-over cloud.test --skip-certificates")
        finally:
            self.laptop.run("synod dns remove cloud.test; synod route set cloud.test site-web --certificate none")

        addresses = [record for record in records if record["name"] == "cloud.test"]
        assert {record["content"] for record in addresses} == self.addresses, records
        assert all(options.items() <= record.items() for record in addresses), records

    def reboot(self) -> None:
        machine = self.cluster[2]
        command = self.laptop.command(f"synod machine reboot {machine.host_name} --yes --wait 2m 2>&1")
        answered = None
        with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout
            for line in process.stdout:
                # This also fills the resolver's cache just before the withdrawal.
                current = resolve(ZONE)
                phase(f"{line.strip()} {sorted(current)}")
                if line.strip().endswith(f"{machine.host_name}: reboot"):
                    answered = current
                    machine.container.wait(120 * SCALE)
                    machine.init = 0
                    machine.power_off()
                    machine.boot()
        assert process.returncode == 0 and answered == self.addresses - {machine.address}, answered

    def lose(self, is_leader: bool) -> None:
        self.wait_for_all()
        print("before the failure:")
        works = [timed_visit(client, time.monotonic()) for client in (curl, chromium)]
        writer, done = self.status()["writer"], threading.Event()
        machine = next(one for one in self.cluster if (one.host_name == writer) == is_leader)
        run(*machine.enter, "nft", "-f", "-", input=DROP)
        began = time.monotonic()
        print(f"the packets of {machine.host_name} are dropped:")
        with ThreadPoolExecutor(32) as pool:

            def keep_visiting() -> None:
                for second in range(60):
                    for client, interval in ((curl, 2), (chromium, 3)):
                        if second % interval == 0:
                            pool.submit(timed_visit, client, began)
                    if done.wait(1):
                        return

            pool.submit(keep_visiting)
            try:
                wait_for("the withdrawal", lambda: resolve(ZONE) == self.addresses - {machine.address}, 60)
                took = time.monotonic() - began
                done.set()
                phase(f"{machine.host_name} has left DNS after {took:.1f} s")
                works += [timed_visit(client, began) for client in (curl, chromium)]
            finally:
                done.set()
                pool.shutdown()
                run(*machine.enter, "nft", "delete", "table", "inet", "outage")
        assert took <= 30 * SCALE and all(works), (took, works)


def test() -> None:
    with machines("laptop", *"abc") as (laptop, *cluster):
        site, failed = Site(laptop, cluster), []
        phases: dict[str, Callable[[], None]] = {
            "foreign": site.foreign,
            "wildcard": site.wildcard,
            "cloudflare": site.cloudflare,
            "reboot": site.reboot,
            "follower": lambda: site.lose(False),
            "leader": lambda: site.lose(True),
        }
        for name in sys.argv[3].split(",") if sys.argv[3:] else list(phases):
            phase(name)
            try:
                phases[name]()
            except (AssertionError, OSError, subprocess.SubprocessError):
                failed.append(name)
                state = run(*laptop.command("synod dns status; synod route certificates"), check=False)
                print(traceback.format_exc(), state, stored_records(), sep="\n")
        assert not failed, failed


main(test)
