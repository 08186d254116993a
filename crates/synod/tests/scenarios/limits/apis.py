"""apis.py SYNOD PEERS [CASE...]: sends the largest legal request and a larger one, for each limit of a table."""

## alone
## test: memory_capped_node_enforces_the_limits_of_the_other_apis

import base64
import glob
import itertools
import json
import os
import shutil
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from scenarios.harness.base import SCALE, main
from scenarios.limits.checks import (
    CLIENT,
    CONSUL,
    DNS,
    FRONT,
    MIB,
    PAGES,
    ZOOKEEPER,
    CappedNode,
    ObjectClient,
    Refused,
    call,
    check,
    check_cases,
    connect,
    crc32c,
    eventually,
    expect,
    field,
    in_parallel,
    receive,
    request,
    snappy,
    synod,
    up_to,
    varint,
)

MEMORY = "memory budget for requests (512 MiB"
H2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])


def b64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def h2_frames(stream: socket.socket) -> Iterator[tuple[int, bytes]]:
    while head := receive(stream, 9):
        yield head[3], receive(stream, int.from_bytes(head[:3], "big"))


def connections() -> None:
    flags = ["--max-connections=60", "--max-connections-per-address=40"]
    with CappedNode(*flags) as held:

        def hold(source: str) -> None:
            stream = held.enter_context(connect(CLIENT, source))
            stream.sendall(b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n")
            receive(stream, 1)

        def all_of(count: int) -> None:
            streams = [connect(CLIENT, "127.0.0.3") for _ in range(count - 40)]
            try:
                for stream in streams:
                    stream.sendall(b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n")
                    receive(stream, 1)
            finally:
                for stream in streams:
                    stream.shutdown(socket.SHUT_WR)
                    while stream.recv(1000):
                        pass

        check(
            ("connections of an address", 40, 41, "closed", up_to(lambda _: hold("127.0.0.2"))),
            ("connections", 60, 61, "closed", lambda count: tolerant(all_of, count)),
        )


def tolerant(send: Callable[[int], Any], size: int) -> None:
    """Counts a connection that the server has reset as a refusal."""
    try:
        send(size)
    except OSError as error:
        raise Refused(f"closed: {error}") from None


def cells() -> None:
    with CappedNode() as held:
        synod("cell", "create", "big", "--prefix", "big/")

        def run(*ops: Any) -> bytes:
            body = json.dumps({"txn": {"success": ops}})
            return call(CLIENT, "POST", "/synod/v1/transaction/run", body)

        def nested(levels: int) -> bytes:
            body = (
                '{"success":[{"request_txn":' * levels
                + '{"success":[{"request_range":{"key":"YQ=="}}]}'
            )
            return call(CLIENT, "POST", "/v3/kv/txn", body + "}]}" * levels)

        def across(count: int) -> bytes:
            span = {"key": b64("big/000"), "range_end": b64(f"big/{count:03}")}
            return run({"request_range": span}, {"request_range": {"key": b64("other")}})

        value, other = b64("x" * MIB), {"request_put": {"key": b64("other")}}
        for number in range(180):
            put = {"request_put": {"key": b64(f"big/{number:03}"), "value": value}}
            eventually(lambda: run(put, other))
        names = itertools.count(1)

        def create(count: int) -> None:
            for number in names:
                synod("cell", "create", f"c{number}", "--prefix", f"c{number}/")
                if number == count - 1:
                    return

        backups = up_to(lambda _: held.enter_context(request(CLIENT, "GET", "/synod/backup")))
        check(
            ("depth of a transaction in JSON", 41, 42, "invalid JSON", nested),
            ("memory of a transaction over cells", 60, 180, MEMORY, across),
            ("backups", 4, 5, "4 backups are reading", backups),
            ("cells", 31, 32, "limit of 31 cells", create),
        )


def snapshots() -> None:
    with CappedNode() as held:
        value = base64.b64encode(os.urandom(MIB)).decode()
        for number in range(40):
            call(
                CLIENT, "POST", "/v3/kv/put", json.dumps({"key": b64(str(number)), "value": value})
            )

        def save(_: int) -> None:
            response = held.enter_context(request(CLIENT, "POST", "/v3/maintenance/snapshot", "{}"))
            if b"error" in (start := response.read(150))[:10]:
                raise Refused(start.decode())

        check(("snapshots", 8, 9, "8 snapshots are already", up_to(save)))


def jobs() -> None:
    with CappedNode() as held:
        names = (f"job{number}" for number in itertools.count())

        def run(*args: str, command: tuple[str, ...] = ("true",)) -> None:
            synod(
                "job",
                "run",
                "--detach",
                "--anyway",
                "--name",
                (name := next(names)),
                *args,
                "--command",
                *command,
            )
            synod("job", "stop", name)

        def deploy(*args: str) -> None:
            synod("deploy", next(names), "--detach", "--anyway", *args, "--command", "true")

        def words(size: int) -> None:
            run(command=("x" * (size - 3 * 65_536), *["x" * 65_536] * 3))

        def volumes(count: int) -> None:
            deploy(*(f"--volume=v{number}" for number in range(count)))

        def api(size: int) -> bytes:
            return call(CLIENT, "POST", "/synod/v1/job/ping", "{}".ljust(size))

        def groups(count: int) -> None:
            task = 'task "t" {\n config { command = "true" }\n}'
            text = "".join(f'group "g{number}" {{\n{task}\n}}\n' for number in range(count))
            Path(held.dir, "a.hcl").write_text(f'job "a" {{\n{text}}}')
            synod("deploy", f"{held.dir}/a.hcl", "--detach", "--anyway")

        def schedule(name: str, cron: str = "0 0 1 1 *") -> None:
            job = {"name": name, "command": ["true"], "schedule": {"cron": cron}}
            call(CLIENT, "POST", "/synod/v1/job/submit", json.dumps({"job": job, "anyway": True}))

        def cron(size: int) -> None:
            schedule("cron", "0".ljust(size - 7) + "0 1 1 *")

        def release(size: int) -> None:
            synod("deploy", "r" * size, "--detach", "--anyway", "--release-command=true", *true)

        true = ("--command", "true")
        check(
            ("a request to the job API", 2 * MIB, 2 * MIB + 1, "413", api),
            ("groups in a job file", 100, 101, "1 to 100", groups),
            ("a scheduled job's name", 83, 84, "83 bytes", lambda n: schedule("s" * n)),
            ("a cron expression", 256, 257, "256 bytes", cron),
            ("a name with a release command", 92, 93, "92 bytes", release),
            ("hang", 24, 25, "at most 24h", lambda n: deploy(f"--restart-unhealthy={n}h")),
            ("tasks", 10_000, 10_001, "1 to 10000 tasks", lambda n: run(f"--count={n}")),
            (
                "tasks together",
                40,
                41,
                "1 to 40 tasks",
                lambda n: run(f"--count={n}", "--together"),
            ),
            ("a command", 256 << 10, (256 << 10) + 1, "262144", words),
            ("volumes", 32, 33, "at most 32 volumes", volumes),
            ("a volume's path", 255, 256, "255 bytes", lambda n: deploy("--volume=v:" + "p" * n)),
            ("grace", 3600, 3601, "at most 1h", lambda n: deploy(f"--stop-grace-period={n}s")),
            ("check interval", 3600, 3601, "to 1h", lambda n: deploy(f"--check-interval={n}s")),
            ("check timeout", 100, 99, "100ms to", lambda n: deploy(f"--check-timeout={n}ms")),
            ("check failures", 1000, 1001, "1 to 1000", lambda n: deploy(f"--check-failures={n}")),
            (
                "check host",
                260,
                261,
                "host",
                lambda n: deploy("--check-path=/", "--check-host", "h" * n),
            ),
        )


def console() -> None:
    with CappedNode("--jobs", "--log-level=debug") as held:
        small = ["--count=13", "--cores=0.05", "--memory=16M"]
        chatty = ["--command", "sh", "-c", "printf %1500000s"]
        synod("job", "run", "--name=chatty", "--detach", "--anyway", *small, *chatty)
        eventually(lambda: synod("job", "status", "chatty").split()[1] == "done")
        tails = json.loads(call(CLIENT, "GET", "/synod/job/logs?job=chatty"))
        expect("output in the console", [len(one["stdout"]) <= 4096 for one in tails], [True] * 12)
        run = min(glob.glob(f"{held.dir}/data/jobs/**/chatty.0.*", recursive=True), key=len)
        output = call(CLIENT, "GET", f"/synod/job/output?task={os.path.basename(run)}")
        expect("output in one request", len(output), MIB)
        lines = call(CLIENT, "GET", "/synod/log").splitlines()
        expect("a node's log", len(lines) <= 200 and max(map(len, lines)) <= 2048, True)


class ZooKeeper:
    def __init__(self) -> None:
        self.stream = connect(ZOOKEEPER)
        self._exchange(struct.pack(">iqiqi16x", 0, 0, 40_000, 0, 16))

    def _exchange(self, message: bytes) -> bytes:
        self.stream.sendall(self.text(message))
        return receive(self.stream, int.from_bytes(receive(self.stream, 4), "big"))

    @staticmethod
    def text(data: bytes) -> bytes:
        return struct.pack(">i", len(data)) + data

    def call(self, kind: int, body: bytes) -> None:
        if error := struct.unpack_from(">iqi", self._exchange(struct.pack(">ii", 1, kind) + body))[
            2
        ]:
            raise Refused(f"error {error}.")

    def create(self, paths: list[str], data: bytes = b"") -> None:
        rest = (
            self.text(data)
            + struct.pack(">ii", 1, 31)
            + self.text(b"world")
            + self.text(b"anyone")
            + bytes(4)
        )
        ops = (
            struct.pack(">i?i", 1, False, -1) + self.text(path.encode()) + rest for path in paths
        )
        self.call(14, b"".join(ops) + struct.pack(">i?i", -1, True, -1))


def zookeeper() -> None:
    with CappedNode():
        client = eventually(ZooKeeper)
        client.create(["/p"], b"x" * 20_000)
        for first in range(0, 250_000, 5_000):
            client.create([f"/p/{number}" for number in range(first, first + 5_000)])

        def children(count: int) -> None:
            if count > 250_000:
                client.create(["/p/last"])
            client.call(8, client.text(b"/p") + b"\0")

        check(("children", 250_000, 250_001, "error -8.", children))
        page = json.loads(call(CLIENT, "GET", "/synod/zookeeper?path=/p"))
        expect("a znode in the console", [len(page["names"]), len(page["data"])], [500, 16 << 10])


def consul() -> None:
    with CappedNode() as held:

        def put(path: str, body: Any = b"") -> bytes:
            return call(CONSUL, "PUT", f"/v1/{path}", body)

        def txn(keys: Any, value: str = "", padding: int = 0) -> None:
            ops = [{"KV": {"Verb": "set", "Key": key, "Value": value}} for key in keys]
            put("txn", json.dumps(ops).ljust(padding))

        def read_keys(count: int) -> None:
            if count > 100_000:
                txn(["many/last"])
            call(CONSUL, "GET", "/v1/kv/many/?recurse")

        def read_bytes(count: int) -> None:
            large(count)
            call(CONSUL, "GET", "/v1/kv/large/?recurse")

        def block(count: int) -> None:
            path = b"/v1/kv/none?index=999999999&wait=10m"
            head = b"\x82\x86\x01\x01x\x04" + bytes([len(path)]) + path
            frames = (
                struct.pack(">I", len(head))[1:] + struct.pack(">BBI", 1, 5, 2 * n + 1) + head
                for n in range(count)
            )
            held.enter_context(connect(CONSUL)).sendall(H2_PREFACE + b"".join(frames))

        eventually(lambda: put("kv/first"))
        in_parallel(lambda n: txn(f"many/{n}-{k}" for k in range(125)), range(800))
        large = up_to(lambda n: put(f"kv/large/{n}", b"x" * (512 << 10)))
        check(
            ("Consul's key", 8 << 10, (8 << 10) + 1, "413", lambda n: put("kv/" + "k" * n)),
            ("Consul's value", 512 << 10, (512 << 10) + 1, "413", lambda n: put("kv/v", b"x" * n)),
            ("Consul's operations", 128, 129, "413", lambda n: txn(map(str, range(n)))),
            ("Consul's transaction", MIB, MIB + 1, "413", lambda n: txn(["t"], padding=n)),
            ("keys that Consul reads", 100_000, 100_001, "413", read_keys),
            ("bytes that Consul reads", 127, 129, "413", read_bytes),
            ("a session's body", 2048, 2049, "413", lambda n: put("session/create", "{}".ljust(n))),
            (
                "a session's TTL",
                86_400,
                86_401,
                "500",
                lambda n: put("session/create", f'{{"TTL":"{n}s"}}'),
            ),
            ("sessions", 9_998, 9_999, "429", up_to(lambda _: put("session/create"))),
        )
        block(20_000)

        def is_full() -> bool:
            try:
                # A query whose read outlasts its wait never blocks, and needs no place.
                call(CONSUL, "GET", "/v1/kv/none?index=999999999&wait=1s")
            except Refused as why:
                if str(why).startswith("429"):
                    return True
            # This query may have had the last place while one of the others asked for it.
            block(1)
            return False

        expect("blocking queries", eventually(is_full), True)
        put("kv/first")


def serve_backend(listener: socket.socket) -> None:
    """Responds to every request with status 200, whatever the size of its head."""
    while True:
        stream, _ = listener.accept()
        with stream, stream.makefile("rb") as lines:
            if b"\r\n" in lines:
                stream.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")


def balancer() -> None:
    backend = socket.create_server(("127.0.0.1", 0))
    threading.Thread(target=serve_backend, args=[backend], daemon=True).start()
    with CappedNode() as held:
        held.start_balancer()

        def register(name: str, number: int, padding: int = 0) -> None:
            address = "127.0.0.1" if name == "web" else f"127.1.{number // 250}.{number % 250 + 1}"
            service = {
                "Name": name,
                "ID": f"{name}{number}",
                "Address": address,
                "Port": backend.getsockname()[1],
            }
            call(PAGES, "PUT", "/v1/agent/service/register", json.dumps(service).ljust(padding))

        def head(fields: str) -> None:
            with connect(FRONT) as stream:
                stream.sendall(f"GET /web/ HTTP/1.1\r\nHost: x\r\n{fields}\r\n".encode())
                if b" 200" not in (status := receive(stream, 12)):
                    raise Refused(status.decode())

        def question(size: int) -> bytes:
            """A query for all instances, which EDNS pads to this size."""
            query = (
                struct.pack(">6H", 1, 0, 1, 0, 0, 1)
                + b"\x04many\x07service\x05synod\0\0\x21\0\x01"
            )
            padding = size - len(query) - 15
            return (
                query
                + struct.pack(">BHHIHHH", 0, 41, 4096, 0, padding + 4, 12, padding)
                + bytes(padding)
            )

        def ask(stream: socket.socket, size: int = 100) -> bytes:
            stream.settimeout(SCALE / 2)
            stream.sendall(struct.pack(">H", size) + question(size))
            return receive(stream, int.from_bytes(receive(stream, 2), "big"))

        def ask_once(size: int) -> bytes:
            with connect(DNS) as stream:
                return ask(stream, size)

        streams = held.enter_context(ExitStack())

        def register_and_ask() -> bool:
            register("web", 0)
            head("")
            return True

        eventually(register_and_ask)
        check(
            (
                "a head",
                64 << 10,
                (64 << 10) + 1,
                "431",
                lambda n: head("A: " + "a" * (n - 36) + "\r\n"),
            ),
            ("fields", 128, 129, "431", lambda n: head("A: a\r\n" * (n - 1))),
            ("a registration", 64 << 10, (64 << 10) + 1, "4", lambda n: register("web", 0, n)),
            ("a DNS question", 4096, 4097, "closed", ask_once),
            (
                "DNS connections",
                256,
                257,
                "silent",
                up_to(lambda _: ask(streams.enter_context(connect(DNS)))),
            ),
        )
        streams.close()
        for number in range(30):
            register("many", number)
        eventually(lambda: len(ask_once(100)) > 1500)
        with socket.socket(type=socket.SOCK_DGRAM) as udp:
            udp.settimeout(10 * SCALE)
            udp.sendto(question(100), ("127.0.0.1", DNS))
            expect("an answer by UDP", 0 < len(udp.recv(65_535)) <= 1232, True)
        with connect(FRONT) as stream:
            stream.sendall(H2_PREFACE)
            settings = dict(struct.iter_unpack(">HI", next(h2_frames(stream))[1]))
            expect("streams of a connection", settings.get(3), 1000)


def objects() -> None:
    with CappedNode():
        s3 = ObjectClient()
        eventually(lambda: s3.request("PUT", "/box") and s3.request("PUT", "/box/first"))

        def policy(size: int) -> None:
            rule = {
                "Effect": "Allow",
                "Principal": "*",
                "Action": "s3:GetObject",
                "Resource": "arn:aws:s3:::box/*",
            }
            s3.request("PUT", "/box", "policy=", json.dumps({"Statement": rule}).ljust(size))

        def grants(count: int) -> None:
            grant = "<Grant><Grantee><ID>synod</ID></Grantee><Permission>READ</Permission></Grant>"
            acl = f"<AccessControlPolicy><AccessControlList>{grant * count}</AccessControlList></AccessControlPolicy>"
            s3.request("PUT", "/box", "acl=", acl)

        def stream(mib: int) -> None:
            # The declared size decides, so a size beyond the limit needs no body.
            body = itertools.repeat(bytes(MIB), mib) if mib <= 5 << 10 else b""
            s3.request("PUT", "/box/large", body=body, Content_Length=str(mib * MIB))
            response = s3.request("GET", "/box/large")
            expect(
                "an object's size", sum(map(len, iter(lambda: response.read(MIB), b""))), mib * MIB
            )

        large = 1280 if shutil.disk_usage(".").free > 16 << 30 else 400
        check(
            ("a policy", 20 << 10, (20 << 10) + 1, "400", policy),
            ("grants", 100, 101, "more than 100", grants),
            (
                "a URL's life",
                604_800,
                604_801,
                "604800",
                lambda n: s3.request("GET", "/box", expires=n),
            ),
            ("an object in MiB", large, (5 << 10) + 1, "EntityTooLarge", stream),
        )
        in_parallel(lambda n: s3.request("PUT", f"/box/{n}").read(), range(1000))
        expect(
            "a page of objects",
            s3.request("GET", "/box", "max-keys=2000").read().count(b"<Key>"),
            1000,
        )
        in_parallel(lambda n: s3.request("PUT", f"/box{n}").read(), range(10_000))
        expect(
            "a page of buckets",
            s3.request("GET", "/", "max-buckets=20000").read().count(b"<Name>"),
            10_000,
        )


def series(name: str, label: str, rest: bytes = b"") -> bytes:
    labels = [(b"__name__", name.encode()), (b"l", label.encode())]
    sample = rest or field(2, b"\x10" + varint(int(time.time() * 1000)))
    return field(1, *(field(1, field(1, name), field(2, value)) for name, value in labels), sample)


def write(*literals: bytes) -> None:
    call(CLIENT, "POST", "/api/v1/write", snappy(*literals))


def series_counts() -> None:
    with CappedNode():
        batches = up_to(lambda n: write(b"".join(series("m", f"{n}-{k}") for k in range(5000))))
        check(("series, in 5,000s", 39, 40, "200000", batches))


def pushes() -> None:
    with CappedNode("--monitor-series=1000000"):

        def push(group: str, count: int) -> None:
            call(
                CLIENT,
                "PUT",
                f"/metrics/job/{group}",
                "".join(f'm{{n="{n}"}} 1\n' for n in range(count)),
            )

        def body(size: int) -> None:
            # Each literal adds five bytes to the 32 MiB of an unknown field, and their length four.
            message, extra = field(15, b"\xff" * (32 * MIB - 8)), size - (32 * MIB - 3) - 4
            count = extra // 5 - 1
            block = (
                varint(len(message)) + snappy(message[:-count])[4:] + b"\xfc\0\0\0\0\xff" * count
            )
            call(
                CLIENT,
                "POST",
                "/api/v1/write",
                block + bytes(size - len(block)) if size > 40 * MIB else block,
            )

        def histograms(mib: int) -> None:
            write(series("h", "", field(4, field(12, bytes(8000)))) * (mib * MIB // 8040))

        additions = {200_000: ("large", 200_000), 200_001: ("one", 1)}
        check(
            ("a body as it is sent", 40 * MIB, 40 * MIB + 1, "413", body),
            ("memory of a remote write", 0, 24, MEMORY, lambda n: histograms(n) if n else None),
            ("pushed samples", 200_000, 200_001, "200000", lambda n: push(*additions[n])),
        )
    # Every push rewrites the file of all groups, so most of them are put there beforehand.
    empty = {"pushed": 1, "failed": 0, "families": {}}
    text = json.dumps([{"labels": {"job": str(n)}, **empty} for n in range(1, 10_000)])
    stored = {"data/series.pushed": f"synod-pushed-1 {crc32c(text.encode()):08x}\n{text}\n"}
    with CappedNode(files=stored):
        check(("pushed groups", 10_000, 10_001, "10000 pushed", lambda n: push(str(n), 1)))


def reports() -> None:
    sequence = itertools.count(1)

    def check_reports(kind: str, metric: str) -> None:
        def send(body: str, sender: str = "s") -> None:
            query = f"sender={sender}&started=1&sequence={next(sequence)}"
            call(CLIENT, "POST", f"/synod/series/{kind}?{query}", body)

        def samples(count: int, sender: str = "s") -> None:
            send("".join(f'{metric}{{task="{n}"}} 1\n' for n in range(count)), sender)

        name = f"a report of {kind}"
        check(
            (name, 8 * MIB, 8 * MIB + 1, "413", lambda n: send("#".ljust(n - 1) + "\n")),
            (f"samples in {name}", 43_000, 43_001, "43000 samples", samples),
            (f"the sender of {name}", 512, 513, "512 bytes", lambda n: send("", "s" * n)),
            (f"further series of {kind}", 5_000, 5_001, "40000", lambda n: samples(n, "t")),
        )

    with CappedNode():
        check_reports("tasks", "synod_task_threads")
        check_reports("requests", "synod_service_request_seconds_sum")


def lists_and_rules() -> None:
    rules = [
        {"record": f"r{n}", "expr": f"count_over_time(vector(1)[{n}s:1s])"} for n in (10, 8_500_000)
    ]
    files = {"rules.yml": json.dumps({"groups": [{"name": "a", "interval": "1s", "rules": rules}]})}
    with CappedNode(f"--monitor-rules={CappedNode.dir}/rules.yml", "--monitor-shipped-rules=false", files=files):

        def evaluated() -> Any:
            found = json.loads(call(CLIENT, "GET", "/api/v1/rules"))["data"]["groups"][0]["rules"]
            return found[1]["health"] != "unknown" and [
                MEMORY in rule.get("lastError", "") for rule in found
            ]

        expect("memory of a rule", eventually(evaluated), [False, True])
    with CappedNode():
        for first in range(0, 3200, 100):
            write(
                b"".join(
                    series("wide", f"{n}".ljust(60_000, "x")) for n in range(first, first + 100)
                )
            )

        def listing(path: str) -> Callable[[int], bytes]:
            return lambda limit: call(CLIENT, "GET", f"/api/v1/{path}limit={limit}")

        check(
            ("memory of a list of series", 2000, 3200, MEMORY, listing("series?match[]=wide&")),
            ("memory of a list of values", 2000, 3200, MEMORY, listing("label/l/values?")),
        )


CASES = [connections, cells, snapshots, jobs, console, zookeeper, consul, balancer, objects]
CASES += [series_counts, pushes, reports, lists_and_rules]

main(lambda: check_cases(*CASES))
