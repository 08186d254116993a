"""Starts Synod's nodes with Consul's API and the programs beside them, and calls them by HTTP."""

import http.client
import json
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from scenarios.harness.base import PEERS, SCALE, STOP_AT_EXIT, Machine, start, wait_for

CONSUL = PEERS / "conda/bin/consul"


@dataclass
class Reply:
    status: int
    index: int
    text: str

    @property
    def json(self) -> Any:
        return json.loads(self.text)


@dataclass
class Server:
    """An HTTP server on loopback whose paths begin with `prefix`."""

    port: int
    prefix: str = "/v1/"
    host: str = "127.0.0.1"

    @property
    def address(self) -> str:
        return f"{self.host}:{self.port}"

    def call(self, method: str, path: str, body: Any = None, headers: dict[str, str] | None = None) -> Reply:
        connection = http.client.HTTPConnection(self.host, self.port, timeout=30 * SCALE)
        try:
            data = body if body is None or isinstance(body, bytes) else json.dumps(body)
            connection.request(method, self.prefix + path, data, headers or {})
            response = connection.getresponse()
            return Reply(response.status, int(response.getheader("X-Consul-Index", "0")), response.read().decode())
        finally:
            connection.close()

    def get(self, path: str) -> Any:
        reply = self.call("GET", path)
        assert reply.status == 200, (path, reply)
        return reply.json

    def put(self, path: str, body: Any = None) -> Any:
        reply = self.call("PUT", path, body)
        assert reply.status in (200, 204), (path, reply)
        return reply.json if reply.text else None


def expect(what: str, find: Callable[[], Any], expected: Any = True, seconds: float = 60) -> None:
    """Waits until `find` returns `expected`. An answer that still lacks a field counts as another result."""

    def matches() -> bool:
        try:
            found = find()
        except LookupError as error:
            found = error
        assert found == expected, f"found {found!r}, expected {expected!r}"
        return True

    wait_for(what, matches, seconds)
    print(f"ok: {what}")


def write_config(name: str, content: Any) -> Path:
    path = Path(name).resolve()
    path.write_text(json.dumps(content))
    return path


def start_program(name: str, *command: str | Path) -> None:
    # Only these variables are passed on, so that no program picks up an address or a token.
    variables = {"PATH": os.environ["PATH"], "HOME": os.getcwd(), "CHECKPOINT_DISABLE": "1"}
    STOP_AT_EXIT.append(start(name, *command, env=variables))


def start_synod(count: int) -> dict[Machine, Server]:
    """Starts the nodes n1, n2 and so on, and returns the Consul API of each."""
    machines = [Machine(number, is_apart=False) for number in range(1, count + 1)]
    members = ",".join(f"{one.name}=http://{one.address}:2380" for one in machines)
    apis = {machine: Server(8500, host=machine.address) for machine in machines}
    for machine, api in apis.items():
        machine.start_node(members, [f"--listen-consul-urls=http://{api.address}", "--monitor=false"])

    expect("Synod answers", lambda: all(api.get("session/list") == [] for api in apis.values()))
    return apis


def start_consul() -> Server:
    """Starts a real Consul with the name of Synod's first node."""
    api = Server(8501)
    ports = {"http": api.port, "dns": -1, "grpc": -1, "serf_wan": -1}
    # By default, a check's new output reaches the catalog only after minutes.
    config = write_config("consul.json", {"ports": ports, "disable_update_check": True, "check_update_interval": "0s"})
    start_program("consul", CONSUL, "agent", "-dev", "-bind=127.0.0.1", "-node=n1", f"-config-file={config}")

    expect("Consul has registered its node", lambda: "lan" in (api.get("catalog/nodes")[0]["TaggedAddresses"] or {}))
    return api
