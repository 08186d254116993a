"""A node with 1 GiB of memory, clients that report its refusals, and the check of a limit."""

import hashlib
import hmac
import http.client
import os
import shutil
import socket
import subprocess
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from urllib.parse import quote

from scenarios.harness.base import SCALE, SYNOD, Machine, start, wait_for
from scenarios.harness.cases import run_cases
from scenarios.harness.memory import memory_group

MIB = 1 << 20
#: The target is one second. This time includes building the request, and the node is unoptimised.
REFUSAL_SECONDS = float(os.environ.get("TEST_REFUSAL_SECONDS", 3 * SCALE))
CLIENT, S3, ZOOKEEPER, CONSUL = 2379, 9000, 2181, 8500
#: The balancer's ports.
FRONT, PAGES, DNS = 8080, 8081, 8600
failures: list[str] = []
#: The seconds that each refusal took, with the name of its limit.
refusals: list[tuple[float, str]] = []


class Refused(AssertionError):
    """The server's refusal of a request."""


#: A limit's name, a size that is served, a size that is refused, a part of the refusal, and a
#: function that sends a request of a size.
Limit = tuple[str, int, int, str, Callable[[int], Any]]


def fail(reason: str) -> None:
    print(f"FAILED {reason}")
    failures.append(reason)


def connect(port: int, source: str = "127.0.0.1") -> socket.socket:
    return socket.create_connection(("127.0.0.1", port), 120 * SCALE, (source, 0))


def request(
    port: int, method: str, path: str, body: Any = b"", headers: dict[str, str] | None = None
) -> http.client.HTTPResponse:
    """Returns a successful response, whose body is not read yet."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=120 * SCALE)
    try:
        connection.request(method, path, body, {"Connection": "close", **(headers or {})})
    except (BrokenPipeError, ConnectionResetError):
        pass  # A refusal can precede the end of the body.
    try:
        response = connection.getresponse()
    except (OSError, http.client.HTTPException) as error:
        raise Refused(f"closed: {error!r}") from None
    if response.status >= 300:
        raise Refused(f"{response.status} {response.read(2000).decode(errors='replace')}")
    return response


def call(port: int, method: str, path: str, body: Any = b"", **headers: str) -> bytes:
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    return request(port, method, path, body, named).read()


def run_synod(*args: str) -> subprocess.CompletedProcess[str]:
    command = [str(SYNOD), "--endpoints", f"127.0.0.1:{CLIENT}", *args]
    return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)


def synod(*args: str) -> str:
    done = run_synod(*args)
    if done.returncode:
        raise Refused(done.stderr)
    return done.stdout


def eventually(attempt: Callable[[], Any]) -> Any:
    """Returns the first result that is neither a refusal nor `None` nor `False`. It may be an empty body."""

    def probe() -> list[Any]:
        result = attempt()
        return [] if result is None or result is False else [result]

    return wait_for("a request to be served", probe, 60)[0]


def in_parallel(send: Callable[[int], Any], numbers: Iterable[int]) -> None:
    with ThreadPoolExecutor(24) as pool:
        for _ in pool.map(send, numbers):
            pass


def up_to(add: Callable[[int], Any]) -> Callable[[int], None]:
    """Turns a function that adds one item into one that fills up to a count."""
    done = [0]

    def fill(count: int) -> None:
        in_parallel(add, range(done[0], count))
        done[0] = count

    return fill


class CappedNode(ExitStack):
    """A new node with these flags, and whatever else a case holds. `files` are written below `dir` first."""

    dir = Path("node")

    def __init__(self, *flags: str, files: dict[str, str] | None = None) -> None:
        super().__init__()
        self.flags, self.files = flags, files or {}
        self.machine = Machine(1, is_apart=False)

    def __enter__(self) -> "CappedNode":
        try:
            self._start_node()
        except BaseException:
            self.close()
            raise
        return self

    def _start_node(self) -> None:
        self.dir.mkdir()
        self.callback(shutil.rmtree, self.dir)
        for name, text in self.files.items():
            (self.dir / name).parent.mkdir(exist_ok=True)
            (self.dir / name).write_text(text)

        group = self.enter_context(memory_group(1 << 30))
        self.machine.enter = ["sh", "-c", 'echo 0 >"$0" && exec "$@"', str(group / "cgroup.procs")]
        urls = [f"--listen-{api}-urls=http://127.0.0.1:{port}" for api, port in (("zookeeper", ZOOKEEPER), ("consul", CONSUL))]
        self.machine.start_node("n1=http://127.0.0.1:2380", [f"--data-dir={self.dir}/data", *urls, *self.flags])
        self.callback(stop, "the node", self.machine.node)

        eventually(lambda: call(CLIENT, "GET", "/-/ready"))
        eventually(serves_others)

    def start_balancer(self) -> None:
        """Starts a balancer that shares the node's memory."""
        ports = {"endpoints": CLIENT, "listen": FRONT, "pages": PAGES, "dns": DNS}
        flags = (f"--{flag}=127.0.0.1:{port}" for flag, port in ports.items())
        balancer = start("proxy", *self.machine.enter, SYNOD, "proxy", "--register=kept", *flags)
        self.callback(stop, "the balancer", balancer)


