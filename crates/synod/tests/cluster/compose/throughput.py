"""throughput.py SYNOD PEERS: measures the reference application and Redis under Synod and Docker.

Each engine has a machine of its own, which is a network namespace. The HTTP client and the outside
Redis run on a third. Only one engine runs containers at a time, in the order A B B A.
"""

import re
import statistics
from collections import defaultdict
from pathlib import Path

from harness import Machine, main, packaged, run, start, start_cluster, wait_for
from judge import OUTSIDE, REFERENCE, Docker, Site, Synod, build_images

ARCHIVES = build_images()
PAGES = {
    "a page that queries PostgreSQL": "/",
    "a page without a query": "/up",
    "a file from nginx": "/media/file",
}
LOADS = {
    "one client": "-c 1 -n 30000 -t get",
    "32 clients": "-c 32 -n 100000 -t get",
    "a connection for each request": "-c 8 -n 5000 -t get -k 0",
    "values of 1 MB": "-c 4 -n 500 -t set,get -d 1000000",
}
TARGETS = {"between containers": "server", "outbound": OUTSIDE}
SERVER = ["--protected-mode", "no", "--save", ""]
COMPOSE_FILE = f"""
name: loads
x-redis: &redis
  image: reference/redis:1
  pull_policy: never
  stop_grace_period: 1s
services:
  server:
    <<: *redis
    command: {["redis-server", *SERVER]}
  client:
    <<: *redis
    command: sleep 3600
    depends_on: [server]
"""
# The requests per second of each run, by load and engine.
RATES: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))


def http_rate(site: Site, path: str, seconds: int) -> float:
    wrk = packaged("wrk", "usr/bin/wrk")
    output = run(wrk, "-t1", "-c8", f"-d{seconds}", "--timeout=10s", f"http://{site.address}{path}")
    found = re.search(r"Requests/sec: +([\d.]+)", output)
    assert found and "Non-2xx" not in output and "Socket errors" not in output, output
    return float(found[1])


def redis_rate(site: Site, host: str, load: str) -> float:
    # All loads use one key, which an earlier load may have left with a large value.
    output = site.exec("client", f"redis-cli -h {host} flushall && redis-benchmark -h {host} {load} --csv")
    rates = [float(rate) for rate in re.findall(r'^"[GS]ET","([\d.]+)"', output, re.MULTILINE)]
    assert rates, output
    return statistics.harmonic_mean(rates)


def measure(site: Site, runs: int) -> None:
    engine = type(site).__name__
    site.name, site.directory = "shop", REFERENCE
    site.deploy()
    site.exec("web", "head -c 10000 /dev/zero >/uploads/file")
    http_rate(site, "/", 2)
    for name, path in list(PAGES.items()) * runs:
        RATES[f"reference application: {name}"][engine].append(http_rate(site, path, 6))
    site.down()

    site.name, site.directory = "loads", Path("loads").resolve()
    site.apply()
    wait_for("Redis", lambda: "PONG" in site.exec("client", "redis-cli -h server ping"))
    for place, host in list(TARGETS.items()) * runs:
        for name, load in LOADS.items():
            RATES[f"Redis {place}: {name}"][engine].append(redis_rate(site, host, load))
    site.down()


def test() -> None:
    [machine] = start_cluster(1, "--jobs", "--job-offer=cores=4,memory=8GiB", is_apart=True)
    ours, peer = Synod(machine.address, ARCHIVES), Docker(ARCHIVES, Machine(2, is_apart=True))
    Path("loads").mkdir()
    Path("loads/compose.yaml").write_text(COMPOSE_FILE)
    Path("redis-server").symlink_to(packaged("redis-tools", "usr/bin/redis-check-rdb"))
    start("redis", "./redis-server", *SERVER)
    for site, runs in [(ours, 1), (peer, 2), (ours, 1)]:
        measure(site, runs)

    print("| load | Synod, requests/s | Docker 20.10, requests/s | ratio (spread) |\n|---|---|---|---|")
    for load, rates in RATES.items():
        synod, docker = statistics.mean(rates["Synod"]), statistics.mean(rates["Docker"])
        ratios = [one / other for one in rates["Synod"] for other in rates["Docker"]]
        print(f"| {load} | {synod:.0f} | {docker:.0f} | **{synod / docker:.2f}** ({min(ratios):.2f} to {max(ratios):.2f}) |")


main(test)
