"""A site whose instance gets the fault NAME with a request for /fault/NAME."""

import os
import subprocess
import sys
import threading
import time
import traceback
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

FAULT = [os.environ.get("FAULT", "")]
LEDGER = threading.Lock()
LEAKED: list[int] = []
LEAKED_AT_ONCE = 20


def reserve_stock() -> None:
    time.sleep(1)


def answer(path: str) -> int:
    match FAULT[0], path:
        case "refuse", _:
            return 401
        case "block", "/cart":
            reserve_stock()
        case "warn", _:
            print("WARNING all workers are busy, consider raising max_children", file=sys.stderr, flush=True)
            time.sleep(1)
        case "hang", _:
            LEDGER.acquire()
        case "files", _:
            LEAKED.extend(os.open("/dev/null", os.O_RDONLY) for _ in range(LEAKED_AT_ONCE))
        case "price", "/cart":
            raise KeyError("PRICE")
        case "tax", "/order":
            raise ValueError("the tax rate is missing")

    if path not in ("/", "/cart", "/order"):
        return 404
    if "BACKEND" in os.environ and path == "/order":
        urllib.request.urlopen(os.environ["BACKEND"] + path).close()
    return 200


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        status = 200
        try:
            if self.path.startswith("/fault/"):
                FAULT[0] = self.path.removeprefix("/fault/")
            else:
                status = answer(self.path)
        except (KeyError, ValueError, OSError):
            os.write(2, traceback.format_exc().encode())
            status = 500

        self.send_response(status)
        self.send_header("Content-Length", "2")
        self.end_headers()
        self.wfile.write(b"ok")

    def log_message(self, *_: object) -> None:
        pass


def leave_zombies() -> None:
    unreaped = []
    while True:
        unreaped.append(subprocess.Popen(["true"]))
        time.sleep(3)


if FAULT[0] == "zombies":
    threading.Thread(target=leave_zombies, daemon=True).start()
ThreadingHTTPServer(("", 8000), Handler).serve_forever()
