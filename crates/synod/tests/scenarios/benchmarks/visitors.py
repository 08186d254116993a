"""visitors.py SYNOD PEERS [WORDS]: measures HTTPS requests to nginx in a container, per CPU second of the server.

Synod has one machine. Docker has another, where HAProxy and Traefik call the container's address on its bridge. Each
proxy writes an access log. They take turns, in an order that is reversed after each round.
With WORDS, only the rows whose names contain one of them are measured.
"""

import contextlib
import json
import os
import re
import statistics
import sys
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from scenarios.harness.base import PEERS, SYNOD, Machine, main, packaged, run, start, start_cluster, wait_for
from scenarios.harness.boxes import box
from scenarios.harness.judge import Docker, Synod, build_images
from scenarios.harness.sockets import namespace_of

ARCHIVES = build_images("nginx")
HOST = "shop.example"
ROUNDS, SECONDS = 6, 2
#: The options of h2load, and the size of the file in bytes.
LOADS = {
    "HTTP/1.1, 1 kB": ("--h1 --clients=64", 1_000),
    "HTTP/1.1, 100 kB": ("--h1 --clients=64", 100_000),
    "HTTP/2, 1 kB": ("--clients=16 --max-concurrent-streams=4", 1_000),
    "HTTP/2, 100 kB": ("--clients=16 --max-concurrent-streams=4", 100_000),
}
NGINX = """
mkdir /www
for size in 1000 100000; do head -c $size /dev/urandom >/www/$size; done
echo 'user nginx; daemon off; events {} http { access_log off; sendfile on; server { listen 80; root /www; } }' >/conf
exec nginx -c /conf
"""
HAPROXY = """
global
    log stdout format raw local0
defaults
    mode http
    log global
    option httplog
    option forwardfor
    timeout connect 5s
    timeout client 60s
    timeout server 60s
listen site
    bind :8443 ssl crt both.pem alpn h2,http/1.1
    server web {address}:80
"""


@dataclass
class Stack:
    """A proxy with everything behind it."""

    name: str
    port: str
    proxy: int
    #: The network namespace of its nginx.
    container: str
    #: Whether a program belongs to its engine.
    is_engine: Callable[[Path], bool]

    def cpu_us(self) -> Counter[str]:
        """Returns the CPU time so far of its parts, with that in the kernel."""
        used: Counter[str] = Counter()
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if int(process.name) == self.proxy:
                    part = "proxy"
                elif self.is_engine((process / "exe").readlink()):
                    part = "engine"
                elif os.readlink(process / "ns/net") == self.container:
                    part = "nginx"
                else:
                    continue
                ticks = sum(map(int, (process / "stat").read_text().rpartition(")")[2].split()[11:15]))
                used[part] += ticks * 1_000_000 // os.sysconf("SC_CLK_TCK")
        return used

    def request(self, load: str, seconds: int) -> int:
        """Returns the number of responses."""
        options, size = LOADS[load]
        h2load = [str(packaged("nghttp2-client", "usr/bin/h2load")), "--tls13-ciphers=TLS_AES_128_GCM_SHA256", *options.split()]
        output = run(*h2load, f"--duration={seconds}", f"--connect-to={self.port}", f"https://{HOST}/{size}")
        found = re.search(r"([1-9]\d*) succeeded, 0 failed, 0 errored.*\n.* 2xx, 0 3xx, 0 4xx, 0 5xx", output)
        assert found and ("protocol: h2" in output) == ("HTTP/2" in load), output
        return int(found[1])

    def measure(self, load: str) -> dict[str, float]:
        """Returns each part's CPU time per request."""
        before = self.cpu_us()
        count = self.request(load, SECONDS)
        # The last lines of the log are still on their way.
        time.sleep(0.3)
        after = self.cpu_us()
        return {part: (after[part] - before[part]) / count for part in after}


def start_traefik(machine: Machine, address: str) -> int:
    routes = {
        "routers": {"site": {"rule": f"Host(`{HOST}`)", "service": "web", "tls": {"options": "default"}}},
        "services": {"web": {"loadBalancer": {"servers": [{"url": f"http://{address}"}]}}},
    }
    certificates = [{"certFile": "cert.pem", "keyFile": "key.pem"}]
    Path("routes.yaml").write_text(json.dumps({"http": routes, "tls": {"certificates": certificates}}))

    quiet = ["--global.checkNewVersion=false", "--global.sendAnonymousUsage=false"]
    options = ["--entryPoints.https.address=:9443", "--providers.file.filename=routes.yaml", "--accessLog.filePath=traefik.access"]
    return start("traefik", *machine.enter, PEERS / "traefik/bin/traefik", *quiet, *options).pid


