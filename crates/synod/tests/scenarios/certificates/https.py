"""Let's Encrypt's test server issues a certificate and renews it, although the balancer that is
renewing it is killed, together with a node. A host that it cannot validate is reported."""

## needs: curl openssl peers/deb/pebble
## test: certificate_is_issued_and_renewed_although_the_renewing_balancer_dies

import http.client
import os
import socket
import ssl
import subprocess
import time
from pathlib import Path

from scenarios.harness.base import SCALE, SYNOD, main, start, start_cluster, synod, wait_for
from scenarios.harness.pebble import OPTIONS, point, start_pebble

HOST, UNREACHABLE = "shop.example", "elsewhere.example"
LIFETIME_S = int(40 * SCALE)
# The CA reaches both balancers' port 80 at the address that its DNS server names.
BALANCERS = ["127.0.1.1", "127.0.1.2"]


def start_balancer(address: str) -> subprocess.Popen[bytes]:
    ports = {"listen": 8080, "public-listen": 80, "https-listen": 443, "pages": 8404, "dns": 8600}
    listeners = [f"--{flag}={address}:{port}" for flag, port in ports.items()]
    return start(address, SYNOD, "proxy", *listeners, *OPTIONS, "--acme-email=ops@example.com")


def serial(context: ssl.SSLContext, address: str) -> str:
    """Requests a page by HTTPS, and returns the serial number of the verified certificate."""
    plain = socket.create_connection((address, 443), 10 * SCALE)
    with context.wrap_socket(plain, server_hostname=HOST) as stream:
        stream.sendall(f"GET /health HTTP/1.1\r\nHost: {HOST}\r\n\r\n".encode())
        assert stream.recv(5) == b"HTTP/"
        return str((stream.getpeercert() or {})["serialNumber"])


def orders(address: str) -> int:
    return Path(f"{address}.log").read_text().count("ordering a certificate")


def test() -> None:
    Path("seal").write_text("k" * 32 + os.urandom(16).hex())
    Path("seal").chmod(0o600)
    machines = start_cluster(3, "--sealing-key-file=seal")
    context = start_pebble(LIFETIME_S)
    balancers = {address: start_balancer(address) for address in BALANCERS}
    wait_for("the DNS server", lambda: point(HOST, BALANCERS[0]))
    synod("route", "set", HOST, "web", "--certificate=auto", "--detach")
    first = wait_for("a certificate", lambda: serial(context, BALANCERS[0]))
    wait_for("the other balancer", lambda: serial(context, BALANCERS[1]) == first)
    assert sum(map(orders, BALANCERS)) == 1

    for address in BALANCERS:
        connection = http.client.HTTPConnection(address)
        connection.request("POST", "/cart?item=1", "x", {"Host": HOST})
        response = connection.getresponse()
        assert (response.status, response.headers["Location"]) == (
            308,
            f"https://{HOST}/cart?item=1",
        )
    assert "PRIVATE KEY" in synod("file", "get", f".acme/certificate/{HOST}")
    for path in (path for path in Path("n1.synod").rglob("*") if path.is_file()):
        assert b"PRIVATE KEY" not in path.read_bytes(), path

    # An order takes more than a second, so the kill interrupts it.
    before, deadline = {address: orders(address) for address in BALANCERS}, time.time() + LIFETIME_S
    while not (renewing := [one for one in BALANCERS if orders(one) > before[one]]):
        assert time.time() < deadline, "no balancer renews the certificate"
        time.sleep(0.05)
    balancers.pop(renewing[0]).kill()
    machines[0].node.kill()
    (survivor,) = balancers
    point(HOST, survivor)
    # Each handshake until then must succeed, so the old certificate must not run out.
    while serial(context, survivor) == first:
        time.sleep(0.2)
    assert orders(survivor) == before[survivor] + 1

    point(UNREACHABLE, "127.0.2.1")
    synod("route", "set", UNREACHABLE, "web", "--certificate=auto", "--detach")
    wanted = f"The certificate for {UNREACHABLE} is not issued yet, and the last ACME order failed"
    report = wait_for("a warning", lambda: wanted in (out := synod("explain", check=False)) and out)
    print(report, synod("route", "certificates"))
    assert "the CA reports connection" in " ".join(str(report).split())
    point(UNREACHABLE, survivor)
    synod("route", "set", UNREACHABLE, "web", "--certificate=auto", "--detach")
    wait_for("a retry", lambda: "failed" not in synod("route", "certificates", "--output=json"))
    synod("route", "set", UNREACHABLE, "web", "--certificate=none")
    assert UNREACHABLE not in synod("route", "certificates")


main(test)
