"""Workers, commands and queries for the three nodes of `start_cluster`."""

import json
import os
import random
import string
import subprocess
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

from scenarios.harness.base import SCALE, STOP_AT_EXIT, SYNOD, packaged, run, start, synod, wait_for

NODES = [f"127.0.0.{number}:2379" for number in (1, 2, 3)]
TIMEOUT = 45 * SCALE
REQUESTS = "synod_service_requests_total"


def try_synod(*args: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    return subprocess.run([SYNOD, *args], input=stdin, capture_output=True, timeout=TIMEOUT, check=False)


def etcdctl(*args: str) -> str:
    return run(packaged("etcd-client", "usr/bin/etcdctl"), "--endpoints", NODES[0], *args)


def wait_until(what: str, get: Callable[[], Any], is_done: Callable[[Any], object] = bool, seconds: float = 45) -> Any:
    """Returns the first value that `is_done` accepts. An assertion that fails in `get` ends the test at once."""

    def probe() -> list[Any]:
        try:
            value = get()
        except AssertionError as error:
            raise RuntimeError(f"failed while waiting for {what}") from error
        assert is_done(value), repr(value)
        return [value]

    return wait_for(what, probe, seconds)[0]


def fetch(url: str, body: bytes | None = None, **headers: str) -> tuple[int, bytes]:
    request = urllib.request.Request(url, body, {k.replace("_", "-"): v for k, v in headers.items()})
    try:
        with urllib.request.urlopen(request, timeout=TIMEOUT) as response:
            return response.status, response.read()
    except urllib.error.HTTPError as error:
        return error.code, error.read()
    except OSError as error:
        return 0, str(error).encode()


def query(text: str) -> dict[str, float]:
    """Returns each series' value by its label values, in the order of the labels' names."""
    status, body = fetch(f"http://{NODES[1]}/api/v1/query?" + urllib.parse.urlencode({"query": text}))
    assert status == 200, body
    result = json.loads(body)["data"]["result"]
    return {" ".join(v for _, v in sorted(s["metric"].items())): float(s["value"][1]) for s in result}


def expect(text: str, wanted: dict[str, float]) -> None:
    wait_until(f"{text} = {wanted}", lambda: query(text), lambda found: found == wanted)


def start_worker(name: str, *args: str, port: int = 2390) -> subprocess.Popen[bytes]:
    place = ["--name", name, "--listen", f"127.0.0.1:{port}", "--data-dir", str(Path(name).resolve())]
    # Tasks use files in the scenario's directory, which only root can enter.
    variables = os.environ | {"SYNOD_TASK_USER": "root"}
    worker = start(name, SYNOD, "worker", *place, "--job-offer", "ports=21000-21011", *args, env=variables)
    STOP_AT_EXIT.append(worker)

    wait_for(f"worker {name}", lambda: name in synod("job", "nodes", *args), 45)
    return worker


def deploy(name: str, *args: str) -> None:
    synod("deploy", name, "--cores", "0.01", "--memory", "64MiB", *args)


def random_word() -> str:
    return "".join(random.choices(string.ascii_lowercase, k=8))
