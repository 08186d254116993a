"""peers.py SYNOD PEERS: slows down dependencies whose calls only the sockets reveal, and reads which
of them `synod explain` names."""

## needs: nft peers/deb/busybox-static peers/deb/redis-tools peers/deb/runc
## test: verdict_names_a_slow_dependency_that_only_sockets_reveal

import contextlib
import http.client
import json
import shutil
import socket
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from scenarios.harness.base import SYNOD, get, key_pair, main, packaged, start, start_cluster, synod, wait_for
from scenarios.harness.boxes import IDLE, box, push_box
from scenarios.harness.judge import OUTSIDE

BALANCER, PROVIDER_PORT, REDIS_PORT = "198.18.0.1:8080", 7002, 6399
#: A site that asks Redis and the provider for each request.
SITE = f"""
import os, socket, urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        with socket.create_connection(("127.0.0.1", {REDIS_PORT})) as redis:
            redis.sendall(b"INCR visits\\r\\n")
            redis.recv(99)
        urllib.request.urlopen("http://{OUTSIDE}:{PROVIDER_PORT}/steady").close()
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

ThreadingHTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
"""
#: The same in a container, which knows the provider by name.
CGI = f"#!/bin/sh\nwget -qO/dev/null http://pay.example:{PROVIDER_PORT}/pay\nprintf 'Content-Length: 0\\r\\n\\r\\n'\n"
DELAYS = {"/steady": 0.1, "/pay": 0.0}


class Provider(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        time.sleep(DELAYS[self.path])
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


def visit(host: str, path: str) -> None:
    while True:
        with contextlib.suppress(OSError, AssertionError, http.client.HTTPException):
            get(BALANCER, path, host)
        time.sleep(0.7)


def incidents() -> list[Any]:
    found = json.loads(synod("explain", "--output=json"))["incidents"]
    return [one for one in found if one["cause"] == "clients suffer"]


def verdict(origin: str) -> Any:
    def probe() -> Any:
        found = incidents()
        assert origin in [one["node"] for one in found], found
        return next(one for one in found if one["node"] == origin)

    incident = wait_for(f"a verdict on {origin}", probe, 120)
    print(synod("explain"))
    assert any("wait for a response" in line for line in incident["evidence"]), incident
    return incident


def peers(service: str) -> set[str]:
    usage = json.loads(synod("top", service, "--output=json"))
    return {one["peer"] for one in usage["connections"] if one["caller"] == service}


def pause_redis(until: threading.Event) -> None:
    with socket.create_connection(("198.18.0.1", REDIS_PORT)) as redis:
        while not until.is_set():
            redis.sendall(b"CLIENT PAUSE 1500\r\n")
            redis.recv(99)


def test() -> None:
    [machine] = start_cluster(1, "--jobs", "--job-offer=cores=4,memory=8GiB", is_apart=True)
    start("balancer", *machine.enter, SYNOD, "proxy", f"--listen={BALANCER}")
    threading.Thread(target=ThreadingHTTPServer((OUTSIDE, PROVIDER_PORT), Provider).serve_forever, daemon=True).start()
    # The program serves if it has this name.
    server = shutil.copy(packaged("redis-tools", "usr/bin/redis-check-rdb"), Path("redis-server").resolve())
    libraries = ":".join(map(str, packaged("", "").glob("lib*/usr/lib/*-linux-gnu")))
    quickly = ["--min-healthy-time=1s"]
    redis = [str(server), "--port", str(REDIS_PORT), "--protected-mode", "no"]
    synod("deploy", "cache", *quickly, "--no-port", f"--env=LD_LIBRARY_PATH={libraries}", "--command", *redis)
    synod("deploy", "site", *quickly, "--host=site.example", "--command", sys.executable, "-c", SITE)
    push_box(f"{machine.address}:9000", key_pair())
    serve = f'mkdir -p /www/cgi-bin; echo "$CGI" > /www/cgi-bin/buy; chmod +x /www/cgi-bin/buy; httpd -h /www; {IDLE}'
    web = box(serve, image="box:1", environment={"CGI": CGI}, extra_hosts=[f"pay.example:{OUTSIDE}"])
    web["x-synod"] = {"hosts": ["shop.example"], "port": 80}
    Path("compose.yaml").write_text(json.dumps({"name": "shop", "services": {"web": web}}))
    synod("deploy", *quickly)
    for page in 4 * [("site.example", "/"), ("shop.example", "/cgi-bin/buy")]:
        threading.Thread(target=visit, args=page, daemon=True).start()

    # A dependency that is always slow is no incident.
    wait_for("the provider", lambda: f"{OUTSIDE}:{PROVIDER_PORT}" in peers("site"), 120)
    time.sleep(100)
    assert not incidents()

    over = threading.Event()
    threading.Thread(target=pause_redis, args=[over], daemon=True).start()
    verdict("cache")
    over.set()
    assert peers("site") == {"cache", f"{OUTSIDE}:{PROVIDER_PORT}"}
    wait_for("the recovery", lambda: not incidents(), 120)

    DELAYS["/pay"] = 1.5
    assert "Synod does not run" in verdict(f"pay.example:{PROVIDER_PORT}")["remedy"]
    print(synod("top", "shop/web"))


main(test)
