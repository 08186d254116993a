"""Exports spans and log records by OTLP/HTTP, with OpenTelemetry's attribute names, if the standard variables are set."""

import json
import logging
import os
import threading
import time
import traceback
import urllib.request
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

ENDPOINT = os.environ.get("OTEL_EXPORTER_OTLP_ENDPOINT", "")
SERVER, CLIENT, PRODUCER, CONSUMER = 2, 3, 4, 5
MAX_QUEUED = 2048
SEVERITIES = {"INFO": 9, "WARNING": 13, "ERROR": 17, "CRITICAL": 21}

spans: deque[dict[str, Any]] = deque(maxlen=MAX_QUEUED)
records: deque[dict[str, Any]] = deque(maxlen=MAX_QUEUED)
current = threading.local()


def encode(attributes: Mapping[str, object]) -> list[dict[str, object]]:
    return [{"key": key, "value": {"intValue" if isinstance(value, int) else "stringValue": value}} for key, value in attributes.items()]


def describe(error: BaseException) -> dict[str, object]:
    stack = "".join(traceback.format_exception(error))
    return {"exception.type": type(error).__name__, "exception.message": str(error), "exception.stacktrace": stack}


def traceparent() -> str:
    return str(getattr(current, "parent", ""))


@contextmanager
def span(name: str, kind: int, attributes: dict[str, object], parent: str = "") -> Iterator[dict[str, object]]:
    if not ENDPOINT:
        yield attributes
        return

    outer = traceparent()
    _, trace_id, parent_id, _ = (parent or outer or f"00-{os.urandom(16).hex()}--01").split("-")
    data: dict[str, Any] = {"traceId": trace_id, "spanId": os.urandom(8).hex(), "parentSpanId": parent_id, "name": name, "kind": kind}
    data["startTimeUnixNano"] = str(time.time_ns())
    current.parent = f"00-{trace_id}-{data['spanId']}-01"
    try:
        yield attributes
        status = attributes.get("http.response.status_code")
        if isinstance(status, int) and status >= (500 if kind == SERVER else 400):
            data["status"] = {"code": 2}
    except Exception as error:
        data["status"] = {"code": 2, "message": f"{type(error).__name__}: {error}"}
        data["events"] = [{"name": "exception", "timeUnixNano": str(time.time_ns()), "attributes": encode(describe(error))}]
        raise
    finally:
        current.parent = outer
        spans.append(data | {"endTimeUnixNano": str(time.time_ns()), "attributes": encode(attributes)})


class LogExporter(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        data: dict[str, Any] = {"timeUnixNano": str(time.time_ns()), "body": {"stringValue": record.getMessage()}}
        data |= {"severityText": record.levelname, "severityNumber": SEVERITIES[record.levelname]}
        if record.exc_info and record.exc_info[1]:
            data["attributes"] = encode(describe(record.exc_info[1]))
        if traceparent():
            data["traceId"], data["spanId"] = traceparent().split("-")[1:3]
        records.append(data)


def post(endpoint: str, resource: Mapping[str, object], signal: str, items: list[dict[str, Any]]) -> None:
    group, scope, key = {"traces": ("resourceSpans", "scopeSpans", "spans"), "logs": ("resourceLogs", "scopeLogs", "logRecords")}[signal]
    body = json.dumps({group: [{"resource": {"attributes": encode(resource)}, scope: [{key: items}]}]})
    request = urllib.request.Request(f"{endpoint}/v1/{signal}", body.encode(), {"Content-Type": "application/json"})
    urllib.request.urlopen(request, timeout=10).close()


def export() -> None:
    resource = dict(pair.split("=") for pair in os.environ["OTEL_RESOURCE_ATTRIBUTES"].split(","))
    while True:
        time.sleep(5)
        for signal, queue in (("traces", spans), ("logs", records)):
            if items := [queue.popleft() for _ in range(len(queue))]:
                with suppress(OSError):
                    post(ENDPOINT, resource, signal, items)


def install() -> None:
    if ENDPOINT:
        logging.getLogger().addHandler(LogExporter())
        threading.Thread(target=export, daemon=True).start()
