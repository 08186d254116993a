"""Saves the manual's pictures of the console: `screenshots.py DIRECTORY`. `SYNOD` names the binary.

It runs `synod demo`, and breaks the service `payment`."""

import base64
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from browser import Browser, synod, wait_for

PORT_OFFSET = 11_000
NODE = f"127.0.0.1:{2379 + PORT_OFFSET}"
WIDTH = 1280
#: The graphs' time range. The demo runs for about as long.
RANGE_S = 300
#: How many requests fail before the first picture, so that the graphs show the incident.
FAILURES = 100
TRACE_ID = "4bf92f3577b34da6a3ce929d0e0e4736"


class Span(NamedTuple):
    #: The number of its parent in `SPANS`, from 1.
    parent: int | None
    service: str
    name: str
    start_ms: int
    end_ms: int
    error: str = ""


#: The demo has no tracing library, so these spans stand for one of its failed requests.
SPANS = [
    Span(None, "shop", "POST /orders", 0, 184, "the call to checkout failed"),
    Span(1, "catalog", "GET /products/{id}", 4, 38),
    Span(2, "catalog", "SELECT products", 9, 31),
    Span(1, "checkout", "POST /checkout", 42, 179, "the call to payment failed"),
    Span(4, "checkout", "SELECT carts", 46, 58),
    Span(4, "payment", "POST /charges", 63, 174, "the charge was not stored"),
    Span(6, "payment", "acquire connection", 69, 170, "the connection pool is exhausted"),
]


def panel(title: str, kind: str, query: str, unit: str, place: tuple[int, int, int, int]) -> dict[str, Any]:
    target = {"expr": query, "legendFormat": "{{service}}"}
    return {"title": title, "type": kind, "targets": [target], "fieldConfig": {"defaults": {"unit": unit}}, "gridPos": dict(zip("xywh", place))}


def dashboard() -> dict[str, Any]:
    def rate(selector: str = "") -> str:
        return f"sum by (service) (rate(synod_service_requests_total{{{selector}}}[30s]))"

    failures = rate('code_class="5xx"')
    latency = "histogram_quantile(0.95, sum by (service) (rate(synod_service_request_seconds[30s])))"
    panels = [
        panel("Requests", "timeseries", rate(), "reqps", (0, 0, 8, 8)),
        panel("Failed requests", "timeseries", f"{failures} / {rate()} or 0 * {rate()}", "percentunit", (8, 0, 8, 8)),
        panel("Latency, p95", "timeseries", latency, "s", (16, 0, 8, 8)),
        panel("Failures in the logs", "logs", '{service=~"shop|checkout|payment", kind="log"} |= "failed"', "", (0, 8, 24, 8)),
    ]
    return {"title": "Shop", "schemaVersion": 39, "panels": panels}


@contextmanager
def demo(work: Path) -> Iterator[Path]:
    """Runs the demo, and yields the file with its output."""
    log = work / "demo.log"
    os.environ.update(SYNOD=os.path.abspath(os.environ["SYNOD"]), SYNOD_ENDPOINTS=NODE, SYNOD_CONSOLE=f"http://{NODE}")
    # A stored login must not lead the commands to a real cluster.
    os.environ["XDG_CONFIG_HOME"] = str(work)

    with log.open("w") as output:
        process = subprocess.Popen([os.environ["SYNOD"], "demo", f"--port-offset={PORT_OFFSET}"], cwd=work, stdout=output, stderr=output)
    try:
        wait_for("the shop", lambda: process.poll() is not None or "The shop is running" in log.read_text(), 120, log.read_text)
        assert process.poll() is None, log.read_text()
        yield log
    finally:
        process.send_signal(signal.SIGINT)
        process.wait()


def export(signal_name: str, body: dict[str, Any]) -> None:
    request = urllib.request.Request(f"http://{NODE}/v1/{signal_name}", json.dumps(body).encode(), {"Content-Type": "application/json"})
    urllib.request.urlopen(request).close()


def send_trace() -> None:
    began_ns = time.time_ns()
    for number, span in enumerate(SPANS, 1):
        resource = {"attributes": [{"key": "service.name", "value": {"stringValue": span.service}}]}
        ids = {"traceId": TRACE_ID, "spanId": f"{number:016x}"}
        start, end = (str(began_ns + ms * 1_000_000) for ms in (span.start_ms, span.end_ms))

        record: dict[str, Any] = {**ids, "name": span.name, "startTimeUnixNano": start, "endTimeUnixNano": end}
        if span.parent:
            record["parentSpanId"] = f"{span.parent:016x}"
        if span.error:
            record["status"] = {"code": 2, "message": span.error}
            line = {**ids, "timeUnixNano": end, "severityNumber": 17, "body": {"stringValue": span.error}}
            export("logs", {"resourceLogs": [{"resource": resource, "scopeLogs": [{"logRecords": [line]}]}]})
        export("traces", {"resourceSpans": [{"resource": resource, "scopeSpans": [{"spans": [record]}]}]})


def is_diagnosed() -> bool:
    times = re.search(r"pool is exhausted \((\d+) times", synod("explain", check=False))
    return times is not None and int(times[1]) >= FAILURES


def show(page: Browser, path: str, **params: str) -> None:
    page.open(f"#{path}?" + urllib.parse.urlencode({"range": RANGE_S, **params}))


def save(page: Browser, file: Path, height: int) -> None:
    page.resize(WIDTH, height)
    # The page draws its graphs again for the new size.
    page.run("new Promise((done) => setTimeout(done, 3000))")
    file.write_bytes(base64.b64decode(page.call("Page.captureScreenshot")["data"]))
    print(f"{file}: {file.stat().st_size // 1000} kB")


def take_pictures(page: Browser, directory: Path) -> None:
    page.use_scheme("light")

    show(page, "applications")
    page.expect("#page", "payment")
    save(page, directory / "console-overview.png", 736)

    page.click("#page a[href^='#incidents/']")
    page.expect("#page", "the connection pool is exhausted")
    save(page, directory / "console-incident.png", 554)

    show(page, "applications/default")
    page.expect("#page", "payment")
    save(page, directory / "console-application.png", 702)

    show(page, "explore", find='{kind="log"}')
    page.expect(".event", "the connection pool is exhausted")
    save(page, directory / "console-explore.png", 800)

    show(page, "dashboards/shop")
    page.expect("#page", "the connection pool is exhausted")
    save(page, directory / "console-dashboard.png", 800)

    send_trace()

    def shows_all_spans() -> bool:
        show(page, f"explore/{TRACE_ID}")
        page.expect("#page", "Spans")
        time.sleep(1)
        return len(page.texts(".waterfall summary")) == len(SPANS)

    wait_for("the trace", shows_all_spans)
    save(page, directory / "console-trace.png", 640)


def main(directory: Path) -> None:
    with tempfile.TemporaryDirectory() as work, demo(Path(work)) as log:
        file = Path(work, "shop.json")
        file.write_text(json.dumps(dashboard()))
        synod("monitor", "dashboard", "import", str(file), "--name=shop")
        wait_for("the baseline", lambda: "learned the baseline" in log.read_text(), 120, log.read_text)

        synod("demo", "break", "payment")
        wait_for("the diagnosis", is_diagnosed, 120, lambda: synod("explain", check=False))
        with Browser() as page:
            take_pictures(page, directory)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
