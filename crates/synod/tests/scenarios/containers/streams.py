"""streams.py SYNOD PEERS: checks what programs see of their TCP connections, on each path of a container.

The script holds both ends of each connection. It creates their sockets in the containers' namespaces.
"""

## needs: nft peers/deb/busybox-static
## test: connections_of_containers_behave_as_tcp_does

import contextlib
import json
import random
import re
import socket
import struct
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from scenarios.harness.base import SCALE, key_pair, main, run, start_cluster, synod, wait_for
from scenarios.harness.boxes import box, push_box
from scenarios.harness.judge import OUTSIDE
from scenarios.harness.sockets import HERE, connect, error_of, listen, namespace_of, socket_in, try_connect

Pair = tuple[socket.socket, socket.socket]
DATA = random.Random(1).randbytes(24 << 20)
POOL = ThreadPoolExecutor(64)


def read_all(source: socket.socket) -> bytes:
    return b"".join(iter(lambda: source.recv(1 << 20), b""))


def send_all(sink: socket.socket, data: bytes) -> None:
    sink.sendall(data)
    sink.shutdown(socket.SHUT_WR)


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
    listener = listen(HERE, (OUTSIDE, 7100))
    assert try_connect(client, (OUTSIDE, 7101)) == "ECONNREFUSED"
    # The machine has no default route, and nothing on its network has the second address.
    assert try_connect(client, ("203.0.113.9", 80)) == "ENETUNREACH"
    assert try_connect(client, ("198.18.0.77", 80)) == "EHOSTUNREACH"
    assert try_connect(closed, (OUTSIDE, 7100)) == "ECONNREFUSED"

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


def check_counts(pair: Callable[[], Pair]) -> None:
    """Pipelines Redis's commands, with values that the parser skips."""
    client, server = pair()
    value = b"$1000000\r\n" + DATA[:1_000_000] + b"\r\n"
    commands = 3 * (b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n" + value + b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n")
    for sink, source, data in [(client, server, commands), (server, client, 3 * (b"+OK\r\n" + value))]:
        POOL.submit(send_all, sink, data)
        assert read_all(source) == data

    def rows() -> Iterator[tuple[str, int, object]]:
        for file in Path().glob("**/statements.json"):
            yield from ((row["statement"], row["calls"], row["errors"]) for row in json.loads(file.read_text()))

    wait_for("the counts", lambda: sorted(rows()) == [("GET", 3, {}), ("SET", 3, {})])


def test() -> None:
    [machine] = start_cluster(1, "--jobs", "--job-offer=cores=4,memory=8GiB", is_apart=True)
    # The containers' range must avoid this route, and also the usual addresses of clouds and of Docker.
    run(*machine.enter, "ip", "route", "add", "10.0.0.0/8", "via", OUTSIDE)
    # A node without a router reports the routes that it has found at its start.
    machine.crash()
    push_box(f"{machine.address}:9000", key_pair())
    idle = box("exec sleep 900", image="box:1", stop_grace_period="1s")
    services = {
        "client": idle,
        "server": idle | {"ports": ["8080:80"], "healthcheck": {"test": ["CMD", "true"], "interval": "1s"}},
        "closed": idle | {"networks": ["inner"]},
    }
    file = {"name": "net", "services": services, "networks": {"inner": {"internal": True}}}
    Path("compose.yaml").write_text(json.dumps(file))
    synod("deploy", "--min-healthy-time=1s")
    client, server, closed = (namespace_of(f"net-{name}") for name in services)
    look_up = ["job", "exec", "net-client", "--", "nslookup", "-type=a", "server."]
    address = wait_for("the name", lambda: re.search(r"172\.16\.\d+\.\d+", synod(*look_up, input="")))[0]

    between = partial(connect, client, (address, 6379), listen(server, ("", 6379)))
    check_counts(between)
    paths = {
        "between containers": between,
        "published": partial(connect, HERE, (machine.address, 8080), listen(server, ("", 80))),
        "outbound": partial(connect, client, (OUTSIDE, 7000), listen(HERE, (OUTSIDE, 7000))),
    }
    for name, pair in paths.items():
        print(name)
        check_streams(pair)
    check_outbound(client, closed)


main(test)
