"""A zone in Knot behind a caching resolver, and a stand-in for Cloudflare's API."""

import json
import math
import socket
import ssl
import threading
import time
import uuid
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

from scenarios.harness.base import packaged, run, start, wait_for
from scenarios.harness.booted import GATEWAY

ZONE = "site.test"
KNOT = f"{GATEWAY}:53"
SECRET = "b25seSBmb3IgdGhlIHRlc3RzIG9mIHB1YmxpYyBETlM="
RECORDS = f"""$TTL 5
@ SOA ns admin 1 3600 600 86400 2
@ NS ns
@ TXT "v=spf1 -all"
ns A {GATEWAY}
old A 198.18.0.99
_acme-challenge TXT "of another client"
"""
#: These make a transfer span several messages.
FILLERS = "".join(f"filler-{number} TXT {'x' * 200}\n" for number in range(400))


def write_settings() -> None:
    here = Path.cwd()
    Path(f"{ZONE}.zone").write_text(RECORDS + FILLERS)
    Path("knot.conf").write_text(f"""
server:
  rundir: {here}
  listen: {GATEWAY}@53
log:
  - target: stderr
    any: info
database:
  storage: {here}
key:
  - id: synod
    algorithm: hmac-sha256
    secret: {SECRET}
acl:
  - id: synod
    key: synod
    action: [update, transfer]
zone:
  - domain: {ZONE}
    storage: {here}
    acl: synod
""")
    # The stub for the root replaces the built-in root hints.
    Path("unbound.conf").write_text(f"""
server:
  interface: 127.0.0.1
  directory: "{here}"
  username: ""
  chroot: ""
  pidfile: ""
  use-syslog: no
  do-ip6: no
  module-config: iterator
  local-zone: "." refuse
  local-zone: "{ZONE}." transparent
stub-zone:
  name: "."
  stub-addr: {GATEWAY}
stub-zone:
  name: "{ZONE}"
  stub-addr: {GATEWAY}
""")
    run(packaged("knot", "usr/sbin/knotc"), "-c", "knot.conf", "conf-check")
    run(packaged("unbound", "usr/sbin/unbound-checkconf"), "unbound.conf")


def start_name_servers() -> None:
    """Makes the resolver that of the script and its programs."""
    write_settings()
    start("knot", packaged("knot", "usr/sbin/knotd"), "-c", "knot.conf")
    wait_for("Knot", stored_records)
    start("unbound", packaged("unbound", "usr/sbin/unbound"), "-d", "-c", "unbound.conf")
    Path("resolv.conf").write_text("nameserver 127.0.0.1\n")
    # With systemd-resolved, it is a link into /run, which is the script's own and empty.
    target = Path("/etc/resolv.conf").resolve()
    if target.is_relative_to("/run"):
        target.parent.mkdir(parents=True, exist_ok=True)
        target.touch()
    run("mount", "--bind", "resolv.conf", target)
    wait_for("the resolver", lambda: resolve(f"ns.{ZONE}"))


def stored_records() -> str:
    lines = run(packaged("knot", "usr/sbin/knotc"), "-s", Path("knot.sock").resolve(), "zone-read", ZONE).splitlines()
    return "\n".join(line for line in lines if "filler" not in line)


def resolve(host: str) -> set[str]:
    return {str(found[4][0]) for found in socket.getaddrinfo(f"{host}.", None)}


@dataclass
class Limits:
    """Those of a free zone at Cloudflare. While the rate limit is exceeded, every call gets the status 429."""

    records_max: int = 200
    #: Short pages make a small zone need several. Synod reads only four.
    page_size: int = 3
    blocked_until: float = 0
    blocked_calls: int = 0

    def seconds_blocked(self) -> int:
        return max(0, math.ceil(self.blocked_until - time.monotonic()))


def start_cloudflare(token: str, records: list[dict[str, Any]], address: str = GATEWAY, given_limits: Limits | None = None) -> str:
    """Serves one zone in pages of three records, with the certificate of pebble's server. Returns the URL."""
    limits = given_limits or Limits()

    class Handler(BaseHTTPRequestHandler):
        def answer(self, status: int, **fields: object) -> None:
            body = json.dumps({"success": status == 200, **fields}).encode()
            self.send_response(status)
            if status == 429:
                self.send_header("Retry-After", str(limits.seconds_blocked()))
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def is_blocked(self) -> bool:
            if not limits.seconds_blocked():
                return False

            limits.blocked_calls += 1
            self.answer(429, errors=[{"code": 971, "message": "Please wait and consider throttling your request speed"}])
            return True

        def do_GET(self) -> None:
            if self.is_blocked():
                return

            url, login = urlsplit(self.path), self.headers["Authorization"]
            if login != f"Bearer {token}":
                self.answer(403, errors=[{"message": f"invalid: {login}"}])
            elif url.path == "/zones":
                self.answer(200, result=[{"id": "z"}])
            else:
                size = limits.page_size
                end = size * int(parse_qs(url.query)["page"][0])
                self.answer(200, result=records[end - size : end], result_info={"total_pages": math.ceil(len(records) / size)})

        def do_POST(self) -> None:
            assert (self.path, self.headers["Authorization"]) == ("/zones/z/dns_records/batch", f"Bearer {token}")
            batch = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            if self.is_blocked():
                return
            if len(records) - len(batch["deletes"]) + len(batch["posts"]) > limits.records_max:
                self.answer(400, errors=[{"code": 81045, "message": "Record quota exceeded."}])
                return

            records[:] = [one for one in records if {"id": one["id"]} not in batch["deletes"]]
            for post in batch["posts"]:
                defaults: dict[str, Any] = {"proxied": False, "comment": None, "tags": [], "settings": {}}
                automatic_ttl = {"ttl": 1} if post.get("proxied") else {}
                records.append({"id": uuid.uuid4().hex, **defaults, **post, **automatic_ttl})
            self.answer(200)

        def log_message(self, *_: object) -> None:
            pass

    server, context = HTTPServer((address, 8443), Handler), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("pebble.pem", "pebble.key")
    server.socket = context.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"https://{address}:8443"
