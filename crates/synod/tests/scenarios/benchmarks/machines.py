"""machines.py SYNOD PEERS: measures Redis between containers on two machines, by WireGuard and through the relay.

The machines are network namespaces. The relay takes over while WireGuard's port is closed. The order is A B B A.
"""

import json
import statistics
from collections import defaultdict
from pathlib import Path

from scenarios.benchmarks.throughput import ARCHIVES, COMPOSE_FILE, LOADS, redis_rate
from scenarios.harness.base import main, run, start_cluster, synod, wait_for
from scenarios.harness.judge import Synod

BLOCK = "table ip test { chain input { type filter hook input priority 0; udp dport 2380 drop; }; }"


def problems() -> int:
    return sum(len(node["problems"]) for node in json.loads(synod("network", "--output=json"))["nodes"])


def test() -> None:
    first, _ = start_cluster(2, "--jobs", "--job-offer=cores=4,memory=8GiB", is_apart=True)
    site = Synod(first.address, ARCHIVES)
    site.name, site.directory = "loads", Path.cwd()
    text = COMPOSE_FILE
    for service, node in (("server", "n1"), ("client", "n2")):
        text = text.replace(f"  {service}:\n", f"  {service}:\n    deploy: {{ placement: {{ constraints: [node.hostname == {node}] }} }}\n")
    Path("compose.yaml").write_text(text)
    site.apply()
    rates: dict[str, dict[bool, list[float]]] = defaultdict(lambda: defaultdict(list))
    for is_relayed in (False, True, True, False):
        run(*first.enter, "nft", BLOCK if is_relayed else "table ip test; delete table ip test")
        wait_for("the path", lambda: problems() == 2 * is_relayed, 60)
        for name, load in LOADS.items():
            rates[name][is_relayed].append(redis_rate(site, "server", load))

    path = json.loads(synod("network", "--output=json"))["nodes"][0]["path"]
    print(f"| load | WireGuard ({path}), requests/s | relay, requests/s | ratio (spread) |\n|---|---|---|---|")
    for name, rate in rates.items():
        routed, relayed = statistics.mean(rate[False]), statistics.mean(rate[True])
        ratios = [one / other for one in rate[False] for other in rate[True]]
        print(f"| {name} | {routed:.0f} | {relayed:.0f} | **{routed / relayed:.2f}** ({min(ratios):.2f} to {max(ratios):.2f}) |")


main(test)
