"""The public side of booted machines: an authority for their certificates, and visitors."""

import http.client
import itertools
import socket
import ssl
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from scenarios.harness.base import SCALE, url_host, wait_for
from scenarios.harness.booted import GATEWAY, Booted
from scenarios.harness.pebble import start_pebble

ACME_SETTINGS = """[Service]
Environment=SYNOD_ACME_DIRECTORY=https://{}:14000/dir SYNOD_ACME_CACERT=/mnt/pebble.pem
"""


def use_pebble(*machines: Booted, address: str = GATEWAY, name_server: str = "") -> ssl.SSLContext:
    """Makes pebble the machines' authority. Returns a context that trusts what it issues."""
    context = start_pebble(3_600, address, name_server)
    Path("share/pebble.pem").write_text(Path("pebble.pem").read_text())
    for machine in machines:
        machine.write("/etc/systemd/system/synod-proxy.service.d/acme.conf", ACME_SETTINGS.format(url_host(address)))
    return context


def visit(context: ssl.SSLContext, machine: Booted, host: str) -> tuple[int, str]:
    """Returns the status and the body of a host's first page, over HTTPS."""
    with closing(http.client.HTTPConnection(host)) as connection:
        plain = socket.create_connection((machine.address, 443), SCALE)
        plain.settimeout(15 * SCALE)
        connection.sock = context.wrap_socket(plain, server_hostname=host)
        connection.request("GET", "/")
        response = connection.getresponse()
        return response.status, response.read().decode()


def wait_for_https(context: ssl.SSLContext, machine: Booted, host: str, text: str) -> None:
    wait_for(f"{host} at {machine.host_name}", lambda: text in visit(context, machine, host)[1], 60)


@contextmanager
def traffic(context: ssl.SSLContext, machines: list[Booted], *hosts: str) -> Iterator[None]:
    """Visits the hosts all the time, and fails if a visit does. As a browser does with DNS records, a
    visitor tries the next machine if it cannot connect, or if the connection breaks."""
    counts: Counter[str] = Counter()
    failures: list[str] = []
    stop = threading.Event()

    def visit_any(host: str, first: int) -> None:
        reasons = []
        for machine in machines[first:] + machines[:first]:
            try:
                status, body = visit(context, machine, host)
            except (OSError, http.client.HTTPException) as error:
                reasons.append(f"{machine.host_name}: {error!r}")
                continue
            if status != 200:
                failures.append(f"{time.strftime('%T')} {host} at {machine.host_name}: {status} {body[:200]}")
            counts["retried" if reasons else "direct"] += 1
            return
        failures.append(f"{host}: {reasons}")

    def repeat(host: str, first: int) -> None:
        while not stop.wait(0.25):
            visit_any(host, first)

    pairs = itertools.product(hosts, range(len(machines)))
    threads = [threading.Thread(target=repeat, args=pair, daemon=True) for pair in pairs]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join()
    print(f"visits: {dict(counts)}, {len(failures)} failed")
    assert counts["direct"] and not failures, failures[:10]
