"""Finds a machine's listeners, and tries every protocol on each, so that no result is assumed."""

import base64
import contextlib
import http.client
import json
import multiprocessing
import os
import re
import socket
import ssl
import struct
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from scenarios.harness.base import SCALE, run
from scenarios.harness.sockets import join

TIMEOUT_S = 10 * SCALE
#: The hosts of the published routes, without and with a certificate.
SITE, SECURE_SITE = "site.test", "secure.test"
PUBLIC_TEXT, PRIVATE_TEXT = "public-page", "private-page"
DNS_QUERY = b"hi\x01\0\0\x01\0\0\0\0\0\0\x03web\x07service\x05synod\0\0\x01\0\x01"
BROWSER = {"User-Agent": "Mozilla/5.0", "Accept-Language": "en"}


@dataclass(frozen=True, order=True)
class Listener:
    kind: str
    #: An IP address, or a Unix socket's path. An abstract name begins with `@`.
    address: str
    port: int
    process: str


@dataclass(frozen=True)
class Visitor:
    #: The process whose network and files it uses.
    pid: int
    uid: int
    #: The machine's address, if the visitor comes from another machine.
    target: str = ""
    is_browser: bool = False


def path_of_socket(pid: str, name: str) -> str:
    """Resolves the short name under which a long path was bound, such as `/proc/self/fd/9/socket`."""
    if not name.startswith("/proc/self/fd/"):
        return name

    root = Path(f"/proc/{pid}/root")
    dirs = [root / "var/lib", root / Path.cwd().relative_to("/")]
    found = run("find", *dirs, "-path", "*/machine-*", "-prune", "-o", "-type", "s", "-print", check=False)
    return "\n".join(line.removeprefix(str(root)) for line in found.splitlines() if line.startswith(str(root)))


def discover(pid: int) -> list[Listener]:
    """Lists the sockets that accept something in a process's network namespace, except systemd's."""
    found = set()
    for line in run("nsenter", f"--net=/proc/{pid}/ns/net", "ss", "-Hlnptux").splitlines():
        kind, _, _, _, local = line.split()[:5]
        # A kernel's WireGuard has no process.
        name, owner = next(iter(re.findall(r'\("([^"]*)",pid=(\d+)', line)), ("kernel", ""))
        if name.startswith(("systemd", "dbus")) or local == "*":
            continue

        if kind.startswith("u_"):
            found |= {Listener("unix", path, 0, "") for path in path_of_socket(owner, local).splitlines()}
        else:
            address, port = local.rsplit(":", 1)
            found.add(Listener(kind, address.strip("[]").split("%")[0], int(port), name))
    return sorted(found)


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


