"""scenarios.certificates.behind_proxy SYNOD PEERS: a site behind a stand-in for Cloudflare gets its certificate, and
its visitors' addresses. Its route's options hold.

The stand-in follows Cloudflare's documents on request headers, encryption modes and "Always Use HTTPS".
"""

## needs: curl openssl peers/deb/busybox-static peers/deb/pebble peers/deb/runc
## test: site_behind_cloudflare_has_its_certificate_its_visitors_and_its_options

import http.client
import json
import socket
import ssl
import threading
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from scenarios.harness.base import SCALE, SYNOD, key_pair, main, run, start, start_cluster, synod, wait_for
from scenarios.harness.boxes import box, check, push_box, serve
from scenarios.harness.pebble import OPTIONS, point, start_pebble
from scenarios.teams.route_access import say
from scenarios.teams.routes import USER

HOST, PASSED_ON = "shop.example", 2525
BALANCER, EDGE, VISITOR, STAFF = "127.0.1.1", "127.0.2.1", "127.0.3.1", "127.0.3.2"
#: In Cloudflare's ranges. It exists only in this test's network namespace.
EGRESS = "173.245.48.1"
COPY = "synod/acme/front-proxy"
PROGRAM = f"""mkdir -p /tmp/www/cgi-bin /tmp/www/admin; echo welcome >/tmp/www/index.html; echo secret >/tmp/www/admin/index.html
printf '#!/bin/sh\\necho Content-Type: text/plain; echo; echo $HTTP_X_FORWARDED_FOR $HTTP_X_FORWARDED_PROTO' >/tmp/www/cgi-bin/who
chmod +x /tmp/www/cgi-bin/who
nc -ll -p 25 -e head -n 1 &
{serve("/tmp/www")}"""


def unverified() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


class Cloudflare(BaseHTTPRequestHandler):
    is_flexible = False

    def answer(self, status: int, headers: list[tuple[str, str]], body: bytes = b"") -> None:
        self.send_response_only(status)
        for name, value in headers:
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self) -> None:
        if not isinstance(self.connection, ssl.SSLSocket):
            self.answer(301, [("Location", f"https://{HOST}{self.path}")])
            return

        visitor = self.client_address[0]
        headers = {name.lower(): value for name, value in self.headers.items()}
        hops = filter(None, [headers.get("x-forwarded-for"), visitor])
        headers |= {"x-forwarded-for": ",".join(hops), "cf-connecting-ip": visitor, "x-forwarded-proto": "https"}

        with closing(http.client.HTTPConnection(HOST)) as origin:
            plain = socket.create_connection((BALANCER, 80 if self.is_flexible else 443), 10 * SCALE, (EGRESS, 0))
            try:
                origin.sock = plain if self.is_flexible else unverified().wrap_socket(plain, server_hostname=HOST)
            except ssl.SSLError:
                self.answer(525, [])
                return

            origin.request("GET", self.path, headers=headers)
            response = origin.getresponse()
            self.answer(response.status, [pair for pair in response.getheaders() if pair[0] != "transfer-encoding"], response.read())


def start_cloudflare() -> None:
    run("ip", "address", "add", f"{EGRESS}/32", "dev", "lo")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("pebble.pem", "pebble.key")

    for port in (80, 443):
        server = ThreadingHTTPServer((EDGE, port), Cloudflare)
        if port == 443:
            server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()


def visit(path: str, *options: str, at: str = EDGE, client: str = VISITOR, host: str = HOST) -> str:
    curl = ["curl", "-q", "-sik", "--noproxy", "*", "--max-time", "20", "--path-as-is", "--interface", client]
    return run(*curl, "--resolve", f"{host}:443:{at}", *options, f"https://{host}{path}", check=False)


def deploy(**options: object) -> str:
    settings = {"port": 80, "hosts": [HOST], "certificate": "auto"} | options
    web = box(PROGRAM, image="box:1", pull_policy="never", healthcheck=check("true"))
    mail = web | {"ports": [f"{PASSED_ON}:25"], "x-synod": {"every_machine": [PASSED_ON], "proxy_protocol": [PASSED_ON]}}

    Path("compose.yaml").write_text(json.dumps({"name": "shop", "services": {"web": web | {"x-synod": settings}, "mail": mail}}))
    return say("deploy", "compose.yaml", "--min-healthy-time=1s")


