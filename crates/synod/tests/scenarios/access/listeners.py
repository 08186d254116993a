"""scenarios.access.listeners SYNOD PEERS CLUSTER: each listener of a cluster gives strangers exactly what
the table "What strangers get" in docs/reference/http.md says, and the table has no other listener."""

## needs: curl nft openssl systemd-nspawn peers/deb/busybox-static peers/deb/runc peers/deb/tini peers/patroni/bin/python
## test: every_listener_gives_strangers_only_what_the_manual_says_up up
## test: every_listener_gives_strangers_only_what_the_manual_says_demo demo
## test: every_listener_gives_strangers_only_what_the_manual_says_server server
## test: every_listener_gives_strangers_only_what_the_manual_says_init init
## test: every_listener_gives_strangers_only_what_the_manual_says_package package
## test: every_listener_gives_strangers_only_what_the_manual_says_compose compose
## test: every_listener_gives_strangers_only_what_the_manual_says_kubernetes kubernetes

import os
import re
import sys
from dataclasses import dataclass
from pathlib import Path

from scenarios.access import manifests, shop
from scenarios.access.probes import SECURE_SITE, SITE, Listener, Visitor, discover, visit
from scenarios.harness.base import ROOT, STOP_AT_EXIT, SYNOD, Machine, key_pair, main, run, start, synod, wait_for
from scenarios.harness.booted import DOWNLOAD, GATEWAY, Booted, machines
from scenarios.harness.boxes import push_box
from scenarios.harness.local import local_cluster
from scenarios.harness.sockets import network_of

OTHER_USER = 1501
DYNAMIC_PORTS = range(23000, 27000)
NO_AUTHORITY = f"[Service]\nEnvironment=SYNOD_ACME_DIRECTORY=https://{GATEWAY}:14000/dir\n"
DEPLOY = "deploy compose.yaml --min-healthy-time=1s"


@dataclass
class Row:
    name: str
    #: For another user, a browser, and another machine.
    gets: list[set[str]]

    def covers(self, listener: Listener) -> bool:
        kind = {"UDP": "udp", "Unix": "unix"}.get(self.name.split()[0], "tcp")
        port = listener.port
        # The second and the third node of `synod up` add 20000 and 30000 to each port.
        port = port % 10000 if 20000 < port < 40000 and port not in DYNAMIC_PORTS else port

        ranges = re.findall(r"(\d+)(?: to (\d+))?", self.name)
        has_port = any(int(first) <= port <= int(last or first) for first, last in ranges)
        return kind == listener.kind and (has_port or kind == "unix")


def read_table(cluster: str) -> list[Row]:
    section = (ROOT / "docs/reference/http.md").read_text().split("## What strangers get")[1].split("\n## ")[0]
    lines = [[cell.strip() for cell in line.strip("|").split("|")] for line in section.splitlines() if line.startswith("|")]
    rows = [cells for cells in lines if len(cells) == 5 and cluster in cells[0].replace("`", "").split(", ")]
    return [Row(name, [set(cell.split(", ")) - {"nothing"} for cell in cells]) for _, name, *cells in rows]


def walk(cluster: str, pid: int, address: str) -> None:
    """Visits the listeners of the machine that has this process and this address."""
    rows, listeners = read_table(cluster), discover(pid)
    faults = [f"the table lacks {one}" for one in listeners if not any(row.covers(one) for row in rows)]
    faults += [f"nothing listens at {row.name}" for row in rows if not any(map(row.covers, listeners))]

    visitors = {
        "another user": Visitor(pid, OTHER_USER),
        "a browser": Visitor(pid, 0, is_browser=True),
        "another machine": Visitor(os.getpid(), OTHER_USER, target=address),
    }
    for column, (who, visitor) in enumerate(visitors.items()):
        for listener, gets in visit(visitor, listeners):
            expected = next((row.gets[column] for row in rows if row.covers(listener)), set())
            if gets != expected:
                faults.append(f"{who} gets {sorted(gets)} instead of {sorted(expected)} at {listener}")

    print(f"{cluster}: visited {len(listeners)} listeners")
    assert listeners and not faults, "\n" + "\n".join(faults)


def up() -> None:
    machine = Machine(1, is_apart=True)
    with local_cluster(*machine.enter, SYNOD, "up", "--jobs", "--", "--job-offer=cores=4,memory=8GiB"):
        pid = int(run("ip", "netns", "pids", machine.name).split()[0])
        with network_of(pid):
            push_box("127.0.0.1:9000", key_pair())
            Path("compose.yaml").write_text(shop.project())
            synod(*DEPLOY.split())
        walk("up", pid, machine.address)

        # Without this, a probe that could never succeed would pass for a closed door.
        own = {(one.kind, one.port): gets for one, gets in visit(Visitor(pid, 0), discover(pid))}
        assert all("control" in own[one] for one in [("tcp", 2379), ("tcp", 2380), ("tcp", 8404), ("tcp", 8500), ("unix", 0)]), own


def demo() -> None:
    machine = Machine(1, is_apart=True)
    with local_cluster(*machine.enter, SYNOD, "demo"):
        walk("demo", int(run("ip", "netns", "pids", machine.name).split()[0]), machine.address)


