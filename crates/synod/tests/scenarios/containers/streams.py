"""streams.py SYNOD PEERS: checks what programs see of their TCP connections, on each path of a container.

The script holds both ends of each connection. It creates their sockets in the containers' namespaces.
"""

import contextlib
import ctypes
import errno
import json
import os
import random
import re
import socket
import struct
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from scenarios.harness.base import SCALE, key_pair, main, run, start_cluster, synod, wait_for
from scenarios.harness.boxes import box, push_box
from scenarios.harness.judge import OUTSIDE

Address = tuple[str, int]
Pair = tuple[socket.socket, socket.socket]
DATA = random.Random(1).randbytes(24 << 20)
HERE, MACHINE = "/proc/1/ns/net", "/run/netns/n1"
POOL = ThreadPoolExecutor(64)


def socket_in(namespace: str) -> socket.socket:
    def join(path: str) -> None:
        with open(path, "rb") as file:
            assert ctypes.CDLL(None).setns(file.fileno(), 0) == 0

    join(namespace)
    created = socket.socket()
    join(HERE)
    created.settimeout(20 * SCALE)
    return created


def listen(namespace: str, address: Address) -> socket.socket:
    listener = socket_in(namespace)
    listener.bind(address)
    listener.listen(512)
    return listener


def namespace_of(service: str) -> str:
    name = synod("job", "exec", f"net-{service}", "--", "readlink", "/proc/self/ns/net", input="").strip()
    for link in Path("/proc").glob("[0-9]*/ns/net"):
        with contextlib.suppress(OSError):
            if os.readlink(link) == name:
                return str(link)
    raise AssertionError(f"no process is in {name}")


def read_all(source: socket.socket) -> bytes:
    return b"".join(iter(lambda: source.recv(1 << 20), b""))


def send_all(sink: socket.socket, data: bytes) -> None:
    sink.sendall(data)
    sink.shutdown(socket.SHUT_WR)


def error_of(action: Callable[[], object]) -> str:
    try:
        action()
    except OSError as error:
        return errno.errorcode[error.errno or errno.ETIMEDOUT]
    return "none"


