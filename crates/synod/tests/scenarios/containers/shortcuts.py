"""shortcuts.py SYNOD PEERS [CASE...]: balancers reach a container without its keeper, and nobody else gains a way in.

`shop-web` and `blog-web` run on n1. One balancer is there too, one is on n2, and one on a machine without a router.
The script is the containers' server. It listens in their namespaces.
"""

## needs: nft peers/deb/busybox-static peers/deb/runc
## test: balancers_bypass_the_keeper_and_nobody_else_does

import contextlib
import ctypes
import http.client
import json
import os
import signal
import socket
import struct
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import urlencode

from scenarios.harness.base import SCALE, SYNOD, Machine, get, key_pair, main, run, start, start_cluster, synod, wait_for
from scenarios.harness.boxes import IDLE, box, check, push_box, serve
from scenarios.harness.capture import Capture
from scenarios.harness.cases import run_cases
from scenarios.harness.sockets import HERE, Address, error_of, listen, namespace_of, socket_in, try_connect

ROUTED, PROXIED = 2222, 2525
PASS_PORT = 1
PIDFD_GETFD = 438
POOL = ThreadPoolExecutor(8)
MACHINES: list[Machine] = []


@dataclass
class Balancer:
    machine: Machine
    pid: int

    @property
    def namespace(self) -> str:
        return f"/run/netns/{self.machine.name}"

    def connect(self, port: int) -> socket.socket:
        visitor = socket_in(self.namespace)
        visitor.connect((self.machine.address, port))
        return visitor

    def tunnel(self) -> socket.socket:
        """Connects to the port whose connections take shortcuts, because their header names the visitor."""
        visitor = self.connect(PROXIED)
        assert visitor.recv(99).startswith(b"PROXY ")
        return visitor

    def status(self, path: str = "/", host: str = "shop.example", seconds: float = 20 * SCALE) -> int:
        """Returns 0 if no response arrives in time."""
        connection = http.client.HTTPConnection(host)
        with self.connect(80) as connection.sock, contextlib.suppress(TimeoutError):
            connection.sock.settimeout(seconds)
            connection.request("GET", path)
            return connection.getresponse().status
        return 0


BALANCERS: dict[str, Balancer] = {}


@dataclass
class Server:
    """Answers HTTP at the port 80, and repeats each line at 22 and 25."""

    job: str
    #: The first line or the head of each request, with its connection.
    seen: list[tuple[str, socket.socket]] = field(default_factory=list)
    #: Requests with the word `slow` wait for this.
    release: threading.Event = field(default_factory=threading.Event)

    def __post_init__(self) -> None:
        self.process = Path(namespace_of(self.job)).parents[1]
        self.file = open(self.process / "ns/net", "rb")  # noqa: SIM115
        self.namespace = f"/proc/{os.getpid()}/fd/{self.file.fileno()}"
        self.address = synod("job", "exec", self.job, "--", "hostname", "-i", input="").strip()
        for port in (80, 22, 25):
            threading.Thread(target=self.accept, args=[listen(self.namespace, ("", port))], daemon=True).start()

    def accept(self, listener: socket.socket) -> None:
        listener.settimeout(None)
        while True:
            threading.Thread(target=self.serve, args=[listener.accept()[0]], daemon=True).start()

    def serve(self, client: socket.socket) -> None:
        is_http, text = client.getsockname()[1] == 80, b""
        with client, client.makefile("rb") as lines, contextlib.suppress(OSError):
            for line in lines:
                text += line
                if is_http and line != b"\r\n":
                    continue
                self.seen.append((text.decode(), client))
                if b"slow" in text:
                    self.release.wait()
                if b"reset" in text:
                    return client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                client.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n" if is_http else text)
                text = b""
            client.sendall(b"" if is_http else b"goodbye\n")
        return None

    def got(self, word: str) -> list[tuple[str, socket.socket]]:
        return [one for one in self.seen if word in one[0]]

    @property
    def keeper(self) -> int:
        (link,) = Path().glob(f"**/{self.job}.*/*/container/netns")
        return int(os.readlink(link).split("/")[2])

    def is_running(self) -> bool:
        return self.process.exists()


SERVERS: dict[str, Server] = {}