def stop(name: str, process: subprocess.Popen[bytes]) -> None:
    if process.poll() is not None:
        fail(f"{name} ended with {process.returncode}")
    process.kill()
    process.wait()


def check_cases(*cases: Callable[[], None]) -> None:
    """Runs the cases that the command line names, or all, and reports every limit that did not hold."""
    run_cases(*cases)
    if refusals:
        print("the slowest refusal took {:.2f} s: {}".format(*max(refusals)))
    assert not failures, "\n".join(failures)


def serves_others() -> bytes:
    return call(CLIENT, "POST", "/v3/kv/put", '{"key": "b3RoZXI="}')


def expect(name: str, found: Any, wanted: Any) -> None:
    print(f"checked {name}")
    if found != wanted:
        fail(f"{name}: expected {wanted!r}, found {found!r:.400}")


def check(*limits: Limit, has_node: bool = True) -> None:
    """Checks for each limit that one request is served, that the other is refused quickly,
    and that the node, if there is one, still serves another client."""
    for name, served, refused, text, send in limits:
        print(f"checking the limit on {name}")
        try:
            send(served)
        except Refused as why:
            fail(f"{name}: {served} is refused: {why!s:.400}")
        begun = time.monotonic()
        try:
            send(refused)
            fail(f"{name}: {refused} is served")
        except Refused as why:
            took = time.monotonic() - begun
            refusals.append((took, name))
            if text not in str(why):
                fail(f"{name}: expected {text!r} in {why!s:.400}")
            elif took > REFUSAL_SECONDS:
                fail(f"{name}: the refusal took {took:.1f} s")
        if has_node:
            serves_others()


class ObjectClient:
    """Signs S3 requests with the cluster's key pair. A query must be sorted and encoded."""

    def __init__(self) -> None:
        variables = eventually(lambda: synod("object", "key")).split()
        self.key, self.secret = (word.split("=")[1] for word in variables if "=" in word)

    def _sign(self, now: str, canonical: list[str]) -> str:
        scope, key = [now[:8], "us-east-1", "s3", "aws4_request"], f"AWS4{self.secret}".encode()
        digest = hashlib.sha256("\n".join([*canonical, "UNSIGNED-PAYLOAD"]).encode()).hexdigest()
        for part in [*scope, f"AWS4-HMAC-SHA256\n{now}\n{'/'.join(scope)}\n{digest}"]:
            key = hmac.digest(key, part.encode(), "sha256")
        return key.hex()

    def request(
        self,
        method: str,
        path: str,
        query: str = "",
        body: Any = b"",
        expires: int = 600,
        **headers: str,
    ) -> http.client.HTTPResponse:
        now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        credential = quote(f"{self.key}/{now[:8]}/us-east-1/s3/aws4_request", safe="")
        signed = (
            f"X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential={credential}&X-Amz-Date={now}"
            f"&X-Amz-Expires={expires}&X-Amz-SignedHeaders=host&{query}"
        ).rstrip("&")
        signature = self._sign(now, [method, path, signed, f"host:127.0.0.1:{S3}\n", "host"])
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        return request(S3, method, f"{path}?{signed}&X-Amz-Signature={signature}", body, named)


def varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def field(tag: int, *parts: bytes) -> bytes:
    """Encodes a protobuf field that holds a string or a message."""
    contents = b"".join(parts)
    return varint(tag << 3 | 2) + varint(len(contents)) + contents


def snappy(*literals: bytes) -> bytes:
    """Returns a snappy block of these literals, each with five bytes before it."""
    encoded = (b"\xfc" + (len(one) - 1).to_bytes(4, "little") + one for one in literals)
    return varint(sum(map(len, literals))) + b"".join(encoded)


def crc32c(data: bytes) -> int:
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


def receive(stream: socket.socket, count: int) -> bytes:
    data = b""
    try:
        while len(data) < count and (more := stream.recv(count - len(data))):
            data += more
    except (ConnectionResetError, TimeoutError):
        pass
    if len(data) < count:
        raise Refused("closed or silent")
    return data
