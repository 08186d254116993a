"""Follows a service's incidents: `incident.py BALANCER DIRECTORY WEBHOOK_PORT`.

The node has a rule that alerts on failed requests, and sends its alerts to the webhook."""

import atexit
import http.server
import json
import sys
import threading
import time
from pathlib import Path
from typing import Any

from browser import synod, wait_for
from shop import deploy_arguments, start_load

balancer, flags, port = sys.argv[1:]
alerts: list[Any] = []
NOTE = "the disk of db was full"


class Webhook(http.server.BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        alerts.extend(json.loads(self.rfile.read(int(self.headers["Content-Length"])))["alerts"])
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


def explain(service: str, *more: str) -> str:
    return synod("explain", "service", service, *more)


def expect(service: str, text: str) -> None:
    wait_for(text, lambda: text in explain(service), 60, lambda: explain(service))


webhook = http.server.HTTPServer(("127.0.0.1", int(port)), Webhook)
threading.Thread(target=webhook.serve_forever, daemon=True).start()
for deployed in ("web", "db"):
    atexit.register(synod, "job", "stop", deployed, check=False)
wait_for("a node for jobs", lambda: synod("job", "nodes").strip())
synod(*deploy_arguments("db", 1, "1.0", balancer, flags))
synod(*deploy_arguments("web", 1, "1.0", balancer, flags, "db"))
start_load(balancer, "web", 3)
expect("web", "web -> db")
assert "No known incident for web" in explain("web")
assert "found no incident" in synod("explain", "service", "db", "--note", NOTE, check=False)

Path(flags, "db").touch()
expect("web", "web is affected by an incident that originates in db")
wait_for("the record of it", lambda: json.loads(explain("db", "--at", "3s", "--output", "json"))["verdict"])
during = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
verdict = wait_for(
    "an alert with the verdict",
    lambda: [one["annotations"]["verdict"] for one in alerts if "verdict" in one["annotations"]],
    60,
    lambda: str(alerts),
)[0]
assert "at db" in verdict and "5xx share" in verdict, verdict
wait_for("the built-in alert", lambda: "SynodServiceIncident" in synod("alerts"))

Path(flags, "db").unlink()
expect("db", "No known incident for db")
report = json.loads(explain("db", "--at", during, "--output", "json"))
assert report["verdict"]["origin"] == "db", report
assert any(row["error_share"] for row in report["usage"]["instances"]), report
assert "saved a note" in explain("db", "--note", NOTE)

Path(flags, "db").touch()
expect("web", f"earlier, with the note: {NOTE}")

synod(*deploy_arguments("db", 1, "broken", balancer, flags), check=False)
wait_for(
    "a rollback with its verdict",
    lambda: any(
        change["kind"] == "rollback" and "at db" in change.get("verdict", "")
        for change in json.loads(explain("db", "--output", "json"))["changes"]
    ),
    60,
    lambda: explain("db"),
)
print(explain("db"))