def certificate_of(host: str) -> dict[str, object]:
    rows = map(json.loads, synod("route", "certificates", "--output=json").splitlines())
    return next(dict(row) for row in rows if row["host"] == host)


def certificate_arrives_through_the_proxy() -> None:
    synod("route", "set", HOST, "shop-web", "--certificate=auto", "--detach")
    wait_for("the failed order", lambda: "525" in str(certificate_of(HOST)["problem"]))

    assert "Cloudflare" in synod("route", "behind-proxy", "cloudflare")
    wait_for("the health check", lambda: "200 OK" in run("curl", "-q", "-si", "--noproxy", "*", f"http://{BALANCER}/.well-known/synod/health"))
    assert not visit("/", at=BALANCER), "a visitor got the placeholder"

    synod("route", "set", HOST, "shop-web", "--certificate=auto", "--detach")
    wait_for("the certificate", lambda: certificate_of(HOST)["not_after"])


def visitors_keep_their_addresses() -> None:
    forged = ["--header", "X-Forwarded-For: 198.51.100.6", "--header", "CF-Connecting-IP: 198.51.100.6"]
    for is_flexible, address in ((False, EDGE), (True, EDGE), (True, BALANCER)):
        Cloudflare.is_flexible = is_flexible
        answer = visit("/cgi-bin/who", *forged, at=address)
        assert answer.split()[-2:] == [VISITOR, "https"], answer

    def first_line() -> bytes:
        with socket.create_connection((BALANCER, PASSED_ON), 10 * SCALE, (VISITOR, 0)) as connection:
            return connection.recv(200)

    assert wait_for("the header", first_line).startswith(f"PROXY TCP4 {VISITOR} {BALANCER} ".encode())


def options_hold() -> None:
    headers = {"X-Frame-Options": "DENY"}
    print(deploy(basic_auth=[USER.replace("$", "$$")], basic_auth_paths=["/admin"], response_headers=headers, max_body="1k"))
    wait_for("the header", lambda: "x-frame-options: DENY" in visit("/"))
    for path in ("/admin/", "//admin/", "/./admin/", "/%61dmin/", "/cgi-bin/../admin/"):
        assert " 401" in visit(path), path
        assert "secret" in visit(path, "--user", "ann:pw"), path

    assert "HTTP/2 413" in visit("/", "--data", "x" * 2000, at=BALANCER)
    assert visit("/admin/", "--head", "--write-out", "%{exitcode}", at=BALANCER).split()[-1] == "0"

    print(say("rollback"))
    wait_for("the rollback", lambda: "x-frame-options" not in visit("/"))
    assert " 401" in visit("/admin/") and "welcome" in visit("/")

    synod("route", "set", HOST, "shop-web", f"--maintenance-allow={STAFF}", "--response-header=X-A: b", "--max-body=2KiB")
    synod("route", "maintenance", "on", HOST)
    assert " 503" in visit("/", "--header", f"X-Forwarded-For: {STAFF}")
    assert "welcome" in visit("/", client=STAFF) and "x-a: b" in visit("/", client=STAFF)
    synod("route", "maintenance", "off", HOST)


def only_the_setting_counts() -> None:
    synod("put", COPY, json.dumps({"networks": [VISITOR]}))
    wait_for("the leader to undo that", lambda: "173.245.48.0/20" in synod("get", COPY))

    synod("route", "behind-proxy", "off")
    assert "no proxy" in synod("route", "behind-proxy")
    wait_for("the redirect loop of Flexible", lambda: " 308" in visit("/"))


def test() -> None:
    [node] = start_cluster(1, "--jobs", "--job-offer=cores=4,memory=8GiB", is_apart=True)
    push_box(f"{node.address}:9000", key_pair())
    start_pebble(86_400)
    start_cloudflare()
    start("balancer", SYNOD, "proxy", f"--public-listen={BALANCER}:80", f"--https-listen={BALANCER}:443", *OPTIONS)
    wait_for("the DNS server", lambda: point(HOST, EDGE))

    certificate_arrives_through_the_proxy()
    print(deploy())
    visitors_keep_their_addresses()
    options_hold()
    only_the_setting_counts()


main(test)
