"""Let's Encrypt's test server issues a certificate and renews it, although the balancer that is
renewing it is killed, together with a node. A host that it cannot validate is reported."""

import http.client
import json
import os
import socket
import ssl
import subprocess
import time
from pathlib import Path

from harness import SCALE, SYNOD, main, packaged, run, start, start_cluster, synod, wait_for

HOST, UNREACHABLE = "shop.example", "elsewhere.example"
LIFETIME_S = int(40 * SCALE)
# The CA reaches both balancers' port 80 at the address that its DNS server names.
BALANCERS = ["127.0.1.1", "127.0.1.2"]


def point(host: str, address: str) -> None:
    connection = http.client.HTTPConnection("127.0.0.1:8055")
    for path in ("/clear-a", "/add-a"):
        connection.request("POST", path, json.dumps({"host": f"{host}.", "addresses": [address]}))
        connection.getresponse().read()


def start_pebble() -> ssl.SSLContext:
    """Starts the CA and its DNS server. Returns a context that trusts what it issues."""
    key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", "ca.key"]
    extensions = ["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:false"]
    run("openssl", "req", "-x509", *key, "-subj", "/CN=pebble", *extensions, "-out", "ca.pem")
    settings = {
        "listenAddress": "127.0.0.1:14000",
        "managementListenAddress": "127.0.0.1:15000",
        "certificate": "ca.pem",
        "privateKey": "ca.key",
        "httpPort": 80,
        "tlsPort": 443,
        "certificateValidityPeriod": LIFETIME_S,
    }
    Path("pebble.json").write_text(json.dumps({"pebble": settings}))
    program, dns = packaged("pebble", "usr/bin/pebble"), "127.0.0.1:8053"
    unused = ["-http01=", "-https01=", "-tlsalpn01=", "-defaultIPv6="]
    start("dns", f"{program}-challtestsrv", *unused, f"-dns01={dns}", "-management=127.0.0.1:8055")
    # Every order needs a challenge.
    behaviour = {"PEBBLE_VA_NOSLEEP": "1", "PEBBLE_AUTHZREUSE": "0"}
    start("pebble", program, "-config=pebble.json", f"-dnsserver={dns}", env=os.environ | behaviour)
    fetch = ["curl", "--silent", "--fail", "--cacert", "ca.pem", "https://127.0.0.1:15000/roots/0"]
    return ssl.create_default_context(cadata=wait_for("pebble", lambda: run(*fetch)))


def start_balancer(address: str) -> subprocess.Popen[bytes]:
    ports = {"listen": 8080, "public-listen": 80, "https-listen": 443, "pages": 8404, "dns": 8600}
    listeners = [f"--{flag}={address}:{port}" for flag, port in ports.items()]
    authority = ["--acme-directory=https://127.0.0.1:14000/dir", "--acme-cacert=ca.pem"]
    return start(address, SYNOD, "proxy", *listeners, *authority, "--acme-email=ops@example.com")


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
    context = start_pebble()
    balancers = {address: start_balancer(address) for address in BALANCERS}
    wait_for("the DNS server", lambda: point(HOST, BALANCERS[0]) is None)
    synod("route", "set", HOST, "web", "--certificate=auto")
    first = wait_for("a certificate", lambda: serial(context, BALANCERS[0]))
    wait_for("the other balancer", lambda: serial(context, BALANCERS[1]) == first)
    assert sum(map(orders, BALANCERS)) == 1

    for address in BALANCERS:
        connection = http.client.HTTPConnection(address)
        connection.request("POST", "/cart?item=1", "x", {"Host": HOST})
        response = connection.getresponse()
        assert (response.status, response.headers["Location"]) == (308, f"https://{HOST}/cart?item=1")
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
    synod("route", "set", UNREACHABLE, "web", "--certificate=auto")
    wanted = f"The certificate for {UNREACHABLE} is not issued yet, and the last order failed"
    report = wait_for("a warning", lambda: wanted in (out := synod("explain", check=False)) and out)
    print(report, synod("route", "certificates"))
    assert "the CA reports connection" in " ".join(str(report).split())
    point(UNREACHABLE, survivor)
    synod("route", "set", UNREACHABLE, "web", "--certificate=auto")
    wait_for("a retry", lambda: "failed" not in synod("route", "certificates", "--output=json"))
    synod("route", "set", UNREACHABLE, "web", "--certificate=none")
    assert UNREACHABLE not in synod("route", "certificates")


main(test)
