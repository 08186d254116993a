"""scenarios.certificates.previews SYNOD PEERS: 34 hosts on three dual-stack machines share the records and the
certificate of their wildcard, in a free zone of a stand-in for Cloudflare's API. Its rate limit pauses all calls.
"""

## needs: curl openssl peers/deb/pebble
## test: previews_share_their_wildcard_and_the_dns_providers_limits_are_kept

import json
import os
import secrets
import socket
import ssl
import threading
import time
from functools import partial
from pathlib import Path
from typing import Any

from scenarios.harness.base import SCALE, SYNOD, get, main, start, start_cluster, synod, wait_for
from scenarios.harness.name_servers import Limits, start_cloudflare
from scenarios.harness.pebble import OPTIONS, point, publish_text, start_pebble

ZONE, TOKEN = "shop.example", "the-token"
WILDCARD = f"*.{ZONE}"
PREVIEWS = [f"pr-{number}.{ZONE}" for number in range(34)]
BALANCERS = {"a": "127.0.1.1", "b": "127.0.1.2", "c": "127.0.1.3"}
RECORDS: list[dict[str, Any]] = [{"id": "1", "name": f"old.{ZONE}", "type": "A", "content": "192.0.2.99", "ttl": 1}]
LIMITS = Limits(page_size=20)


def keep_publishing_challenges() -> None:
    """Copies the zone's challenges to the DNS server that the authority asks."""
    published = set()
    while True:
        for record in list(RECORDS):
            if record["name"].startswith("_acme-challenge.") and record["id"] not in published:
                publish_text(record["name"], record["content"].strip('"'))
                published.add(record["id"])
        time.sleep(0.1)


def publish_addresses(machine: str, number: int) -> bool:
    synod("dns", "address", machine, f"203.0.113.{number}", f"2001:db8::{number}")
    return True


def start_balancers() -> None:
    for number, (machine, address) in enumerate(BALANCERS.items(), 1):
        named = ["unshare", "--uts", "sh", "-c", 'hostname "$0" && exec "$@"', machine]
        listeners = [f"--listen={address}:8080", f"--public-listen={address}:80", f"--https-listen={address}:443"]
        start(machine, *named, SYNOD, "proxy", *listeners, f"--pages={address}:8404", f"--dns={address}:8600", *OPTIONS)
        wait_for("the balancer", partial(publish_addresses, machine, number))


def orders() -> int:
    return sum(Path(f"{machine}.log").read_text().count("ordering a certificate") for machine in BALANCERS)


def addresses_at(name: str) -> int:
    return sum(record["name"] == name and record["type"] != "TXT" for record in RECORDS)


def status() -> Any:
    return json.loads(synod("dns", "status", "--output=json", check=False).splitlines()[0])["status"]


def certified_names(trust: ssl.SSLContext, address: str, host: str) -> list[str]:
    with socket.create_connection((address, 443), 10 * SCALE) as plain, trust.wrap_socket(plain, server_hostname=host) as connection:
        certificate: Any = connection.getpeercert()
        return [name for _, name in certificate["subjectAltName"]]


def previews_share_the_wildcard(trust: ssl.SSLContext) -> None:
    # The first previews arrive while the wildcard's order is under way.
    for host in (WILDCARD, *PREVIEWS):
        synod("route", "set", host, "web", "--certificate=auto", "--detach")
    wait_for("the wildcard", lambda: synod("route", "certificates").count("that of its wildcard") == len(PREVIEWS), 60)
    wait_for("the records", lambda: all(status()["hosts"].get(host, {}).get("state") == "published" for host in PREVIEWS))

    for address in BALANCERS.values():
        assert wait_for("HTTPS", partial(certified_names, trust, address, PREVIEWS[-1])) == [WILDCARD]
    assert orders() == 1
    assert addresses_at(WILDCARD) == 6 and not any(map(addresses_at, PREVIEWS)), RECORDS


def rate_limit_pauses_all_calls() -> None:
    hosts = [f"{name}.eu.{ZONE}" for name in ("api", "www", "mail")]
    LIMITS.blocked_until = time.monotonic() + 12 * SCALE
    for host in hosts:
        synod("route", "set", host, "web")
        wait_for("the reason", lambda: "rate limit" in (status()["error"] or ""))

    wait_for("the records after the pause", lambda: all(addresses_at(host) == 6 for host in hosts))
    assert LIMITS.blocked_calls == 1, LIMITS


def foreign_records_are_counted() -> None:
    synod("route", "set", f"old.{ZONE}", "web")
    wait_for("the alert's metric", lambda: "synod_dns_foreign_hosts 1" in get("127.0.0.1:2379", "/metrics"))
    assert addresses_at(f"old.{ZONE}") == 1


def preview_outlives_the_wildcard(trust: ssl.SSLContext) -> None:
    last = PREVIEWS[-1]
    for host in PREVIEWS[:-1]:
        synod("route", "set", host, "web", "--certificate=none")
        synod("route", "remove", host)

    point(last, BALANCERS["a"])
    synod("route", "set", WILDCARD, "web", "--certificate=none")
    synod("route", "remove", WILDCARD)
    wait_for("its own records", lambda: addresses_at(last) == 6)
    wait_for("its own certificate", lambda: certified_names(trust, BALANCERS["b"], last) == [last], 60)


def test() -> None:
    trust = start_pebble(86_400)
    url = start_cloudflare(TOKEN, RECORDS, "127.0.0.1", LIMITS)
    threading.Thread(target=keep_publishing_challenges, daemon=True).start()

    os.environ["SSL_CERT_FILE"] = str(Path("pebble.pem").resolve())
    Path("sealing.key").write_text(secrets.token_hex(32))
    Path("sealing.key").chmod(0o600)
    start_cluster(1, "--sealing-key-file=sealing.key")
    start_balancers()
    synod("dns", "set", ZONE, "--provider=cloudflare", "--propagation=1", f"--server={url}", input=TOKEN)

    previews_share_the_wildcard(trust)
    rate_limit_pauses_all_calls()
    foreign_records_are_counted()
    preview_outlives_the_wildcard(trust)


main(test)
