"""scenarios.certificates.no_authority SYNOD PEERS: while the authority is unreachable, a host that asks
for a certificate is not served, and the command fails. The same command then succeeds."""

## needs: curl nft openssl peers/deb/busybox-static peers/deb/pebble peers/deb/runc
## test: site_without_its_certificate_is_not_served_and_the_command_fails

import json
from pathlib import Path

from scenarios.harness.base import SYNOD, key_pair, main, run, start, start_cluster, synod, wait_for
from scenarios.harness.boxes import box, push_box, serve
from scenarios.harness.cases import attempt
from scenarios.harness.pebble import OPTIONS, point, start_pebble

HOST, WILDCARD = "shop.example", "*.wild.example"
#: The second balancer has no HTTPS listener.
BALANCERS = ["127.0.1.1", "127.0.1.2"]
DEPLOY = ["deploy", "compose.yaml", "--min-healthy-time=1s"]


def start_balancer(address: str, *options: str) -> None:
    ports = {"listen": 8080, "public-listen": 80, "pages": 8404, "dns": 8600}
    start(address, SYNOD, "proxy", *(f"--{flag}={address}:{port}" for flag, port in ports.items()), *options)


def visit(address: str, host: str) -> str:
    return run("curl", "-sS", "--include", "--header", f"Host: {host}", f"http://{address}")


def test() -> None:
    [node] = start_cluster(1, "--jobs", "--job-offer=cores=4,memory=8GiB", is_apart=True)
    push_box(f"{node.address}:9000", key_pair())
    start_pebble(3_600)
    wait_for("the DNS server", lambda: point(HOST, BALANCERS[0]))
    run("nft", "add table inet cut; add chain inet cut out { type filter hook output priority 0; tcp dport 14000 reject with tcp reset; }")
    start_balancer(BALANCERS[0], f"--https-listen={BALANCERS[0]}:443", *OPTIONS)
    start_balancer(BALANCERS[1])

    web = box(f"mkdir /www; echo welcome >/www/index.html; {serve('/www')}", image="box:1", pull_policy="never")
    services = {"web": web | {"x-synod": {"port": 80, "hosts": [HOST], "certificate": "auto"}}}
    Path("compose.yaml").write_text(json.dumps({"name": "shop", "services": services}))
    for command in (DEPLOY, [*DEPLOY, "--output=json"], ["route", "set", WILDCARD, "shop-web", "--certificate=auto"]):
        is_done, said = attempt(*command)
        print(said)
        assert not is_done and "HTTPS does not work for" in said and "order failed" in said, said

    synod("route", "set", "plain.example", "shop-web")
    for address in BALANCERS:
        wait_for("a host without a certificate", lambda: "welcome" in visit(address, "plain.example"))  # noqa: B023
        for host in (HOST, f"{HOST.upper()}.:80", "a.wild.example", "a.wild.example."):
            page = visit(address, host)
            assert " 503 " in page and "welcome" not in page, (address, host, page)

    run("nft", "delete table inet cut")
    assert f"https://{HOST}" in synod(*DEPLOY)
    wait_for("HTTPS", lambda: "welcome" in run("curl", "-fsSk", "--resolve", f"{HOST}:443:{BALANCERS[0]}", f"https://{HOST}"), 2)
    assert " 308 " in visit(BALANCERS[0], HOST) and " 503 " in visit(BALANCERS[1], HOST)


main(test)
