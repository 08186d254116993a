"""throughput.py SYNOD PEERS [WORDS]: measures the reference application and Redis under Synod and Docker.

Each engine has a machine of its own, which is a network namespace. The HTTP client and the outside
Redis run on a third. Only one engine runs containers at a time, in the order A B B A.
With WORDS, only the rows whose names contain one of them are measured.
"""

import contextlib
import os
import re
import statistics
import sys
from collections import Counter, defaultdict
from pathlib import Path

from scenarios.harness.base import SYNOD, Machine, main, packaged, run, start, start_cluster, wait_for
from scenarios.harness.judge import OUTSIDE, REFERENCE, Docker, Site, Synod, build_images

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
#: redis-benchmark looks a name up for each connection. This load shows what that costs.
BY_ADDRESS = {"a connection for each request, without a look-up": LOADS["a connection for each request"]}
ADDRESS = "$(nslookup -type=a server. | tail -2 | cut -d' ' -f2)"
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
# The CPU time on Synod's machine, by page and by what used it.
TICKS: dict[str, Counter[str]] = defaultdict(Counter)
NODE, KEEPERS, FORWARDING = "node", "keepers, user space", "keepers in the kernel"


def selected(group: str, loads: dict[str, str]) -> list[tuple[str, str]]:
    rows = [(f"{group}: {name}", load) for name, load in loads.items()]
    return [row for row in rows if any(word in row[0] for word in sys.argv[3:] or [""])]


def cpu_ticks() -> Counter[str]:
    """Returns the CPU time so far of Synod's processes, and of those in containers."""
    ticks: Counter[str] = Counter()
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            user, kernel, *children = map(int, (process / "stat").read_text().rpartition(")")[2].split()[11:15])
            program = (process / "exe").readlink()
            if os.readlink(process / "ns/pid") != os.readlink("/proc/self/ns/pid"):
                ticks["containers"] += user + kernel + sum(children)
            elif program == SYNOD and b"\0server\0" in (process / "cmdline").read_bytes():
                ticks[NODE] += user + kernel
            elif program == SYNOD:
                ticks.update({KEEPERS: user, FORWARDING: kernel})
    return ticks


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


def measure_pages(site: Site, pages: list[tuple[str, str]]) -> None:
    site.name, site.directory = "shop", REFERENCE
    site.deploy()
    site.exec("web", "head -c 10000 /dev/zero >/uploads/file")
    http_rate(site, "/", 2)
    for row, path in pages:
        before = cpu_ticks()
        RATES[row][type(site).__name__].append(http_rate(site, path, 6))
        if isinstance(site, Synod):
            TICKS[row] += cpu_ticks() - before
    site.down()


def measure_redis(site: Site, loads: list[tuple[str, str, str]]) -> None:
    site.name, site.directory = "loads", Path("loads").resolve()
    site.apply()
    wait_for("Redis", lambda: "PONG" in site.exec("client", "redis-cli -h server ping"))
    for row, host, load in loads:
        RATES[row][type(site).__name__].append(redis_rate(site, host, load))
    site.down()


def print_cpu_shares() -> None:
    parts = [NODE, KEEPERS, FORWARDING]
    print(f"\n| share of the CPU time | {' | '.join(parts)} | recording, at most |\n|---|---|---|---|---|")
    for row, ticks in TICKS.items():
        node, keepers, forwarding = (100 * ticks[part] / ticks.total() for part in parts)
        shares = f"{node:.1f} % | {keepers:.1f} % | {forwarding:.1f} % | **{node + keepers:.1f} %**"
        print(f"| {row.partition(': ')[2]} | {shares} |")


def test() -> None:
    [machine] = start_cluster(1, "--jobs", "--job-offer=cores=4,memory=8GiB", is_apart=True)
    ours, peer = Synod(machine.address, ARCHIVES), Docker(ARCHIVES, Machine(2, is_apart=True))
    Path("loads").mkdir()
    Path("loads/compose.yaml").write_text(COMPOSE_FILE)
    Path("redis-server").symlink_to(packaged("redis-tools", "usr/bin/redis-check-rdb"))
    start("redis", "./redis-server", *SERVER)
    pages = selected("reference application", PAGES)
    loads = [(row, host, load) for place, host in TARGETS.items() for row, load in selected(f"Redis {place}", LOADS)]
    loads += [(row, ADDRESS, load) for row, load in selected("Redis between containers", BY_ADDRESS)]
    for site, runs in [(ours, 1), (peer, 2), (ours, 1)]:
        if pages:
            measure_pages(site, pages * runs)
        if loads:
            measure_redis(site, loads * runs)

    print("| load | Synod, requests/s | Docker 20.10, requests/s | ratio (spread) |\n|---|---|---|---|")
    for load, rates in RATES.items():
        synod, docker = statistics.mean(rates["Synod"]), statistics.mean(rates["Docker"])
        ratios = [one / other for one in rates["Synod"] for other in rates["Docker"]]
        print(f"| {load} | {synod:.0f} | {docker:.0f} | **{synod / docker:.2f}** ({min(ratios):.2f} to {max(ratios):.2f}) |")
    if pages:
        print_cpu_shares()


if __name__ == "__main__":
    main(test)
