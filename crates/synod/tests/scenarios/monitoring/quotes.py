"""A program that runs elsewhere fails for one customer. Its verdict quotes its events, until they are deleted."""

## test: a_verdict_quotes_logs_and_spans_until_they_are_deleted

import itertools
import json
import os
import threading
import time
from pathlib import Path
from typing import Any

from scenarios.harness.base import main, start_cluster, synod
from scenarios.monitoring.client import NODES, deploy, fetch, start_worker, try_synod, wait_until

CUSTOMERS = ("acme", "globex", "initech")
#: The time in which the diagnosis learns what is usual.
CALM_S = 100


def attributes(values: dict[str, str]) -> list[dict[str, Any]]:
    return [{"key": key, "value": {"stringValue": value}} for key, value in values.items()]


def export(signal: str, records: list[dict[str, Any]]) -> None:
    name, field = {"traces": ("Spans", "spans"), "logs": ("Logs", "logRecords")}[signal]
    resource = {"attributes": attributes({"service.name": "orders", "service.namespace": "shop"})}
    body = {f"resource{name}": [{"resource": resource, f"scope{name}": [{field: records}]}]}
    fetch(f"http://{NODES[1]}/v1/{signal}", json.dumps(body).encode(), Content_Type="application/json")


def spans_of(customer: str, has_failed: bool) -> list[dict[str, Any]]:
    now = time.time_ns()
    common = {"traceId": os.urandom(16).hex(), "startTimeUnixNano": now - 5_000_000, "endTimeUnixNano": now, "status": {"code": 2 if has_failed else 0}}
    exception = {"name": "exception", "attributes": attributes({"exception.type": "Locked", "exception.message": f"the cart of {customer} is locked"})}

    server = {"spanId": "aa" * 8, "kind": 2, "name": "POST /orders", "attributes": attributes({"customer": customer})}
    statement = attributes({"db.query.text": f"UPDATE carts SET paid = 1 WHERE owner = '{customer}'"})
    query = {"spanId": "bb" * 8, "parentSpanId": "aa" * 8, "kind": 3, "name": "UPDATE", "attributes": statement, "events": [exception] * has_failed}
    return [common | server, common | query]


def serve(is_failing: threading.Event) -> None:
    for customer in itertools.cycle(CUSTOMERS):
        has_failed = customer == "globex" and is_failing.is_set()
        export("traces", [span for _ in range(3) for span in spans_of(customer, has_failed)])
        if has_failed:
            export("logs", [{"severityNumber": 17, "body": {"stringValue": f"cannot bill {customer}"}, "attributes": attributes({"customer": customer})}])
        time.sleep(0.2)


def everything_shown(past: str) -> str:
    commands = [("explain", "--all"), ("explain", "--all", "--at", past), ("explain", "--changes"), ("incidents",)]
    outputs = [try_synod(*command, "--output=json", "--endpoints", node) for command in commands for node in NODES]
    assert all(done.stdout for done in outputs[:6]), outputs

    files = [path.read_text() for path in Path().glob("n?.synod/recorder/*.json")]
    assert len(files) >= 2 * len(NODES)
    return "".join([done.stdout.decode() for done in outputs] + files)


def test() -> None:
    machines = start_cluster(3)
    # A cluster without jobs stores no incidents.
    start_worker("w1")
    deploy("idle", "--no-port", "--command", "sleep", "900")

    is_failing = threading.Event()
    threading.Thread(target=serve, args=(is_failing,), daemon=True).start()
    time.sleep(CALM_S)
    is_failing.set()

    quotes = ("cannot bill globex", "Locked: the cart of globex is locked", "UPDATE carts SET paid = ? WHERE owner = ?", "customer=globex")
    print(wait_until("the verdict", lambda: try_synod("explain", "--all").stdout.decode(), lambda text: all(quote in text for quote in quotes), 120))
    wait_until("its record", lambda: synod("incidents", "--output=json"), lambda text: "globex" in text, 120)
    past = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())

    for name in ("shop", "orders", "shop/orders"):
        assert "cannot bill globex" in synod("logs", name, "--tail", "1") and "cannot bill globex" in synod("errors", name), name

    # This node holds the incident only in its files.
    machines[2].node.kill()
    machines[2].node.wait()
    machines[2].boot()
    wait_until("its return", lambda: not try_synod("logs", "orders", "--tail", "1").stderr)
    assert "cannot bill globex" in everything_shown(past)

    synod("events", "shop", "--kind=all", "--grep=globex|UPDATE|POST", "--delete", "--yes")
    for _ in range(2):
        shown = everything_shown(past)
        assert "globex" not in shown and "(deleted)" in shown, shown[max(0, shown.find("globex") - 300) :][:600]
        # The incident is still open, and the next rounds must not bring the quotes back.
        time.sleep(10)


main(test)