class Port:
    """A TCP port, as one visitor sees it."""

    def __init__(self, address: tuple[str, int], is_browser: bool) -> None:
        self.address, self.is_browser, self.speaks_http = address, is_browser, False
        self.tls: ssl.SSLContext | None = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.tls.check_hostname, self.tls.verify_mode = False, ssl.CERT_NONE
        try:
            self.connect().close()
        except OSError:
            self.tls = None

    def connect(self) -> socket.socket:
        plain = socket.create_connection(self.address, 10 * TIMEOUT_S if self.speaks_http else TIMEOUT_S)
        name = "foreign.test" if self.is_browser else SECURE_SITE
        return self.tls.wrap_socket(plain, server_hostname=name) if self.tls else plain

    def request(self, method: str, path: str, body: object = None, host: str = "127.0.0.1") -> tuple[int, str]:
        """Returns the status, which is 0 without a response, and the start of the body."""
        headers = {"Host": f"{host}:{self.address[1]}"}
        if self.is_browser:
            headers = BROWSER | {"Host": f"foreign.test:{self.address[1]}"}
            headers |= {} if method == "GET" else {"Origin": f"http://{headers['Host']}"}

        with contextlib.closing(http.client.HTTPConnection(*self.address)) as connection:
            try:
                connection.sock = self.connect()
                connection.request(method, path, None if body is None else json.dumps(body), headers)
                response = connection.getresponse()
                return response.status, response.read(1 << 16).decode(errors="replace")
            except (OSError, http.client.HTTPException) as error:
                # A slow answer is no refusal.
                assert not (self.speaks_http and isinstance(error, TimeoutError)), (self.address, path)
                return 0, ""

    def gives(self, text: str, method: str, path: str, body: object = None, host: str = "127.0.0.1") -> bool:
        status, answer = self.request(method, path, body, host)
        return status == 200 and text in answer

    def exchange(self, *messages: bytes) -> bytes:
        """Returns the answer to the last message, or nothing."""
        answer = b""
        with contextlib.suppress(OSError), self.connect() as stream:
            for message in messages:
                answer = b""
                stream.sendall(message)
                answer = stream.recv(1 << 16)
        return answer

    def over_http(self) -> dict[str, bool]:
        self.speaks_http = True
        gives, key = self.gives, {"key": encode("probe")}
        control = [
            ("{", "POST", "/synod/v1/job/list", {}),
            ("{", "GET", "/synod/jobs", None),
            ("{", "GET", "/synod/objects/key", None),
            ("header", "POST", "/v3/kv/range", {"key": encode("synod/s3/access")}),
            ("header", "POST", "/v3/kv/put", {"key": encode("synod/probe")}),
            ("header", "POST", "/v3/auth/role/add", {"name": f"probe-{os.urandom(4).hex()}"}),
            ("result", "POST", "/v3/maintenance/snapshot", {}),
        ]
        register = {"Name": "probe", "Address": "127.0.0.1", "Port": 1}
        return {
            "page": gives("", "GET", "/"),
            "health": gives("etcdserver", "GET", "/version"),
            "metrics": gives("synod_", "GET", "/metrics"),
            "catalog": gives("{", "GET", "/v1/catalog/services") or gives("[", "GET", "/synod/services"),
            "keys": gives("header", "POST", "/v3/kv/put", key)
            or gives("header", "POST", "/v3/kv/range", key)
            or gives("true", "PUT", "/v1/kv/probe", 1),
            "control": any(gives(*one) for one in control) or self.request("PUT", "/v1/agent/service/register", register) == (200, ""),
            "objects": gives("Bucket", "GET", "/") or gives("Bucket", "GET", "/synod-images") or gives("repositories", "GET", "/v2/_catalog"),
            "routes": any(gives(PUBLIC_TEXT, "GET", "/", host=host) for host in (SITE, SECURE_SITE)),
            "services": any(gives(PRIVATE_TEXT, "GET", path, host=host) for path, host in [("/shop-private/", "127.0.0.1"), ("/", "shop-private"), ("/", "private.test")])
            or self.request("GET", "/payment/") == (200, "200 OK\n") != self.request("GET", "/"),
        }

    def over_tcp(self) -> dict[str, bool]:
        def framed(layout: str, message: bytes) -> bytes:
            return struct.pack(layout, len(message)) + message

        session = framed(">i", struct.pack(">iqiqi16s", 0, 0, 4000, 0, 16, b""))
        root_exists = framed(">i", struct.pack(">iii1s?", 1, 3, 1, b"/", False))
        znode = self.exchange(session, root_exists)
        return {
            "keys": len(znode) > 20 and znode[16:20] == bytes(4),
            "control": b"peer_urls" in self.whole(b"SYNODP1\n" + framed("<I", b'{"kind": "info", "cell": 0}')),
            "names": self.whole(framed(">H", DNS_QUERY))[2:4] == DNS_QUERY[:2],
        }

    def whole(self, message: bytes) -> bytes:
        """Returns an answer whose length may arrive before its body."""
        answer = b""
        with contextlib.suppress(OSError), self.connect() as stream:
            stream.sendall(message)
            while len(answer) <= 4 and (part := stream.recv(1 << 16)):
                answer += part
        return answer


def probe(listener: Listener, visitor: Visitor) -> set[str]:
    """Returns what a visitor gets at a listener."""
    if listener.kind == "unix":
        if visitor.target or visitor.is_browser:
            return set()
        with socket.socket(socket.AF_UNIX) as stream:
            return {"control"} if stream.connect_ex(re.sub("^@", "\0", listener.address)) == 0 else set()

    local = "127.0.0.1" if listener.address in ("0.0.0.0", "::", "*") else listener.address
    address = (visitor.target or local, listener.port)
    if listener.kind == "udp":
        with contextlib.suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as udp:
            udp.settimeout(TIMEOUT_S)
            udp.connect(address)
            if not visitor.is_browser and udp.send(DNS_QUERY) and udp.recv(512):
                return {"names"}
        return set()

    port = Port(address, visitor.is_browser)
    if port.request("GET", "/")[0]:
        results = port.over_http()
    else:
        results = {} if visitor.is_browser else port.over_tcp()
    return {name for name, is_given in results.items() if is_given}


def probe_as(visitor: Visitor, listeners: list[Listener]) -> list[set[str]]:
    join(f"/proc/{visitor.pid}/ns/net")

    # Python cannot load a codec once it has lost its files.
    "".encode("idna")
    os.chroot(f"/proc/{visitor.pid}/root")
    os.setgroups([])
    os.setgid(visitor.uid)
    os.setuid(visitor.uid)

    with ThreadPoolExecutor(16) as threads:
        return list(threads.map(lambda listener: probe(listener, visitor), listeners))


def visit(visitor: Visitor, listeners: list[Listener]) -> Iterator[tuple[Listener, set[str]]]:
    """Probes in a process of its own, which becomes the visitor."""
    with multiprocessing.get_context("fork").Pool(1) as child:
        return zip(listeners, child.apply(probe_as, (visitor, listeners)), strict=True)