def start_stacks() -> list[Stack]:
    [own] = start_cluster(1, "--jobs", "--job-offer=cores=4,memory=8GiB", is_apart=True)
    other = Machine(2, is_apart=True)
    web = box(NGINX, image="reference/nginx:1", pull_policy="never", restart="always")
    web["x-synod"] = {"hosts": [HOST], "port": 80}
    Path("compose.yaml").write_text(json.dumps({"name": "shop", "services": {"web": web}}))
    for site in (Synod(own.address, ARCHIVES), Docker(ARCHIVES, other)):
        site.directory = Path.cwd()
        site.apply()

    key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", "key.pem"]
    run("openssl", "req", "-x509", *key, "-subj", f"/CN={HOST}", "-addext", f"subjectAltName=DNS:{HOST}", "-out", "cert.pem")
    Path("both.pem").write_text(Path("cert.pem").read_text() + Path("key.pem").read_text())
    [container] = json.loads(run("docker", "inspect", "shop-web-1"))
    address = container["NetworkSettings"]["Networks"]["shop_default"]["IPAddress"]
    Path("haproxy.cfg").write_text(HAPROXY.format(address=address))

    tls = ["--tls-cert=cert.pem", "--tls-key=key.pem"]
    balancer = start("proxy", *own.enter, SYNOD, "proxy", "--public-listen=0.0.0.0:443", *tls)
    haproxy = start("haproxy", *other.enter, packaged("haproxy", "usr/sbin/haproxy"), "-db", "-f", "haproxy.cfg")

    def is_docker(program: Path) -> bool:
        return program.name.startswith(("docker", "containerd"))

    ours, theirs = os.readlink(namespace_of("shop-web")), os.readlink(f"/proc/{container['State']['Pid']}/ns/net")
    return [
        Stack("Synod", f"{own.address}:443", balancer.pid, ours, lambda program: program == SYNOD),
        Stack("HAProxy", f"{other.address}:8443", haproxy.pid, theirs, is_docker),
        Stack("Traefik", f"{other.address}:9443", start_traefik(other, address), theirs, is_docker),
    ]


def check_logs() -> None:
    """A line that is not written costs nothing."""
    metrics = run("nsenter", "--net=/run/netns/n1", "curl", "--silent", "127.0.0.1:8404/metrics")
    assert re.search(r"^synod_proxy_access_log_dropped_total 0$", metrics, re.MULTILINE), "Synod has dropped lines"
    assert "status=200" in run(SYNOD, "logs", "shop", "--access", "--grep=status=200", "--tail=1")
    for log in ("haproxy.log", "traefik.access"):
        assert " 200 " in run("tail", log), log


def print_tables(costs: dict[str, dict[str, list[dict[str, float]]]]) -> None:
    print("| requests per CPU second | Synod | HAProxy 2.6 | Traefik 3.7 | ratio to HAProxy (spread) | ratio to Traefik (spread) |")
    print("|---|---|---|---|---|---|")
    for load, stacks in costs.items():
        ours, *peers = ([1e6 / sum(one.values()) for one in rounds] for rounds in stacks.values())
        cells = [f"{statistics.median(rates):.0f}" for rates in (ours, *peers)]
        for peer in peers:
            ratios = [own / other for own, other in zip(ours, peer)]
            cells.append(f"**{statistics.median(ratios):.2f}** ({min(ratios):.2f} to {max(ratios):.2f})")
        print(f"| {load} | {' | '.join(cells)} |")

    print("\n| CPU µs per request: proxy, engine, nginx | Synod | HAProxy 2.6 | Traefik 3.7 |\n|---|---|---|---|")
    for load, stacks in costs.items():
        parts = [[statistics.median(one[part] for one in rounds) for part in ("proxy", "engine", "nginx")] for rounds in stacks.values()]
        print(f"| {load} | {' | '.join(', '.join(f'{us:.0f}' for us in one) for one in parts)} |")


def test() -> None:
    stacks = start_stacks()
    loads = [load for load in LOADS if any(word in load for word in sys.argv[3:] or [""])]
    for stack in stacks:
        wait_for(stack.name, partial(stack.request, loads[0], 1))

    costs: dict[str, dict[str, list[dict[str, float]]]] = {load: {stack.name: [] for stack in stacks} for load in loads}
    for load in loads:
        for _ in range(ROUNDS):
            for stack in stacks:
                costs[load][stack.name].append(stack.measure(load))
            stacks.reverse()

    check_logs()
    print_tables(costs)


if __name__ == "__main__":
    main(test)
