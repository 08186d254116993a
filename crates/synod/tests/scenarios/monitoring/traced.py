"""A WSGI service that OpenTelemetry's SDK instruments: `traced.py NAME PORT [NEXT_PORT]`.

It calls the next service, or else a pretended database. `/slow` and `/fail` do what they say."""

import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from typing import Any
from wsgiref.simple_server import make_server

from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.instrumentation.urllib import URLLibInstrumentor
from opentelemetry.instrumentation.wsgi import OpenTelemetryMiddleware
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor

name, port, *following = sys.argv[1:]
provider = TracerProvider(resource=Resource.create({"service.name": name}))
provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
trace.set_tracer_provider(provider)
URLLibInstrumentor().instrument()


def application(environ: dict[str, Any], respond: Callable[..., object]) -> list[bytes]:
    path, status = environ["PATH_INFO"], 200
    trace.get_current_span().set_attribute("http.route", path)
    if following:
        try:
            urllib.request.urlopen(f"http://127.0.0.1:{following[0]}{path}").close()
        except urllib.error.HTTPError:
            status = 502
    else:
        tracer, attributes = trace.get_tracer(name), {"db.system": "postgresql"}
        with tracer.start_as_current_span("SELECT", kind=trace.SpanKind.CLIENT, attributes=attributes):
            time.sleep(2 if path == "/slow" else 0)
        status = 500 if path == "/fail" else 200
    respond(f"{status} Done", [("Content-Length", "0")])
    return [b""]


make_server("127.0.0.1", int(port), OpenTelemetryMiddleware(application)).serve_forever()
