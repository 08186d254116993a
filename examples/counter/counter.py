"""Counts visits in Redis. It uses only the standard library, so there is no image to build."""

import signal
import socket
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


def count_visit() -> int:
    with socket.create_connection(("redis", 6379), timeout=5) as redis:
        redis.sendall(b"INCR visits\r\n")
        reply = redis.makefile().readline()

    if not reply.startswith(":"):
        raise OSError(f"unexpected reply {reply!r}")
    return int(reply[1:])


class Page(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        if self.path != "/":
            return self.send_error(404)

        try:
            body = f"Hello! This is visit number {count_visit()}.\n".encode()
        except OSError as error:
            self.log_error("ERROR cannot count the visit in Redis: %s", error)
            return self.send_error(503)

        self.send_response(200)
        self.send_header("Content-Type", "text/plain")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


# A container's first process ignores the signals for which it has no handler.
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
ThreadingHTTPServer(("", 8000), Page).serve_forever()