def check_streams(pair: Callable[[], Pair]) -> None:
    # Each side answers after the other has closed its half.
    for order in (1, -1):
        first, second = pair()[::order]
        for sink, source in [(first, second), (second, first)]:
            sent = POOL.submit(send_all, sink, DATA)
            assert read_all(source) == DATA
            sent.result()

    # A reader that stalls stops its writer, and no other connection. A relay has fewer pipes than these.
    stalled = []
    for writer, reader in [pair() for _ in range(10)]:
        writer.settimeout(0.2)
        count = 0
        with contextlib.suppress(TimeoutError):
            while True:
                count += writer.send(memoryview(DATA)[count % len(DATA) :])
                assert count < 8 * len(DATA), "nothing stops the writer"
        writer.close()
        stalled.append((reader, count))
    for reader, count in reversed(stalled):
        assert read_all(reader) == (DATA * (count // len(DATA) + 1))[:count]

    # A reset in the middle of bulk data does not look like its end.
    for order in (1, -1):
        first, second = pair()[::order]
        POOL.submit(first.sendall, DATA[: 1 << 20])
        assert second.makefile("rb").read(1 << 20) == DATA[: 1 << 20]
        first.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        first.close()
        assert error_of(second.makefile("rb").read) == "ECONNRESET"


def check_outbound(client: str, closed: str) -> None:
    def connect(address: Address, namespace: str = client, seconds: float = 20 * SCALE) -> str:
        with socket_in(namespace) as one:
            one.settimeout(seconds)
            return error_of(lambda: one.connect(address))

    listener = listen(HERE, (OUTSIDE, 7100))
    assert connect((OUTSIDE, 7101)) == "ECONNREFUSED"
    # The machine has no default route, and nothing on its network has the second address.
    assert connect(("203.0.113.9", 80)) == "ENETUNREACH"
    assert connect(("198.18.0.77", 80)) == "EHOSTUNREACH"
    assert connect((OUTSIDE, 7100), closed, 2) != "none"

    # A silent port leaves the program waiting. The repeated SYNs make one connection once it answers.
    run("nft", "table ip test { chain input { type filter hook input priority 0; tcp dport 7100 drop; }; }")
    waiting = socket_in(client)
    waiting.settimeout(2.5)
    assert error_of(lambda: waiting.connect((OUTSIDE, 7100))) == "ETIMEDOUT"
    run("nft", "delete table ip test")
    waiting.settimeout(20 * SCALE)
    send_all(waiting, b"late")
    late = listener.accept()[0]
    assert read_all(late) == b"late"
    owners = run("nsenter", f"--net={MACHINE}", "ss", "-Htnp", "dport", "7100")
    assert len(owners.splitlines()) == 1 and "slirp4netns" not in owners, owners
    late.close()

    # A burst, in which connections to two destinations share their source ports.
    listeners = [listener, listen(HERE, (OUTSIDE, 7102))]
    burst = [(socket_in(client), 20_000 + number // 2, 7100 + number % 2 * 2) for number in range(200)]
    for one, source, port in burst:
        one.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        one.bind(("", source))
        one.setblocking(False)
        one.connect_ex((OUTSIDE, port))
    for one, source, port in burst:
        one.settimeout(20 * SCALE)
        send_all(one, f"{port} {source}".encode())
    for server in listeners:
        seen = sorted(read_all(server.accept()[0]).decode() for _ in range(100))
        assert seen == [f"{server.getsockname()[1]} {20_000 + number}" for number in range(100)], seen

    # Neither the uplink's gateway nor the relay's own port leads to the machine's loopback.
    for port in (4, 7103):
        private = listen(MACHINE, ("127.0.0.1", port))
        for host in ("127.0.0.1", "198.19.255.2"):
            with socket_in(client) as one, contextlib.suppress(OSError):
                one.settimeout(1)
                one.connect((host, port))
                one.recv(1)
        private.setblocking(False)
        assert error_of(private.accept) == "EAGAIN"


def check_counts(pair: Callable[[], Pair]) -> None:
    """Pipelines Redis's commands, with values that the parser skips."""
    client, server = pair()
    value = b"$1000000\r\n" + DATA[:1_000_000] + b"\r\n"
    commands = 10 * (b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n" + value + b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n")
    for sink, source, data in [(client, server, commands), (server, client, 10 * (b"+OK\r\n" + value))]:
        POOL.submit(send_all, sink, data)
        assert read_all(source) == data

    def rows() -> Iterator[tuple[str, int, object]]:
        for file in Path().glob("**/statements.json"):
            yield from ((row["statement"], row["calls"], row["errors"]) for row in json.loads(file.read_text()))

    wait_for("the counts", lambda: sorted(rows()) == [("GET", 10, {}), ("SET", 10, {})])


def test() -> None:
    [machine] = start_cluster(1, "--jobs", "--job-offer=cores=4,memory=8GiB", is_apart=True)
    push_box(f"{machine.address}:9000", key_pair())
    idle = box("exec sleep 900", image="box:1", stop_grace_period="1s")
    services = {
        "client": idle,
        "server": idle | {"ports": ["8080:80"], "healthcheck": {"test": ["CMD", "true"]}},
        "closed": idle | {"networks": ["inner"]},
    }
    file = {"name": "net", "services": services, "networks": {"inner": {"internal": True}}}
    Path("compose.yaml").write_text(json.dumps(file))
    synod("deploy", "--min-healthy-time=1s")
    client, server, closed = map(namespace_of, services)
    look_up = ["job", "exec", "net-client", "--", "nslookup", "-type=a", "server."]
    virtual = wait_for("the name", lambda: re.search(r"198\.19\.0\.\d+", synod(*look_up, input="")))[0]

    def path(namespace: str, address: Address, listener: socket.socket) -> Callable[[], Pair]:
        def pair() -> Pair:
            one = socket_in(namespace)
            one.connect(address)
            other = listener.accept()[0]
            other.settimeout(20 * SCALE)
            return one, other

        return pair

    between = path(client, (virtual, 6379), listen(server, ("", 6379)))
    check_counts(between)
    paths = {
        "between containers": between,
        "published": path(HERE, (machine.address, 8080), listen(server, ("", 80))),
        "outbound": path(client, (OUTSIDE, 7000), listen(HERE, (OUTSIDE, 7000))),
    }
    for name, pair in paths.items():
        print(name)
        check_streams(pair)
    check_outbound(client, closed)


main(test)
