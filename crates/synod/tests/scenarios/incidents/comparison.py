"""comparison.py SYNOD PEERS [CASE...]: faults that no rule knows, side by side, each in an application of its own."""

## needs: nft /usr/bin/python3 peers/deb/busybox-static peers/deb/runc
## test: the_comparison_finds_the_causes_of_overlapping_faults

import contextlib
import http.client
import json
import os
import sys
import threading
import time
import urllib.request
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

from scenarios.harness import sampled
from scenarios.harness.base import SYNOD, get, main, start, synod, wait_for
from scenarios.harness.booted import GATEWAY
from scenarios.harness.boxes import Service
from scenarios.harness.sampled import PYTHON, service
from scenarios.incidents.site import Chat
from scenarios.monitoring.client import wait_until

BALANCER = "198.18.0.1:8080"
METRICS_PORT = 9464
#: The time in which the diagnosis learns what is usual, and that in which it must find a cause.
CALM_S = 180
PATIENCE_S = 120
PRODUCER, CONSUMER = 4, 5


def store(**environment: str) -> Service:
    return service(PYTHON, "/app/store.py", environment=environment)


def site(name: str, *remedies: str, **environment: str) -> Service:
    return store(**environment) | {"x-synod": {"hosts": [f"{name}.example"], "port": 8000, "remedies": remedies}}


def request(name: str, path: str) -> None:
    with contextlib.suppress(OSError, AssertionError, http.client.HTTPException):
        get(BALANCER, path, f"{name}.example")


def repeat(action: Callable[[], object], seconds: float) -> None:
    def run() -> None:
        while True:
            threading.Thread(target=action, daemon=True).start()
            time.sleep(seconds)

    threading.Thread(target=run, daemon=True).start()


def visit(name: str) -> None:
    repeat(lambda: request(name, "/cart"), 0.5)
    repeat(lambda: request(name, "/order"), 0.7)


def open_site(name: str, **services: Service) -> None:
    sampled.deploy(services or {"web": site(name)}, application=name)
    visit(name)
    time.sleep(CALM_S)


def incidents(name: str) -> list[dict[str, Any]]:
    found = json.loads(synod("explain", "--output=json"))["incidents"]
    return [incident for incident in found if f"{name}-" in incident["node"] + incident["what"]]


def verdict(name: str, origin: str, cause: str = "") -> dict[str, Any]:
    """Waits for an incident of this origin whose first fact has the `cause`."""

    def probe() -> dict[str, Any]:
        time.sleep(3)
        found = incidents(name)
        assert found and found[0]["node"] == f"{name}-{origin}" and cause in "".join(found[0].get("top_facts", [])[:1]), found
        return found[0]

    found = wait_for(f"{cause!r} in {name}", probe, PATIENCE_S)
    print(name, found["what"], *found.get("top_facts", []), found["remedy"], sep="\n  ")
    return found


def one_replica_refuses(_: Chat) -> None:
    open_site("replica", web=site("replica") | {"deploy": {"replicas": 2}})
    request("replica", "/fault/refuse")
    verdict("replica", "web", "an instance of replica-web (")


def function_blocks(_: Chat) -> None:
    open_site("blocked")
    request("blocked", "/fault/block")
    assert "`synod profile blocked-web`" in verdict("blocked", "web", "reserve_stock")["remedy"]
    assert "reserve_stock" in synod("profile", "blocked-web")


def files_run_out(_: Chat) -> None:
    open_site("files", web=site("files") | {"ulimits": {"nofile": 100}})
    request("files", "/fault/files")
    verdict("files", "web")
    wait_until("the limit", lambda: incidents("files")[0], lambda found: "limit of 100 open files" in "".join(found["top_facts"][:2]), PATIENCE_S)

    print(synod("top", "files-web", "--once"))
    rows = json.loads(synod("top", "files-web", "--output=json"))["resources"]
    assert [(row["resource"], row["holder"][:6]) for row in rows if row["is_reached"]] == [("open_files", "python")], rows


