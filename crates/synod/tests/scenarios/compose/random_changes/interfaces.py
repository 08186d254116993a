"""The ways in which a user sends a command. Each can be cut off after some seconds."""

import base64
import http.client
import json
import os
import shlex
import subprocess
import sys
import time
from dataclasses import dataclass
from typing import Any

from scenarios.harness.base import ROOT, SCALE, SYNOD

ADDRESS = "127.0.0.1:2379"
#: Whether a command has succeeded, and what it has said.
Result = tuple[bool, str]


def run_as(user: str, command: list[str], kill_after: float | None) -> Result:
    env = os.environ | {"SYNOD_USER": f"{user}:{user}", "PYTHONPATH": str(ROOT / "python")}
    with subprocess.Popen(command, env=env, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        try:
            said, _ = process.communicate(timeout=40 * SCALE if kill_after is None else kill_after)
        except subprocess.TimeoutExpired:
            process.kill()
            said, _ = process.communicate()
            assert kill_after is not None, f"the command does not end: {said}"
    return process.returncode == 0, said


@dataclass
class CommandLine:
    words: list[str]

    def send(self, user: str, kill_after: float | None = None) -> Result:
        return run_as(user, [str(SYNOD), *self.words], kill_after)

    def __str__(self) -> str:
        return shlex.join(["synod", *self.words])


@dataclass
class Python:
    #: A call of a method of `Client().jobs`.
    call: str

    def send(self, user: str, kill_after: float | None = None) -> Result:
        return run_as(user, [sys.executable, "-B", "-c", str(self)], kill_after)

    def __str__(self) -> str:
        return f"import synod; synod.Client().jobs.{self.call}"


@dataclass
class Post:
    """A request to the job API, or an action of the console. Its answer does not wait for the work."""

    path: str
    body: object = None

    def send(self, user: str, kill_after: float | None = None) -> Result:
        login = base64.b64encode(f"{user}:{user}".encode()).decode()
        headers = {"Authorization": f"Basic {login}", "Content-Type": "application/json", "synod-action": "1"}
        connection = http.client.HTTPConnection(ADDRESS, timeout=30 * SCALE)
        try:
            connection.request("POST", self.path, json.dumps(self.body or {}), headers)
            if kill_after is not None:
                time.sleep(kill_after)
                return False, ""
            response = connection.getresponse()
            return response.status == 200, response.read().decode()
        finally:
            connection.close()

    def __str__(self) -> str:
        return f"POST {self.path} {json.dumps(self.body or {})}"


Interface = CommandLine | Python | Post


def objects(interface: Interface, user: str = "root") -> list[Any]:
    """Returns the lines of JSON with which a command succeeds."""
    has_succeeded, said = interface.send(user)
    assert has_succeeded, f"{interface}: {said}"
    return [json.loads(line) for line in said.splitlines() if line.startswith(("{", "["))]


def job_api(method: str, **request: object) -> Post:
    return Post(f"/synod/v1/job/{method}", request)
