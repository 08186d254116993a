"""Measures what a call between two containers adds to a direct one, beside a call through HAProxy.

One client sends PING to Redis over one connection, again and again. The three ways take turns.
"""

import re
import statistics
from pathlib import Path

from harness import (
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
"""
HAPROXY = """
listen redis
    mode tcp
    timeout connect 5s
    timeout client 60s
    timeout server 60s
    bind 127.0.0.1:6380
    server redis 127.0.0.1:6379
"""


def microseconds(output: str) -> float:
    found = re.search(r'"PING_MBULK","([\d.]+)"', output)
    assert found, output
    return 1e6 / float(found[1])


def test() -> None:
    start_cluster(1, "--jobs")
    start_docker("--bridge=none", "--iptables=false")
    client = packaged("redis-tools", "usr/bin/redis-benchmark")
    server = packaged("redis-tools", "usr/bin/redis-check-rdb")
    build_image("redis", {"bin/redis-server": server, "bin/redis-benchmark": client})
    Path("app").mkdir()
    Path("app/Dockerfile").write_text("FROM redis\n")
    Path("app/compose.yaml").write_text(COMPOSE_FILE)
    synod("deploy", "app/compose.yaml")
    Path("redis-server").symlink_to(server)
    start("redis", "./redis-server", *SERVER)
    Path("haproxy.cfg").write_text(HAPROXY)
    start("haproxy", packaged("haproxy", "usr/sbin/haproxy"), "-f", "haproxy.cfg")
    wait_for("Redis behind HAProxy", lambda: "PONG" in run(client.with_name("redis-cli"), "-p", "6380", "ping"))

    in_container = ["job", "run", "--like=latency-server", "--command", "redis-benchmark"]
    rounds = [
        (
            microseconds(run(client, *BENCHMARK)),
            microseconds(run(client, "-p", "6380", *BENCHMARK)),
            microseconds(synod(*in_container, "-h", "server", *BENCHMARK)),
        )
        for _ in range(ROUNDS)
    ]
    direct, haproxy, relays = map(statistics.median, zip(*rounds))
    print(f"a direct call takes {direct:.0f} µs; HAProxy adds {haproxy - direct:.0f} µs")
    ratio = (relays - direct) / (haproxy - direct)
    print(f"a call between containers adds {relays - direct:.0f} µs, {ratio:.2f} times as much")


main(test)
