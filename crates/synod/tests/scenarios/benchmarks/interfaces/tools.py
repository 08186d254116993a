"""The rows of the MCP tools, which one `synod mcp` serves."""

import json
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count
from typing import Any

from scenarios.benchmarks.interfaces.site import Site
from scenarios.benchmarks.interfaces.stopwatch import CLUSTER, ONE, Stopwatch
from scenarios.benchmarks.interfaces.terminal import Terminal
from scenarios.harness.base import SYNOD

KIND = "MCP tool"
#: A tool and its arguments, with a text that its result must have.
CALLS = {
    ONE: {
        "incidents application=broken": "INCIDENT",
        "explain service=APP/web": "",
        "errors service=APP": "KeyError",
        "logs service=APP": "ordered",
        'events query={application="APP"}': "APP",
        "instances service=APP": "APP",
        "releases application=APP": "succeeded",
        "versions service=APP": "APP",
        "history service=APP": "APP",
        'query promql=synod_task_threads{service="APP-web"}': "APP",
    },
    CLUSTER: {
        "incidents": "state_note",
        "explain": "",
        "errors": "KeyError",
        "logs": "app",
        'events query=sum(count_over_time({kind="log"}[1h]))by(application)': "APP",
        "instances": "app",
        "versions": "app",
        "history": "app",
        "changes": "app",
        "query promql=sum(synod_task_threads)by(service) range=1h": "app",
    },
}


@contextmanager
def session() -> Iterator[Callable[..., Any]]:
    """Yields a function that sends a request, and returns its result."""
    ids = count(1)

    def send(**message: object) -> None:
        print(json.dumps({"jsonrpc": "2.0", **message}), file=server.stdin, flush=True)

    def request(method: str, **params: object) -> Any:
        send(id=next(ids), method=method, params=params)
        assert server.stdout
        reply = json.loads(server.stdout.readline())
        assert "result" in reply, reply
        return reply["result"]

    with subprocess.Popen([SYNOD, "mcp"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as server:
        request("initialize", protocolVersion="2025-06-18", capabilities={}, clientInfo={"name": "benchmark", "version": "1"})
        send(method="notifications/initialized")
        yield request


def discover() -> list[str]:
    with session() as request:
        return [tool["name"] for tool in request("tools/list")["tools"]]


def time_tools(site: Site, stopwatch: Stopwatch) -> None:
    expand = Terminal(site, stopwatch, site.observed).expand

    def call(scope: str, line: str, shows: str) -> None:
        tool, *arguments = expand(line).split()
        with stopwatch.time(KIND, line, scope):
            result = request("tools/call", name=tool, arguments=dict(argument.split("=", 1) for argument in arguments))
            text = "".join(part["text"] for part in result["content"])
            assert not result.get("isError") and expand(shows) in text, text[-300:]

    with session() as request:
        for scope, calls in CALLS.items():
            for line, shows in calls.items():
                stopwatch.repeat(line, partial(call, scope, line, shows))