def warning_explains(_: Chat) -> None:
    open_site("warning")
    request("warning", "/fault/warn")
    verdict("warning", "web")
    wait_until("the warning", lambda: incidents("warning")[0], lambda found: "all workers are busy" in "".join(found["top_facts"]), PATIENCE_S)


def release_follows_a_fault(_: Chat) -> None:
    services = {"web": site("second", BACKEND="http://db:8000"), "db": store()}
    open_site("second", **services)
    synod("exec", "second/db", "--", "wget", "-qO-", "http://127.0.0.1:8000/fault/tax", input="")
    time.sleep(60)

    sampled.deploy(services | {"web": site("second", BACKEND="http://db:8000", FAULT="block")}, "--detach", application="second")
    time.sleep(60)
    assert "rollback" not in verdict("second", "db", "the tax rate is missing")["remedy"]


def hang_at_night(chat: Chat) -> None:
    sampled.deploy({"web": site("night", "hang")}, application="night")
    time.sleep(CALM_S)
    request("night", "/fault/hang")
    visit("night")
    chat.wait("remedy/night-web", "answers again", 180)


def another_page_fails(chat: Chat) -> None:
    open_site("pages")
    request("pages", "/fault/price")
    chat.wait("job/pages-web", "PRICE", PATIENCE_S)
    request("pages", "/fault/none")
    time.sleep(10)

    request("pages", "/fault/tax")
    time.sleep(75)
    assert "the tax rate is missing" in incidents("pages")[0]["top_facts"][0], incidents("pages")
    chat.wait("job/pages-web", "the tax rate is missing", PATIENCE_S)
    wait_for("the record", lambda: "the tax rate is missing" in synod("incidents", "--application=pages", "--output=json"), PATIENCE_S)
    assert "pages-web" in str(json.loads(synod("explain", "--at=5s", "--output=json"))["records"])


def fault_returns(chat: Chat) -> None:
    open_site("again")
    request("again", "/fault/price")
    chat.wait("job/again-web", "PRICE", PATIENCE_S)
    request("again", "/fault/none")
    time.sleep(300)

    request("again", "/fault/price")
    verdict("again", "web", "KeyError")


def zombies_are_announced(chat: Chat) -> None:
    sampled.deploy({"web": store(FAULT="zombies") | {"pids_limit": 250}}, application="zombies")
    chat.wait("forecast/processes/zombies-web", "its limit on processes", 480)


def export(application: str, name: str, spans: list[dict[str, Any]]) -> None:
    names = {"service.name": name, "service.namespace": application}
    body = {"resourceSpans": [{"resource": {"attributes": attributes(names)}, "scopeSpans": [{"spans": spans}]}]}
    address = os.environ["SYNOD_ENDPOINTS"]
    urllib.request.urlopen(urllib.request.Request(f"http://{address}/v1/traces", json.dumps(body).encode(), {"Content-Type": "application/json"})).close()


def attributes(values: dict[str, str]) -> list[dict[str, Any]]:
    return [{"key": key, "value": {"stringValue": value}} for key, value in values.items()]


def span(trace: str, path: str, name: str, ms: int, has_failed: bool = False, fields: dict[str, str] | None = None) -> dict[str, Any]:
    """`path` has a digit for the span and each of its ancestors. Servers and clients alternate."""
    now = time.time_ns()
    ids = {"traceId": trace, "spanId": path.zfill(16), "parentSpanId": path[:-1] and path[:-1].zfill(16)}
    times = {"startTimeUnixNano": now - ms * 1_000_000, "endTimeUnixNano": now}
    return ids | times | {"name": name, "kind": 3 - len(path) % 2, "status": {"code": 2 * has_failed}, "attributes": attributes(fields or {})}


