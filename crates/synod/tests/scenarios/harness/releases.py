"""Releases of Synod in `share`, and a web server for them."""

import ssl
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from scenarios.harness.base import run

CERTIFICATE = "share/downloads.pem"


def make_release(name: str, files: dict[str, bytes], is_compressed: bool = False) -> Path:
    folder = Path("share", name)
    folder.mkdir(parents=True)
    for file, content in files.items():
        (folder / file).write_bytes(content)
        if is_compressed:
            run("gzip", "-1", "--keep", folder / file)
    write_checksums(folder)
    return folder


def write_checksums(folder: Path) -> None:
    run("sh", "-c", "sha256sum synod-* >SHA256SUMS", cwd=folder)


def serve(address: str) -> tuple[str, list[str]]:
    """Returns the server's URL, and the list of the files that it sends. `/page/RELEASE` redirects to
    the files, as a release's page does, and `/cut/RELEASE` sends only half of each binary."""
    sent: list[str] = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            _, mode, release, name = self.path.split("/")
            file = Path("share", release, name)
            if mode == "page":
                self.send_response(302)
                self.send_header("Location", f"/files/{release}/{name}")
                self.send_header("Content-Length", "0")
                self.end_headers()
            elif file.exists():
                sent.append(name)
                data = file.read_bytes()
                self.send_response(200)
                self.send_header("Content-Length", str(len(data)))
                self.end_headers()
                self.wfile.write(data[: len(data) // 2] if mode == "cut" and name != "SHA256SUMS" else data)
            else:
                self.send_error(404)

        def log_message(self, *_: object) -> None:
            pass

    request = f"req -x509 -newkey rsa:2048 -nodes -subj /CN=downloads -keyout downloads.key -out {CERTIFICATE}"
    request += f" -addext subjectAltName=IP:{address} -addext basicConstraints=CA:FALSE"
    run("openssl", *request.split())
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(CERTIFICATE, "downloads.key")
    server = ThreadingHTTPServer((address, 8443), Handler)
    server.socket = tls.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"https://{address}:8443", sent


def printing(version: str) -> bytes:
    """Returns a program that only prints a version."""
    return f"#!/bin/sh\necho '{version}'\n".encode()