def deploy(name: str, version: int = 1) -> None:
    web = box(IDLE, image="box:1", pull_policy="never", restart="always", healthcheck=check("true"), environment={"VERSION": version})
    web["deploy"] = {"placement": {"constraints": ["node.hostname == n1"]}}
    settings: dict[str, object] = {"hosts": [f"{name}.example"], "port": 80}
    if name == "shop":
        web["ports"] = [f"{ROUTED}:22", f"{PROXIED}:25"]
        settings |= {"every_machine": [ROUTED, PROXIED], "proxy_protocol": [PROXIED]}
    Path(f"{name}.yaml").write_text(json.dumps({"name": name, "services": {"web": web | {"x-synod": settings}}}))
    synod("deploy", f"{name}.yaml", "--min-healthy-time=1s")


def serve_anew(name: str = "shop") -> Server:
    SERVERS[name] = wait_for("the container", lambda: Server(f"{name}-web"))
    for balancer in BALANCERS.values():
        wait_for("the route", lambda: balancer.status(host=f"{name}.example") == 200)  # noqa: B023
    return SERVERS[name]


def kill_shop() -> None:
    old = SERVERS["shop"]
    os.kill(int(old.process.name), signal.SIGKILL)
    wait_for("its end", lambda: not old.is_running())


def echo(visitor: socket.socket, line: str) -> None:
    visitor.sendall(f"{line}\n".encode())
    assert visitor.recv(999) == f"{line}\n".encode()


def gateway(node: str) -> str:
    subnets = {one["node"]: one["subnet"] for one in json.loads(synod("network", "--output=json"))["nodes"]}
    return str(subnets[node].replace(".0/23", ".1"))


