"""Sockets in the network namespaces of containers and machines, so that a script holds both ends."""

import contextlib
import ctypes
import errno
import os
import socket
from collections.abc import Callable, Iterator
from pathlib import Path

from scenarios.harness.base import SCALE, synod

Address = tuple[str, int]
#: The script's own namespace.
HERE = "/proc/1/ns/net"


def join(namespace: str) -> None:
    with open(namespace, "rb") as file:
        assert ctypes.CDLL(None).setns(file.fileno(), 0) == 0


@contextlib.contextmanager
def network_of(pid: int) -> Iterator[None]:
    """Moves this thread, and the commands that it starts, to another process's network."""
    join(f"/proc/{pid}/ns/net")
    try:
        yield
    finally:
        join(HERE)


def socket_in(namespace: str, kind: int = socket.SOCK_STREAM, family: int = socket.AF_INET, protocol: int = 0) -> socket.socket:
    join(namespace)
    created = socket.socket(family, kind, protocol)
    join(HERE)
    created.settimeout(20 * SCALE)
    return created


def listen(namespace: str, address: Address, family: int = socket.AF_INET) -> socket.socket:
    listener = socket_in(namespace, family=family)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    listener.bind(address)
    listener.listen(512)
    return listener


def namespace_of(job: str, *options: str) -> str:
    name = synod("job", "exec", job, *options, "--", "readlink", "/proc/self/ns/net", input="").strip()
    for link in Path("/proc").glob("[0-9]*/ns/net"):
        with contextlib.suppress(OSError):
            if os.readlink(link) == name:
                return str(link)
    raise AssertionError(f"no process is in {name}")


def error_of(action: Callable[[], object]) -> str:
    try:
        action()
    except OSError as error:
        return errno.errorcode[error.errno or errno.ETIMEDOUT]
    return "none"


def try_connect(namespace: str, address: Address, seconds: float = 20 * SCALE) -> str:
    """Returns the name of the error, or `none`."""
    with socket_in(namespace, family=socket.AF_INET6 if ":" in address[0] else socket.AF_INET) as one:
        one.settimeout(seconds)
        return error_of(lambda: one.connect(address))


def connect(namespace: str, address: Address, listener: socket.socket) -> tuple[socket.socket, socket.socket]:
    """Returns the client's end and the server's."""
    client = socket_in(namespace)
    client.connect(address)
    server = listener.accept()[0]
    server.settimeout(20 * SCALE)
    return client, server
