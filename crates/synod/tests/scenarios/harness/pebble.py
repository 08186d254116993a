"""Let's Encrypt's test server, with a DNS server of its own."""

import http.client
import json
import os
import ssl
from pathlib import Path

from scenarios.harness.base import packaged, run, start, url_host, wait_for

OPTIONS = ["--acme-directory=https://127.0.0.1:14000/dir", "--acme-cacert=pebble.pem"]


def point(host: str, address: str) -> bool:
    connection = http.client.HTTPConnection("127.0.0.1:8055")
    for path in ("/clear-a", "/add-aaaa" if ":" in address else "/add-a"):
        connection.request("POST", path, json.dumps({"host": f"{host}.", "addresses": [address]}))
        connection.getresponse().read()
    return True


def publish_text(name: str, text: str) -> None:
    connection = http.client.HTTPConnection("127.0.0.1:8055")
    connection.request("POST", "/set-txt", json.dumps({"host": f"{name}.", "value": text}))
    connection.getresponse().read()


def start_pebble(lifetime_s: int, address: str = "127.0.0.1", name_server: str = "") -> ssl.SSLContext:
    """Starts the CA and its DNS server. Returns a context that trusts what it issues."""
    key = [
        "-newkey",
        "ec",
        "-pkeyopt",
        "ec_paramgen_curve:P-256",
        "-nodes",
        "-keyout",
        "pebble.key",
    ]
    names = f"subjectAltName=IP:127.0.0.1,IP:{address}"
    extensions = ["-addext", names, "-addext", "basicConstraints=CA:false"]
    run("openssl", "req", "-x509", *key, "-subj", "/CN=pebble", *extensions, "-out", "pebble.pem")
    settings = {
        "listenAddress": f"{url_host(address)}:14000",
        "managementListenAddress": "127.0.0.1:15000",
        "certificate": "pebble.pem",
        "privateKey": "pebble.key",
        "httpPort": 80,
        "tlsPort": 443,
        "certificateValidityPeriod": lifetime_s,
    }
    Path("pebble.json").write_text(json.dumps({"pebble": settings}))
    program, dns = packaged("pebble", "usr/bin/pebble"), "127.0.0.1:8053"
    unused = ["-http01=", "-https01=", "-tlsalpn01=", "-defaultIPv6=", *(["-defaultIPv4="] if ":" in address else [])]
    start("dns", f"{program}-challtestsrv", *unused, f"-dns01={dns}", "-management=127.0.0.1:8055")
    # Every order needs a challenge.
    behaviour = {"PEBBLE_VA_NOSLEEP": "1", "PEBBLE_AUTHZREUSE": "0"}
    start("pebble", program, "-config=pebble.json", f"-dnsserver={name_server or dns}", env=os.environ | behaviour)
    fetch = [
        "curl",
        "--silent",
        "--fail",
        "--cacert",
        "pebble.pem",
        "https://127.0.0.1:15000/roots/0",
    ]
    return ssl.create_default_context(cadata=wait_for("pebble", lambda: run(*fetch)))
