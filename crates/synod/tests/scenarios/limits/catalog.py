"""The limits of Consul's catalog, of registrations at a balancer, and of DNS answers."""

## alone
## test: catalog_and_dns_answers_keep_their_limits

import json
import socket
import struct
from typing import Any

from scenarios.harness.base import SCALE, main
from scenarios.limits.checks import CONSUL, DNS, PAGES, CappedNode, call, check, check_cases, connect, eventually, expect, receive, up_to

A, SRV = 1, 33


def put(path: str, body: Any, padding: int = 0, port: int = CONSUL) -> bytes:
    return call(port, "PUT", f"/v1/{path}", json.dumps(body).ljust(padding))


def register(padding: int = 0, **fields: Any) -> bytes:
    return put("agent/service/register", {"Name": "one", **fields}, padding)


def definitions() -> None:
    with CappedNode():

        def node(size: int) -> bytes:
            return put("catalog/register", {"Node": "n" * size, "Address": "127.0.0.1"})

        def add_checks(count: int) -> bytes:
            checks = [{"CheckID": str(number), "Name": "c"} for number in range(count)]
            return put("catalog/register", {"Node": "x", "Address": "127.0.0.1", "Checks": checks})

        def query(size: int) -> bytes:
            return call(CONSUL, "GET", "/v1/agent/services?filter=" + "Port==1".ljust(size, "+"))

        def pairs(count: int) -> bytes:
            return register(Meta={f"k{number}": "" for number in range(count)})

        eventually(register)
        check(
            ("a registration at a node", 256 << 10, (256 << 10) + 1, "413", register),
            ("a definition", 16_000, 16 << 10, "413", lambda n: register(Tags=["t" * n])),
            ("a node's name", 256, 257, "413", node),
            ("pairs of Meta", 64, 65, "more than 64 key/value pairs", pairs),
            ("a key of Meta", 128, 129, "1 to 128", lambda n: register(Meta={"k" * n: ""})),
            ("a value of Meta", 512, 513, "512 bytes", lambda n: register(Meta={"k": "v" * n})),
            ("checks of a node", 2_000, 2_001, "2000 checks", add_checks),
            ("a filter", 4 << 10, (4 << 10) + 1, "413", query),
        )
        register(Check={"TTL": "1h"})
        put("agent/check/update/service:one", {"Status": "passing", "Output": "o" * 200_000})
        output = json.loads(call(CONSUL, "GET", "/v1/agent/checks"))["service:one"]["Output"]
        expect("a check's output", 4 << 10 <= len(output) < 4_200, True)


def question(kind: int, udp_bytes: int = 0) -> bytes:
    """Returns a query for the service `many`. With `udp_bytes`, it offers that size by EDNS."""
    head = struct.pack(">6H", 1, 0, 1, 0, 0, bool(udp_bytes))
    edns = struct.pack(">BHHIH", 0, 41, udp_bytes, 0, 0) if udp_bytes else b""
    return head + b"\x04many\x07service\x05synod\0" + struct.pack(">HH", kind, 1) + edns


def ask_by_tcp(kind: int) -> bytes:
    with connect(DNS) as stream:
        stream.sendall(struct.pack(">H", len(question(kind))) + question(kind))
        return receive(stream, int.from_bytes(receive(stream, 2), "big"))


def ask_by_udp(query: bytes) -> bytes:
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.settimeout(10 * SCALE)
        udp.sendto(query, ("127.0.0.1", DNS))
        return udp.recv(65_535)


def records(answer: bytes) -> int:
    return int.from_bytes(answer[6:8], "big")


def instances() -> None:
    with CappedNode() as held:

        def add(number: int, port: int = CONSUL) -> bytes:
            address = f"127.1.{number // 250}.{number % 250 + 1}"
            service = {"Name": "many", "ID": str(number), "Address": address, "Port": 1}
            return put("agent/service/register", service, port=port)

        def listed() -> int:
            return len(json.loads(call(PAGES, "GET", "/v1/catalog/service/many")))

        eventually(lambda: add(0))
        # The node itself is the service `consul`.
        check(("further services of a node", 999, 1_000, "1000 services", up_to(add)))
        held.start_balancer()
        for number in (1_000, 1_001):
            eventually(lambda: add(number, PAGES))
        eventually(lambda: listed() == 1_001)
        expect("instances in an answer", records(ask_by_tcp(A)), 1_000)
        expect("records in the largest answer", 500 < records(ask_by_tcp(SRV)) <= 1_000, True)
        for offered, limit in [(0, 512), (4_096, 1_232)]:
            answer = ask_by_udp(question(A, offered))
            expect(f"an answer of {limit} bytes", records(answer) > 0 and len(answer) <= limit, True)


main(lambda: check_cases(definitions, instances))