def server() -> None:
    machine = Machine(1, is_apart=True)
    STOP_AT_EXIT.append(node := start("node", *machine.enter, SYNOD, "server", "--jobs"))
    run_job = [*machine.enter, str(SYNOD), "job", "run", "--cores=0.1", "--command", "echo", "ran"]
    wait_for("the owner's job", lambda: "ran" in run(*run_job))
    walk("server --jobs", node.pid, machine.address)


def deploy_shop(machine: Booted) -> None:
    machine.push_busybox("box", "1")
    machine.write("/root/compose.yaml", shop.project())
    machine.run(f"synod {DEPLOY}")


def check_tasks(machine: Booted) -> None:
    """A job reads no key, and finds none among its variables."""
    files = "/etc/synod/cluster.pem /etc/synod/worker.env /var/lib/synod/tls/node.key /var/lib/synod/member-token"
    files += " /var/lib/synod-container-worker/identity/worker.key /proc/1/environ"
    machine.run(f"ls {files}")

    script = f"id -un; for file in {files}; do ! cat $file 2>/dev/null || echo READ $file; done; env"
    said = machine.run(f"synod job run --cores 0.1 --command sh -c '{script}'")
    assert said.startswith("synod-task\n") and not re.search("READ|SYNOD_JOIN|SYNOD_KEY|planted", said), said
    machine.refuses("synod job run --cores 0.1 --run-as root --command id", "runs programs only as synod-task")


def check_visitors(machine: Booted) -> None:
    """No container takes a visitor for a neighbour, whatever the visitor claims."""

    def seen(host: str) -> dict[str, list[str]]:
        claims = [f"-H{name}: 10.0.0.1" for name in ("X-Forwarded-For", "X_Forwarded_For", "X-Real-IP", "X_Real_IP")]
        page = run("curl", "-fsS", *claims, "--header", f"Host: {host}", f"http://{machine.address}/cgi-bin/env")
        assert "=10.0.0.1\n" not in page, page
        return {name: re.findall(f"^{name}=(.*)", page, re.MULTILINE) for name in ("REMOTE_ADDR", "HTTP_X_FORWARDED_FOR", "HTTP_X_REAL_IP")}

    routed = seen(SITE)
    assert routed["HTTP_X_FORWARDED_FOR"] == routed["HTTP_X_REAL_IP"] == [GATEWAY], routed
    assert "127.0.0.1" not in routed["REMOTE_ADDR"][0], routed

    machine.write("/root/compose.yaml", shop.project(front=shop.web_server("front", ports=["80:80"])))
    machine.run(f"synod {DEPLOY}")
    assert GATEWAY in wait_for("the published port", lambda: seen("any.test"))["REMOTE_ADDR"][0]


def init() -> None:
    with machines("a") as (machine,):
        machine.write("/etc/systemd/system/synod-proxy.service.d/acme.conf", NO_AUTHORITY)
        machine.run(f"{DOWNLOAD} init --yes")
        deploy_shop(machine)
        names = f"-subj /CN={SECURE_SITE} -addext subjectAltName=DNS:{SECURE_SITE} -addext basicConstraints=CA:false"
        machine.run(f"openssl req -x509 -newkey rsa:2048 -nodes -keyout site.key -out site.pem {names}")
        machine.run(f"synod route set {SECURE_SITE} shop-web --certificate-file site.pem --certificate-key site.key")
        wait_for("HTTPS", lambda: run("curl", "-fsSk", "--resolve", f"{SECURE_SITE}:443:{machine.address}", f"https://{SECURE_SITE}"))

        walk("init", machine.init, machine.address)
        check_tasks(machine)
        check_visitors(machine)


def package() -> None:
    """Starts all units with the package's files, to which only the worker's token and a key are added."""
    with machines("a") as (machine,):
        machine.install_package()
        machine.write("/etc/systemd/system/synod-proxy.service.d/acme.conf", NO_AUTHORITY)
        machine.refuses("timeout 20 setpriv --reuid synod synod server --config /etc/synod/synod.toml", "synod admin cluster-file")
        for line in re.findall(r"^#     (.*)", (ROOT / "deploy/synod.toml").read_text(), re.MULTILINE):
            machine.run(line)

        machine.run("apt-get update && apt-get install --yes runc && systemctl start synod")
        # This one comes first in the path, and makes the test's commands root.
        machine.write("/usr/sbin/synod", '#!/bin/sh\nSYNOD_CLUSTER_FILE=/etc/synod/cluster.pem exec /usr/bin/synod "$@"\n')
        token = machine.run("chmod +x /usr/sbin/synod && synod admin join-token create").strip()
        machine.run(f"printf 'SYNOD_JOIN={token}\\nAWS_SECRET_ACCESS_KEY=planted\\n' >>/etc/synod/worker.env")
        machine.run("systemctl start synod-container-worker synod-proxy")
        wait_for("the worker", lambda: "ready" in machine.run("synod machine list"))

        walk("the package", machine.init, machine.address)
        check_tasks(machine)


def compose() -> None:
    machine = manifests.start_compose()
    walk("compose.yaml", machine.node.pid, machine.address)


def kubernetes() -> None:
    machine = manifests.start_kubernetes()
    walk("kubernetes.yaml", machine.node.pid, machine.address)


main({case.__name__: case for case in (up, demo, server, init, package, compose, kubernetes)}[sys.argv[3]])
