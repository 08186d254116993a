"""Programs that OpenTelemetry's SDK instruments export their spans and metrics to Synod."""

## needs: peers/otel/bin/python
## test: programs_traced_by_opentelemetry_appear_in_the_request_series

import json
import os
import socket
import subprocess
from functools import partial
from pathlib import Path
from typing import Any

from scenarios.harness.base import PEERS, main, start, start_cluster
from scenarios.monitoring.client import NODES, REQUESTS, TIMEOUT, expect, fetch, random_word, wait_until

PYTHON = PEERS / "otel/bin/python"
HERE = Path(__file__).resolve().parent


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def test() -> None:
    """Two programs that Synod has not deployed export their spans to different nodes."""
    start_cluster(3)
    web, cart = 8001, 8002
    program = HERE / "traced.py"
    for name, node, ports in (("web", NODES[1], (web, cart)), ("cart", NODES[2], (cart,))):
        endpoint = {"OTEL_EXPORTER_OTLP_ENDPOINT": f"http://{node}", "OTEL_BSP_SCHEDULE_DELAY": "500"}
        start(name, PYTHON, program, name, *map(str, ports), env=os.environ | endpoint)
    for port in (web, cart):
        wait_until("a listener", partial(is_listening, port))
    paths = ["/slow", "/fail", *(f"/{random_word()}" for _ in range(58))]
    assert [fetch(f"http://127.0.0.1:{web}{path}")[0] for path in paths] == [200, 502] + [200] * 58
    span = {"traceId": "ab" * 16, "spanId": "cd" * 8, "kind": "SPAN_KIND_SERVER", "status": {"code": 2}}
    resource = {"attributes": [{"key": "service.name", "value": {"stringValue": "mail"}}]}
    spans = [{"resource": resource, "scopeSpans": [{"spans": [span, span, {"spanId": "00"}]}]}]
    body = json.dumps({"resourceSpans": spans}).encode()
    status, answer = fetch(f"http://{NODES[2]}/v1/traces", body, Content_Type="application/json")
    assert status == 200 and json.loads(answer)["partialSuccess"]["rejectedSpans"] == "1", answer
    assert fetch(f"http://{NODES[2]}/v1/traces", b"\xff", Content_Type="application/x-protobuf")[0] == 400

    edges: dict[str, float] = {"web": 60, "web cart": 60, "cart postgresql": 60, "mail": 1}
    expect(f"sum by (caller, service) ({REQUESTS})", edges)
    expect("sum by (caller, service) (synod_service_request_seconds_count)", edges)
    expect(f"sum by (service) ({REQUESTS}{{code_class='5xx'}})", {"web": 1, "cart": 1, "mail": 1})
    expect(f"count(count by (route) ({REQUESTS}{{service='web', route!=''}}))", {"": 30})
    # The map is drawn from rates, which must see the very first requests too.
    expect(f"sgn(sum by (caller, service) (rate({REQUESTS}{{caller!=''}}[5m])))", {"web cart": 1, "cart postgresql": 1})

    def examples() -> list[dict[str, Any]]:
        return list(json.loads(fetch(f"http://{NODES[1]}/api/v1/traces?service=cart")[1])["data"])

    kept = wait_until("examples", examples, lambda kept: len(kept) == 4 and max(e["seconds"] for e in kept) >= 2)
    assert [example["status"] for example in kept if example["reason"] == "failed"] == [500], kept
    slowest = max(kept, key=lambda example: example["seconds"])
    assert [span["service"] for span in slowest["spans"]] == ["web", "web", "cart", "cart"], slowest

    exporter = HERE / "exporter.py"
    for protocol, name, extra in [("http", "sdk-a", {}), ("grpc", "sdk-b", {}), ("grpc", "sdk-c", {"OTEL_EXPORTER_OTLP_COMPRESSION": "gzip"})]:
        variables = os.environ | extra | {"OTEL_EXPORTER_OTLP_ENDPOINT": f"http://{NODES[2]}"}
        done = subprocess.run([PYTHON, exporter, protocol, name], env=variables, capture_output=True, timeout=TIMEOUT, check=True)
        assert not done.stderr, done.stderr
    names = ["sdk-a", "sdk-b", "sdk-c"]
    expect("sum by (job) (orders_total)", dict.fromkeys(names, 7))
    expect(f"sum by (service) ({REQUESTS}{{service=~'sdk.*'}})", dict.fromkeys(names, 1))


main(test)
