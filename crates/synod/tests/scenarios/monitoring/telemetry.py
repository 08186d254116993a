"""A container sends logs, traces and metrics with OpenTelemetry's SDK, under a false name."""

## needs: nft peers/deb/busybox-static peers/deb/runc peers/otel/bin/python
## test: containers_send_telemetry_only_as_themselves

import json
import socket
import subprocess
import time
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from scenarios.harness.base import PEERS, get, key_pair, main, run, start_cluster, synod, wait_for
from scenarios.harness.boxes import IDLE, box, push_box

PYTHON = PEERS / "otel/bin/python"
EXPORTER = Path(__file__).resolve().parent / "exporter.py"
FORGED = "service.namespace=bank,deployment.environment.name=staging"


def inside(script: str) -> str:
    return synod("job", "exec", "shop-orders", "--", "sh", "-c", script, input="").strip()


def export(protocol: str, port: int) -> None:
    """Runs the SDK in the container's network, because its image has no Python."""
    address = inside("nslookup -type=a synod-telemetry. | tail -2").split()[-1]
    pid = run("pgrep", "-f", "^sleep 900$").split()[0]
    variables = {"OTEL_EXPORTER_OTLP_ENDPOINT": f"http://{address}:{port}", "OTEL_RESOURCE_ATTRIBUTES": FORGED}

    command = ["nsenter", f"--net=/proc/{pid}/ns/net", "env", *map("=".join, variables.items()), str(PYTHON), str(EXPORTER), protocol, "vault"]
    done = subprocess.run(command, capture_output=True, check=True)
    assert not done.stderr, done.stderr


def test() -> None:
    [machine] = start_cluster(1, "--jobs")
    push_box(f"{machine.address}:9000", key_pair())

    def data(path: str, **parameters: str) -> Any:
        return json.loads(get(f"{machine.address}:2379", f"{path}?{urlencode(parameters)}"))["data"]

    service = box(IDLE) | {"image": "box:1", "pull_policy": "never", "restart": "always", "networks": ["back"]}
    Path("compose.yaml").write_text(json.dumps({"name": "shop", "services": {"orders": service}, "networks": {"back": {"internal": True}}}))
    synod("deploy", "--min-healthy-time=1s")

    # A Collector can have the standard ports on the machine.
    with socket.create_server(("", 4317)), socket.create_server(("", 4318)):
        export("grpc", 4317)
        export("http", 4318)

    assert data("/jaeger/api/services") == ["shop-orders"]
    assert len(data("/jaeger/api/traces", service="shop-orders")) == 2
    assert synod("logs", "orders").count("order 7 was not paid") == 2
    assert "KeyError: 'card'" in synod("errors")

    def totals(query: str) -> dict[str, str]:
        return {series["metric"]["service"]: series["value"][1] for series in data("/api/v1/query", query=query)["result"]}

    assert totals("max by (service) (orders_total)") == {"shop-orders": "7"}
    wait_for("the requests", lambda: totals("sum by (service) (synod_service_requests_total)") == {"shop-orders": "2"})

    def post(path: str, body: object) -> str:
        return inside(f"wget -qO- --header 'content-type: application/json' --post-data '{json.dumps(body)}' 'http://synod-telemetry:4318{path}' 2>&1; true")

    record = {"resourceLogs": [{"scopeLogs": [{"logRecords": [{"body": {"stringValue": "by hand"}}]}]}]}
    assert post("/v1/logs?application=bank&service=bank-vault", record) == "{}"
    assert "by hand" in synod("logs", "orders")

    assert inside("wget -qO- http://synod-telemetry:4318/ready") == "ready"
    push = {"streams": [{"stream": {"application": "bank"}, "values": [[str(time.time_ns()), "from a shipper"]]}]}
    assert post("/loki/api/v1/push", push) == ""
    assert "from a shipper" in synod("logs", "orders")

    metric = {"name": "synod_service_requests_total", "gauge": {"dataPoints": [{"asInt": 1}]}}
    assert "reserved" in post("/v1/metrics", {"resourceMetrics": [{"scopeMetrics": [{"metrics": [metric]}]}]})
    for path in ("/v3/kv/range", "/../../../v3/kv/range"):
        assert "404" in post(path, {"key": "YQ=="}), path


main(test)
