"""provider.py HOST PORT: a shipping company's API, which runs outside of the application.

`POST` books a shipment for the order in the body. `GET` lists the orders that were booked.
"""

import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

# A set, because the queue may deliver a task twice.
SHIPMENTS: set[bytes] = set()


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        SHIPMENTS.add(self.rfile.read(int(self.headers["Content-Length"])))
        self.reply(b"booked")

    def do_GET(self) -> None:
        self.reply(b" ".join(sorted(SHIPMENTS, key=int)))

    def reply(self, body: bytes) -> None:
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


if __name__ == "__main__":
    ThreadingHTTPServer((sys.argv[1], int(sys.argv[2])), Handler).serve_forever()
