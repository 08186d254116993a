"""Processes and HTTP calls for the scripts that test Consul's API with other programs."""

from __future__ import annotations

import http.client
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

TIME_SCALE = float(os.environ.get("TEST_TIME_SCALE", "1"))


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

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    def call(self, method: str, path: str, body: Any = None, headers: dict[str, str] | None = None) -> Reply:
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=30 * TIME_SCALE)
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


def wait_for(what: str, find: Callable[[], Any], expected: Any = True, seconds: float = 60) -> None:
    """Polls until `find` returns `expected`. A server that is not up yet counts as another result."""
    deadline = time.monotonic() + seconds * TIME_SCALE
    while True:
        try:
            found = find()
        except (OSError, AssertionError, LookupError, http.client.HTTPException) as error:
            found = error
        if found == expected:
            print(f"ok: {what}", flush=True)
            return
        if time.monotonic() > deadline:
            raise TimeoutError(f"{what}: found {found!r}, expected {expected!r}")
        time.sleep(0.1)


class Machine:
    """A temporary directory and the processes that run in it. Leaving it ends them."""

    def __init__(self) -> None:
        self.synod, self.peers = sys.argv[1], Path(sys.argv[2])
        self._temporary = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
        self.dir = Path(self._temporary.name)
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self._ports: set[int] = set()

    def __enter__(self) -> Machine:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        for name, process in reversed(self.processes.items()):
            process.terminate()
            try:
                process.wait(10)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
            if kind:
                lines = (self.dir / f"{name}.log").read_text(errors="replace").splitlines()
                print(f"--- the log of {name}", *lines[-25:], sep="\n")
        self._temporary.cleanup()

    def port(self) -> int:
        while True:
            with socket.create_server(("127.0.0.1", 0)) as listener:
                port: int = listener.getsockname()[1]
            if port not in self._ports:
                self._ports.add(port)
                return port

    def write(self, name: str, content: Any) -> str:
        (self.dir / name).write_text(json.dumps(content))
        return str(self.dir / name)

    def start(self, name: str, *command: object) -> None:
        # Only these variables are passed on, so that no program picks up an address or a token.
        variables = {"PATH": os.environ["PATH"], "HOME": str(self.dir), "CHECKPOINT_DISABLE": "1"}
        with (self.dir / f"{name}.log").open("wb") as log:
            words = [str(word) for word in command]
            self.processes[name] = subprocess.Popen(
                words, cwd=self.dir, env=variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def start_synod(self, nodes: int) -> list[Server]:
        """Starts the nodes n0, n1 and so on, and returns their Consul APIs."""
        peers = [f"http://127.0.0.1:{self.port()}" for _ in range(nodes)]
        cluster = ",".join(f"n{i}={url}" for i, url in enumerate(peers))
        apis = [Server(self.port()) for _ in peers]
        for i, (peer, api) in enumerate(zip(peers, apis)):
            client = f"http://127.0.0.1:{self.port()}"
            flags = {
                "name": f"n{i}",
                "data-dir": f"n{i}",
                "listen-client-urls": client,
                "advertise-client-urls": client,
                "listen-http-urls": "",
                "listen-peer-urls": peer,
                "initial-advertise-peer-urls": peer,
                "initial-cluster": cluster,
                "listen-consul-urls": f"http://{api.address}",
                "monitor": "false",
            }
            self.start(f"n{i}", self.synod, "server", *(f"--{name}={value}" for name, value in flags.items()))
        wait_for("Synod answers", lambda: all(api.get("session/list") == [] for api in apis))
        return apis

    def start_consul(self) -> Server:
        """Starts a real Consul with the node name n0."""
        api = Server(self.port())
        ports = {"http": api.port, "serf_lan": self.port(), "server": self.port(), "dns": -1, "grpc": -1, "serf_wan": -1}
        # By default, a check's new output reaches the catalog only after minutes.
        config = self.write("consul.json", {"ports": ports, "disable_update_check": True, "check_update_interval": "0s"})
        program = self.peers / "conda/bin/consul"
        self.start("consul", program, "agent", "-dev", "-bind=127.0.0.1", "-node=n0", f"-config-file={config}")
        wait_for("Consul has registered its node", lambda: "lan" in (api.get("catalog/nodes")[0]["TaggedAddresses"] or {}))
        return api
