"""blame.py SYNOD PEERS [burn,slow,chain]: breaks three sites at once, and reads whom `synod explain` blames.

One burns its CPU while its provider is healthy, one has a slow provider, and one raises a chained exception.
Each is an application of its own."""

## needs: nft
## test: verdict_separates_own_time_from_waiting_and_quotes_the_deepest_cause

import contextlib
import http.client
import json
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from scenarios.harness.base import SYNOD, get, main, start, start_cluster, synod, wait_for
from scenarios.harness.judge import OUTSIDE

BALANCER = "198.18.0.1:8080"
PORTS = {"burn": 7002, "slow": 7003, "chain": 7004}
BROKEN = threading.Event()
#: The provider's response starts the fault, because a release would be a suspect.
SITE = """
import os, time, traceback, urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

def checkout():
    fault = urllib.request.urlopen(os.environ["PROVIDER"]).read()
    until = time.thread_time() + 0.3
    while fault == b"burn" and time.thread_time() < until:
        sum(range(10000))
    try:
        if fault == b"chain":
            open("prices.csv")
    except OSError as error:
        raise RuntimeError("no checkout") from error

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        try:
            if self.path == "/buy":
                checkout()
            self.send_response(200)
        except RuntimeError:
            os.write(2, traceback.format_exc().encode())
            self.send_response(500)
        self.send_header("Content-Length", "0")
        self.end_headers()

ThreadingHTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
"""


class Provider(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        fault = self.path[1:] if BROKEN.is_set() else ""
        time.sleep(1.5 if fault == "slow" else 0.1)
        self.send_response(200)
        self.send_header("Content-Length", str(len(fault)))
        self.end_headers()
        self.wfile.write(fault.encode())

    def log_message(self, *_: object) -> None:
        pass


def visit(name: str) -> None:
    while True:
        with contextlib.suppress(OSError, AssertionError, http.client.HTTPException):
            get(BALANCER, "/buy", f"{name}.example")
        time.sleep(0.7)


def check(name: str) -> None:
    provider = f"{OUTSIDE}:{PORTS[name]}"
    origin = provider if name == "slow" else f"{name}-web"
    quote = "no checkout; caused by FileNotFoundError" if name == "chain" else "accounts for"

    def probe() -> Any:
        found = json.loads(synod("explain", "--output=json"))["incidents"]
        own = [one for one in found if one["node"] == origin and quote in json.dumps(one)]
        assert own and f"{name}-web" in own[0]["what"], found
        assert origin == provider or provider not in [one["node"] for one in found], found
        return own

    wait_for(f"a verdict on {origin}", probe, 45)


def test() -> None:
    names = sys.argv[3].split(",") if len(sys.argv) > 3 else list(PORTS)
    [machine] = start_cluster(1, "--jobs", "--job-offer=cores=4,memory=8GiB", is_apart=True)
    start("balancer", *machine.enter, SYNOD, "proxy", f"--listen={BALANCER}")
    for name in names:
        provider = ThreadingHTTPServer((OUTSIDE, PORTS[name]), Provider)
        threading.Thread(target=provider.serve_forever, daemon=True).start()
        flags = [f"--host={name}.example", f"--env=PROVIDER=http://{OUTSIDE}:{PORTS[name]}/{name}"]
        flags += [f"--application={name}", "--min-healthy-time=1s"]
        synod("deploy", "web", *flags, "--command", sys.executable, "-c", SITE)
        for _ in range(4):
            threading.Thread(target=visit, args=[name], daemon=True).start()
    print("recording a baseline", flush=True)
    time.sleep(120)
    BROKEN.set()
    time.sleep(30)
    failed = []
    for name in names:
        try:
            check(name)
            print(f"{name}: passed", flush=True)
        except AssertionError as error:
            print(f"{name}: {error}", synod("top", "--once", f"{name}/web"), sep="\n", flush=True)
            failed.append(name)
    print(synod("explain"))
    assert not failed, failed


main(test)
