"""Measures what a call between two containers adds to a direct one, beside a call through HAProxy.

One client sends PING to Redis over one connection, again and again. The three ways take turns.
The client runs on the server's machine, and then on another. Machines are network namespaces.
"""

import re
import statistics
from pathlib import Path

from scenarios.harness.base import (
    Machine,
    build_image,
    main,
    packaged,
    run,
    start,
    start_cluster,
    start_docker,
    synod,
    wait_for,
)

ROUNDS, CALLS = 7, 10_000
BENCHMARK = ["-c", "1", "-n", str(CALLS), "-t", "ping_mbulk", "--csv"]
SERVER = ["--protected-mode", "no", "--appendonly", "no"]
COMPOSE_FILE = f"""
name: latency
services:
  server:
    build: .
    command: redis-server {" ".join(SERVER)}
    deploy:
      placement:
        constraints: [node.hostname == n1]
"""
HAPROXY = """
listen redis
    mode tcp
    timeout connect 5s
    timeout client 60s
    timeout server 60s
    bind 127.0.0.1:6380
    server redis {address}:6379
"""


def microseconds(output: str) -> float:
    found = re.search(r'"PING_MBULK","([\d.]+)"', output)
    assert found, output
    return 1e6 / float(found[1])


def test() -> None:
    machines = start_cluster(2, "--jobs", is_apart=True)
    start_docker("--bridge=none", "--iptables=false")
    client = packaged("redis-tools", "usr/bin/redis-benchmark")
    server = packaged("redis-tools", "usr/bin/redis-check-rdb")
    build_image("redis", {"bin/redis-server": server, "bin/redis-benchmark": client})
    Path("app").mkdir()
    Path("app/Dockerfile").write_text("FROM redis\n")
    Path("app/compose.yaml").write_text(COMPOSE_FILE)
    synod("deploy", "app/compose.yaml")
    Path("redis-server").symlink_to(server)
    address = machines[0].address
    start("redis", *machines[0].enter, "./redis-server", *SERVER)
    Path("haproxy.cfg").write_text(HAPROXY.format(address=address))

    def measure(place: str, machine: Machine) -> None:
        haproxy = packaged("haproxy", "usr/sbin/haproxy")
        start(f"haproxy-{machine.name}", *machine.enter, haproxy, "-f", "haproxy.cfg")
        ping = [*machine.enter, str(client.with_name("redis-cli")), "-p", "6380", "ping"]
        wait_for("Redis behind HAProxy", lambda: "PONG" in run(*ping))
        job = ["job", "run", "--like=latency-server", f"--where=node={machine.name}", "--command"]
        rounds = [
            (
                microseconds(run(*machine.enter, client, "-h", address, *BENCHMARK)),
                microseconds(run(*machine.enter, client, "-p", "6380", *BENCHMARK)),
                microseconds(synod(*job, "redis-benchmark", "-h", "server", *BENCHMARK)),
            )
            for _ in range(ROUNDS)
        ]
        direct, proxied, relayed = map(statistics.median, zip(*rounds))
        ratio = (relayed - direct) / (proxied - direct)
        ratios = [(one - direct) / (other - direct) for _, other, one in rounds]
        print(
            f"| {place} | {direct:.0f} | {proxied - direct:.0f} | {relayed - direct:.0f} "
            f"| **{ratio:.2f}** ({min(ratios):.2f} to {max(ratios):.2f}) |"
        )

    print("| client | direct call, µs | added by HAProxy, µs | added by Synod, µs | ratio (spread) |")
    print("|---|---|---|---|---|")
    measure("on the server's machine", machines[0])
    measure("on another machine", machines[1])


main(test)
