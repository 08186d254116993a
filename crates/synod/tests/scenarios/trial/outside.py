"""The world around the cluster: a name server, a partner's API and the chat."""

import json
import socket
import ssl
import struct
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from scenarios.harness.base import run

ADDRESS = "198.18.0.100"
CHAT = f"http://{ADDRESS}:7000/chat"
PARTNER_PORT = 7001
PARTNER_SECONDS = 0.1

messages: list[dict[str, Any]] = []
#: Seconds that the path to the name server adds, by name.
lookup_delays: dict[str, float] = {}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        time.sleep(PARTNER_SECONDS)
        self.reply()

    def do_POST(self) -> None:
        messages.append({"time": time.time(), "body": json.loads(self.rfile.read(int(self.headers["Content-Length"])))})
        self.reply()

    def reply(self) -> None:
        self.send_response(200)
        self.send_header("Content-Length", "2")
        self.end_headers()
        self.wfile.write(b"{}")

    def log_message(self, format: str, *args: Any) -> None:
        pass


class Server(ThreadingHTTPServer):
    request_queue_size = 128

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignores clients that have left."""


def serve(port: int, tls: ssl.SSLContext | None = None) -> None:
    server = Server((ADDRESS, port), Handler)
    if tls:
        server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    threading.Thread(target=server.serve_forever, daemon=True).start()


def resolve(server: socket.socket) -> None:
    """Answers for the names below `example`, and denies all others."""
    while True:
        packet, client = server.recvfrom(512)
        labels, at = [], 12
        while length := packet[at]:
            labels.append(packet[at + 1 : at + 1 + length].decode().lower())
            at += 1 + length

        exists = labels[-1:] == ["example"]
        has_address = exists and packet[at + 1 : at + 3] == b"\0\1"
        reply = packet[:2] + struct.pack("!5H", 0x8180 if exists else 0x8183, 1, has_address, 0, 0) + packet[12 : at + 5]
        if has_address:
            reply += struct.pack("!3HIH", 0xC00C, 1, 1, 1, 4) + socket.inet_aton(ADDRESS)
        threading.Timer(lookup_delays.get(".".join(labels), 0), server.sendto, [reply, client]).start()


def use_own_resolver() -> None:
    """Changes the resolver in the scenario's mount namespace. Call it before the node starts."""
    Path("resolv.conf").write_text(f"nameserver {ADDRESS}\n")
    run("mount", "--bind", "resolv.conf", "/etc/resolv.conf")


def start() -> None:
    serve(7000)
    serve(PARTNER_PORT)
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind((ADDRESS, 53))
    threading.Thread(target=resolve, args=[server], daemon=True).start()