class Metrics(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.send_header("Content-Type", "text/plain; version=0.0.4")
        self.end_headers()
        self.wfile.write(b"gateway_workers 4\n")

    def log_message(self, *_: object) -> None:
        pass


def gateway_dies(_: Chat) -> None:
    is_dead = threading.Event()

    def serve() -> None:
        if not is_dead.is_set():
            export("edge", "gateway", [span(os.urandom(16).hex(), "1", "GET /", 5)])

    with HTTPServer((GATEWAY, METRICS_PORT), Metrics) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        repeat(serve, 0.3)
        time.sleep(CALM_S)
        is_dead.set()
        server.shutdown()
    verdict("edge", "gateway")


def dependency_dies(_: Chat) -> None:
    is_dead = threading.Event()

    def order() -> None:
        trace, has_failed = os.urandom(16).hex(), is_dead.is_set()
        call = span(trace, "11", "POST", 1 if has_failed else 8, has_failed, {"server.address": "10.1.1.1", "server.port": "80"})
        cache = span(trace, "12", "GET", 1, fields={"db.system": "redis"})
        export("traced", "orders", [span(trace, "1", "POST /orders", 10, has_failed), call, cache])
        if not has_failed:
            export("traced", "payments", [span(trace, "111", "POST /charge", 6)])

    repeat(order, 0.3)
    time.sleep(CALM_S)
    is_dead.set()
    verdict("traced", "payments")


def consumer_waits(_: Chat) -> None:
    wait_ms = [2]
    repeat(lambda: export("worker", "mail", [span(os.urandom(16).hex(), "12", "BRPOP", wait_ms[0], fields={"db.system": "redis"})]), 0.3)
    time.sleep(CALM_S)

    wait_ms[0] = 5_000
    for _second in range(0, PATIENCE_S, 10):
        time.sleep(10)
        assert not incidents("worker"), incidents("worker")


def consumer_lags(_: Chat) -> None:
    waiting: deque[str] = deque()
    published = [1]

    def exchange() -> None:
        traces = [os.urandom(16).hex() for _ in range(published[0])]
        export("lag", "web", [span(trace, "1", "publish", 1, fields={"messaging.destination.name": "mail"}) | {"kind": PRODUCER} for trace in traces])
        waiting.extend(traces)
        export("lag", "sender", [span(waiting.popleft(), "11", "send_mail", 5) | {"kind": CONSUMER}])

    repeat(exchange, 0.5)
    time.sleep(CALM_S)
    assert not incidents("lag"), incidents("lag")

    published[0] = 10
    verdict("lag", "sender", "(mail) has a backlog")


CASES = {
    "replica": one_replica_refuses,
    "blocked": function_blocks,
    "files": files_run_out,
    "warning": warning_explains,
    "second": release_follows_a_fault,
    "night": hang_at_night,
    "pages": another_page_fails,
    "again": fault_returns,
    "zombies": zombies_are_announced,
    "edge": gateway_dies,
    "traced": dependency_dies,
    "worker": consumer_waits,
    "lag": consumer_lags,
}


def test() -> None:
    scrape = {"job_name": "gateway", "scrape_interval": "15s", "static_configs": [{"targets": [f"{GATEWAY}:{METRICS_PORT}"]}]}
    Path("prometheus.yml").write_text(json.dumps({"scrape_configs": [scrape]}))
    machine = sampled.start(f"--monitor-config={Path('prometheus.yml').resolve()}")
    start("balancer", *machine.enter, SYNOD, "proxy", f"--listen={BALANCER}")
    chat = Chat()
    chat.add("chat")

    def play(name: str) -> bool:
        try:
            CASES[name](chat)
        except AssertionError as error:
            print(f"{name}: failed: {error}", flush=True)
            return False
        print(f"{name}: passed", flush=True)
        return True

    names = sys.argv[3:] or list(CASES)
    with ThreadPoolExecutor(len(names)) as pool:
        failed = [name for name, has_passed in zip(names, pool.map(play, names), strict=True) if not has_passed]
    assert not failed, failed


main(test)