@contextlib.contextmanager
def paused(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def bypass() -> None:
    """A stopped keeper holds up only the balancer that has no router."""
    tunnels = [BALANCERS[name].tunnel() for name in ("near", "far")]
    for tunnel in tunnels:
        echo(tunnel, "before")
    assert {balancer.status() for balancer in BALANCERS.values()} == {200}

    with paused(SERVERS["shop"].keeper):
        statuses = {name: balancer.status(seconds=1 if name == "outside" else 10) for name, balancer in BALANCERS.items()}
        for tunnel in tunnels:
            echo(tunnel, "meanwhile")
    assert statuses == {"near": 200, "far": 200, "outside": 0}, statuses

    for tunnel in tunnels:
        tunnel.shutdown(socket.SHUT_WR)
        assert tunnel.makefile("rb").read() == b"goodbye\n"


def addresses_and_encryption() -> None:
    server, capture = SERVERS["shop"], Capture()
    sources = {"near": gateway("n1"), "far": gateway("n2"), "outside": BALANCERS["outside"].machine.address}
    for name, balancer in BALANCERS.items():
        assert balancer.status(f"/marker-of-{name}") == 200
        [(head, connection)] = server.got(f"marker-of-{name}")
        assert f"x-forwarded-for: {balancer.machine.address}\r\n" in head, head
        assert connection.getpeername()[0] == sources[name], (name, connection)

        with balancer.connect(PROXIED) as visitor:
            address, port = visitor.getsockname()
            assert visitor.recv(99).decode() == f"PROXY TCP4 {address} {address} {port} {PROXIED}\r\n"
            echo(visitor, "marker-of-the-mail")

        with socket_in(BALANCERS["outside"].namespace) as visitor:
            visitor.connect((balancer.machine.address, ROUTED))
            echo(visitor, f"visit-to-{name}")
            [(_, connection)] = server.got(f"visit-to-{name}")
            assert connection.getpeername()[0] == visitor.getsockname()[0], (name, connection)
    capture.stop()
    assert capture.frames and not capture.has("marker-of-")


def recording() -> None:
    """The balancers count the requests, and the container's recorder does not take them for its calls."""

    def requests() -> float:
        query = urlencode({"query": 'sum(synod_service_requests_total{service="blog-web"})'})
        result = json.loads(get(f"{MACHINES[0].address}:2379", f"/api/v1/query?{query}"))["data"]["result"]
        return sum(float(one["value"][1]) for one in result)

    assert {balancer.status(host="blog.example") for balancer in BALANCERS.values() for _ in range(20)} == {200}
    wait_for("the series", lambda: requests() >= 60, 60)
    assert requests() <= len(SERVERS["blog"].seen) + 10
    assert not list(Path().glob("**/calls.json"))


def strangers() -> None:
    """Nobody else passes the router, not even from the port that a balancer has just given up."""
    shop, far, router = SERVERS["shop"], BALANCERS["far"], gateway("n1")
    for namespace in (*(balancer.namespace for balancer in BALANCERS.values()), SERVERS["blog"].namespace, HERE):
        for address in ((shop.address, 80), (shop.address, 22), (router, PASS_PORT), (router, 80)):
            assert try_connect(namespace, address, 0.3) != "none", (namespace, address)

    for end in ("reset", "close"):
        with far.tunnel() as visitor:
            echo(visitor, f"before-{end[:3]}")
            [(_, connection)] = shop.got(f"before-{end[:3]}")
            source, port = connection.getpeername()
            assert source == gateway("n2") and f":{port} " in run(*far.machine.enter, "ss", "-Htn", f"dport = {PASS_PORT}")
            visitor.sendall(f"{end}\n".encode())
            if end == "close":
                connection.shutdown(socket.SHUT_WR)
            visitor.makefile("rb").read()

        with socket_in(far.namespace) as stranger:
            wait_for("the port", lambda: error_of(lambda: stranger.bind(("", port))) == "none")  # noqa: B023
            assert error_of(lambda: stranger.connect((router, PASS_PORT))) == "ECONNREFUSED", end


def socket_of(pid: int, peer: Address) -> socket.socket:
    """Returns a copy of the process's socket that is connected to `peer`."""
    process = os.pidfd_open(pid)
    for file in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(OSError, ValueError):
            copy = socket.socket(fileno=ctypes.CDLL(None).syscall(PIDFD_GETFD, process, int(file.name), 0))
            if copy.getpeername() == peer:
                copy.settimeout(2 * SCALE)
                return copy
            copy.close()
    raise AssertionError(f"no socket leads to {peer}")


def confinement() -> None:
    """A socket in the container's namespace gives a balancer nothing but the port that it was for."""
    shop = SERVERS["shop"]
    near, visitor = BALANCERS["near"].pid, BALANCERS["near"].tunnel()
    echo(visitor, "hello")

    def disconnect() -> None:
        assert ctypes.CDLL(None).connect(handed.fileno(), bytes(16), 16) == 0
        handed.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)

    with visitor, paused(near), listen(shop.namespace, ("", 5432)), socket_of(near, (shop.address, 25)) as handed:
        for address in ((shop.address, 5432), ("127.0.0.1", 5432), (SERVERS["blog"].address, 80)):
            disconnect()
            handed.connect(address)
            echo(handed, f"to {address}")
            [(_, connection)] = shop.got(f"to {address}")
            assert (connection.getpeername()[0], connection.getsockname()[1]) == (gateway("n1"), 25)

        mark = handed.getsockopt(socket.SOL_SOCKET, socket.SO_MARK)

    # Not every kernel lets a socket listen that has been connected, so another one stands in for it.
    with listen(shop.namespace, ("", 6000)) as listener:
        assert try_connect(shop.namespace, (shop.address, 6000)) == "none"
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, mark)
        assert try_connect(shop.namespace, (shop.address, 6000), 1) == "ETIMEDOUT"


def outdated_table() -> None:
    """A record whose address and ports belong to another application by now leads nowhere."""
    shop, blog = (json.loads(synod("get", f"synod/service/{name}-web/", "--prefix", "--print-value-only")) for name in SERVERS)
    relay = blog["tags"][0].split("/")[0] + "/" + shop["tags"][0].split("/")[1]
    tags = [f"--tag={tag}" for tag in (relay, *blog["tags"][1:])]
    start("gone", SYNOD, "service", "register", "gone", "--mode=active/active", f"--address={blog['address']}", *tags)
    wait_for("its health", lambda: synod("service", "health", "gone") is not None)
    synod("route", "set", "gone.example", "gone")

    for balancer in BALANCERS.values():
        wait_for("the refusal", lambda: balancer.status("/stale", "gone.example") == 502)  # noqa: B023
    assert not SERVERS["blog"].got("stale")


