"""A mock ACME server that fails as Let's Encrypt does. It checks no signatures and no challenges."""

import base64
import json
import ssl
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from scenarios.harness.base import run

# A status, headers, and a body that is sent as JSON unless it is a string.
Response = tuple[int, dict[str, str], Any]
NEW_KEY = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
LIFETIME_DAYS = 90


def encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def decode(text: str) -> bytes:
    return base64.urlsafe_b64decode(text + "==")


def problem(status: int, kind: str, detail: str, retry_after: str | None = None) -> Response:
    body = {"type": f"urn:ietf:params:acme:error:{kind}", "detail": detail, "status": status}
    return status, {"Retry-After": retry_after} if retry_after else {}, body


def server_context() -> ssl.SSLContext:
    """Returns the TLS settings of all authorities. Clients verify them with `acme.pem`."""
    if not Path("acme.pem").exists():
        names = ["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:false"]
        files = ["-keyout", "acme.key", "-out", "acme.pem"]
        run("openssl", "req", "-x509", *NEW_KEY, "-subj", "/CN=acme", *names, *files)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("acme.pem", "acme.key")
    return context


class Authority:
    def __init__(self, name: str, issuer: str, has_renewal_info: bool) -> None:
        self.name, self.has_renewal_info = name, has_renewal_info
        self.orders: list[dict[str, Any]] = []
        # The host of each request for an order, and the response for hosts that are refused.
        self.attempts: list[str] = []
        self.refusals: dict[str, Response] = {}
        # The response to every request, during an outage.
        self.outage: Response | None = None
        # The start of each certificate's renewal window, and the certificates asked about.
        self.windows: dict[str, float] = {}
        self.polls: list[str] = []
        self.key_id = name.encode()
        files = ["-keyout", f"{name}.key", "-out", f"{name}.pem"]
        Path("empty.cnf").write_text("")
        subject = ["-config", "empty.cnf", "-subj", f"/CN={issuer}"]
        extensions = [
            f"subjectKeyIdentifier={self.key_id.hex(':')}",
            "basicConstraints=critical,CA:true",
            "keyUsage=keyCertSign",
        ]
        added = [word for extension in extensions for word in ("-addext", extension)]
        run("openssl", "req", "-x509", *NEW_KEY, *subject, *added, *files)
        self.trust = ssl.create_default_context(cafile=f"{name}.pem")
        self.url = f"https://127.0.0.1:{self.serve()}/{name}"
        self.options = [f"--acme-directory={self.url}/directory", "--acme-cacert=acme.pem"]

    def serve(self) -> int:
        authority = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def answer(self) -> None:
                signed = self.rfile.read(int(self.headers.get("Content-Length", "0")))
                payload = decode(json.loads(signed)["payload"]) if signed else b""
                path = self.path.split("/")[2:]
                response = authority.outage or authority.respond(path, json.loads(payload or "{}"))
                status, headers, body = response
                data = (body if isinstance(body, str) else json.dumps(body)).encode()
                self.send_response(status)
                standard = {"Replay-Nonce": str(time.time_ns()), "Content-Length": str(len(data))}
                for name, value in (headers | standard).items():
                    self.send_header(name, value)
                self.end_headers()
                self.wfile.write(data)

            do_GET = do_HEAD = do_POST = answer

            def log_message(self, *_: Any) -> None:
                pass

        server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        server.socket = server_context().wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        return server.server_port

    def certificate_id(self, serial: int) -> str:
        return f"{encode(self.key_id)}.{encode(bytes([serial]))}"

    def respond(self, path: list[str], payload: dict[str, Any]) -> Response:
        if path == ["directory"]:
            names = ["newNonce", "newAccount", "newOrder"] + ["renewalInfo"] * self.has_renewal_info
            return 200, {}, {name: f"{self.url}/{name}" for name in names}
        if path == ["newNonce"]:
            return 200, {}, ""
        if path == ["newAccount"]:
            return 200, {"Location": f"{self.url}/account"}, {"status": "valid"}
        if path == ["newOrder"]:
            return self.create_order(payload)
        if path[0] == "renewalInfo":
            return self.suggest_window(path[1])
        serial = int(path[1])
        if path[0] == "certificate":
            return 200, {}, Path(f"{self.name}-{serial}.pem").read_text()
        if path[0] == "finalize":
            self.sign(serial, decode(payload["csr"]))
        return 200, {}, self.orders[serial - 1]

    def create_order(self, request: dict[str, Any]) -> Response:
        host, replaces = request["identifiers"][0]["value"], request.get("replaces")
        self.attempts.append(host)
        if host in self.refusals:
            return self.refusals[host]
        if replaces and any(order.get("replaces") == replaces for order in self.orders):
            return problem(409, "alreadyReplaced", "the certificate has a replacement order")
        serial = len(self.orders) + 1
        state = {"status": "ready", "authorizations": [], "finalize": f"{self.url}/finalize/{serial}"}
        self.orders.append(request | state)
        return 201, {"Location": f"{self.url}/order/{serial}"}, self.orders[-1]

    def sign(self, serial: int, request: bytes) -> None:
        order, stem = self.orders[serial - 1], f"{self.name}-{serial}"
        host = order["identifiers"][0]["value"]
        Path(f"{stem}.csr").write_bytes(request)
        names = f"subjectAltName=critical,DNS:{host}"
        Path(f"{stem}.ext").write_text(f"{names}\nauthorityKeyIdentifier=keyid\n")
        files = ["-inform", "DER", "-in", f"{stem}.csr", "-extfile", f"{stem}.ext"]
        signer = ["-CA", f"{self.name}.pem", "-CAkey", f"{self.name}.key"]
        terms = ["-set_serial", str(serial), "-days", str(LIFETIME_DAYS)]
        run("openssl", "x509", "-req", *files, *signer, *terms, "-out", f"{stem}.pem")
        self.windows[self.certificate_id(serial)] = time.time() + 70 * 86_400
        order.update(status="valid", certificate=f"{self.url}/certificate/{serial}")

    def suggest_window(self, certificate: str) -> Response:
        self.polls.append(certificate)
        if certificate not in self.windows:
            return problem(404, "malformed", "Certificate not found")
        start = self.windows[certificate]
        times = [time.strftime("%FT%TZ", time.gmtime(at)) for at in (start, start + 3_600)]
        return 200, {"Retry-After": "21600"}, {"suggestedWindow": dict(zip(["start", "end"], times))}