def fence() -> None:
    """A fence stops open connections too, and they end with the container although it lets no packet out."""
    shop = SERVERS["shop"]
    tunnels = [tunnel for balancer in BALANCERS.values() for tunnel in (balancer.connect(ROUTED), balancer.tunnel())]
    for tunnel in tunnels:
        echo(tunnel, "open")
    assert {balancer.status() for balancer in BALANCERS.values()} == {200}

    chains = "".join(f"chain {hook} {{ type filter hook {hook} priority 0; policy drop; }};" for hook in ("input", "output"))
    run("nsenter", f"--net={shop.namespace}", "nft", f"table inet synod_fence {{ {chains} }}")
    assert 200 not in {balancer.status("/fenced", seconds=1) for balancer in BALANCERS.values()}
    assert not shop.got("fenced")

    kill_shop()
    for tunnel in tunnels:
        assert error_of(tunnel.makefile("rb").read) in ("none", "ECONNRESET")
    serve_anew()


def demotion() -> None:
    """Requests follow the primary, although the balancers still have lines to the old one."""
    pair = box(f'[ "$SYNOD_TASK" = 0 ] && touch /primary; {serve("/")}', image="box:1", pull_policy="never", restart="always")
    settings = {"hosts": ["pair.example"], "port": 80, "primary_check": {"test": "test -e /primary", "interval": "200ms"}}
    Path("pair.yaml").write_text(json.dumps({"name": "pair", "services": {"db": pair | {"deploy": {"replicas": 2}, "x-synod": settings}}}))
    synod("deploy", "pair.yaml", "--min-healthy-time=1s")

    def statuses() -> set[int]:
        return {balancer.status("/primary", "pair.example") for balancer in BALANCERS.values() for _ in range(10)}

    wait_for("the primary", lambda: statuses() == {200})
    synod("job", "exec", "pair-db", "--task=0", "--", "rm", "/primary", input="")
    synod("job", "exec", "pair-db", "--task=1", "--", "touch", "/primary", input="")
    wait_for("its successor", lambda: statuses() == {200}, 5)
    synod("deploy", "pair.yaml", "--down")


def drain(balancer: Balancer, port: int, version: int) -> None:
    """A release waits for a response that is due, and not for connections that are idle."""
    shop, idle = SERVERS["shop"], [one.connect(ROUTED) for one in BALANCERS.values()]
    for tunnel in idle:
        echo(tunnel, "idle")

    visitor = balancer.connect(port)
    visitor.sendall(b"GET /slow HTTP/1.1\r\nHost: shop.example\r\n\r\n" if port == 80 else b"slow\n")
    wait_for("the request", lambda: shop.got("slow"))
    release = POOL.submit(deploy, "shop", version)
    wait_for("the drain", lambda: '"weight":0' in synod("get", "synod/service/shop-web/", "--prefix"))
    time.sleep(4)
    assert shop.is_running()

    shop.release.set()
    assert visitor.recv(99).startswith(b"HTTP/1.1 200" if port == 80 else b"slow")
    wait_for("the stop", lambda: not shop.is_running(), 2)
    serve_anew()
    release.result()


def drained_requests() -> None:
    drain(BALANCERS["near"], 80, 2)
    drain(BALANCERS["far"], 80, 3)


def drained_routes() -> None:
    drain(BALANCERS["near"], ROUTED, 4)
    drain(BALANCERS["far"], ROUTED, 5)


def test() -> None:
    MACHINES.extend(start_cluster(2, "--jobs", "--job-offer=cores=4,memory=8GiB", is_apart=True))
    push_box(f"{MACHINES[0].address}:9000", key_pair())
    for name, machine in zip(("near", "far", "outside"), [*MACHINES, Machine(3, is_apart=True)]):
        process = start(name, *machine.enter, SYNOD, "proxy", f"--listen={machine.address}:8080", f"--public-listen={machine.address}:80")
        BALANCERS[name] = Balancer(machine, process.pid)

    for name in ("shop", "blog"):
        # The release ends only once its route works.
        release = POOL.submit(deploy, name)
        serve_anew(name)
        release.result()

    paths = (bypass, addresses_and_encryption, recording, strangers, confinement, outdated_table)
    run_cases(*paths, fence, demotion, drained_requests, drained_routes)


if __name__ == "__main__":
    main(test)
