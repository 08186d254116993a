"""cassandra.py SYNOD PEERS: Cassandra forms a cluster from a file without a setting for Synod.

A client writes with the consistency QUORUM while a machine is lost and returns, and during a release. No write may fail or be lost.
"""

## needs: mmdebstrap nft zstd peers/cassandra/lib peers/deb/runc
## test: cassandra_keeps_its_quorum_writes_through_a_lost_machine_and_a_release
##   level: jvm

import itertools
import json
import struct
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from reference.push import Registry
from scenarios.harness.base import SCALE, key_pair, main, run, start_cluster, synod, wait_for
from scenarios.harness.sockets import namespace_of, socket_in
from scenarios.year import images

IMAGE = images.Image("cassandra:5", "default-jre-headless", "cassandra", 9042, peer="cassandra/lib", volume="/var/lib/cassandra")
MEMBERS = ("cassandra1", "cassandra2", "cassandra3")
COMPOSE = """
name: ring
x-node: &node
  image: cassandra:5
  pull_policy: never
  restart: always
  stop_grace_period: 1m
  environment:
    CASSANDRA_SEEDS: cassandra1
    CASSANDRA_CLUSTER_NAME: ring
    MAX_HEAP_SIZE: ${HEAP:-320M}
    JVM_EXTRA_OPTS: -Dcassandra.ring_delay_ms=10000
  healthcheck: { test: [CMD, bash, -c, ": </dev/tcp/127.0.0.1/9042"], interval: 2s, start_period: 10m }
services:
  cassandra1: { <<: *node, volumes: ["one:/var/lib/cassandra"] }
  cassandra2: { <<: *node, volumes: ["two:/var/lib/cassandra"], depends_on: { cassandra1: { condition: service_healthy } } }
  cassandra3: { <<: *node, volumes: ["three:/var/lib/cassandra"], depends_on: { cassandra2: { condition: service_healthy } } }
  client: { image: "cassandra:5", pull_policy: never, init: true, entrypoint: [sleep, infinity], depends_on: [cassandra3] }
volumes: { one: , two: , three: }
"""
#: Version 4 of CQL's binary protocol: its operations, and a consistency level.
ERROR, STARTUP, QUERY, QUORUM = 0, 1, 7, 4


class Client:
    """Resolves the members once, as drivers do, and asks the next one if a member does not answer."""

    def __init__(self) -> None:
        self.namespace = namespace_of("ring-client")
        self.addresses = [inside("client", f"getent hosts {name}").split()[0] for name in MEMBERS]

    def ask(self, address: str, statement: str) -> bytes:
        options = b"\x00\x01\x00\x0bCQL_VERSION\x00\x053.0.0"
        query = struct.pack(">i", len(statement)) + statement.encode() + struct.pack(">HB", QUORUM, 0)
        with socket_in(self.namespace) as connection:
            connection.settimeout(2 * SCALE)
            connection.connect((address, 9042))
            connection.settimeout(15 * SCALE)
            answers = connection.makefile("rb")
            for operation, request in ((STARTUP, options), (QUERY, query)):
                connection.sendall(struct.pack(">BBhBi", 4, 0, 0, operation, len(request)) + request)
                kind, length = struct.unpack(">4xBi", answers.read(9))
                body = answers.read(length)
                assert kind != ERROR, body
        return body

    def execute(self, statement: str) -> bytes:
        errors = []
        for _ in MEMBERS:
            try:
                return self.ask(self.addresses[0], statement)
            except (AssertionError, OSError, struct.error) as error:
                errors.append(error)
                self.addresses.append(self.addresses.pop(0))
        raise AssertionError(f"{statement}: {errors}")

    def write_until(self, stop: threading.Event) -> int:
        """Returns the number of rows that it has written."""
        for number in itertools.count():
            if stop.wait(0.25):
                break
            self.execute(f"INSERT INTO shop.orders (id) VALUES ({number})")
        return number


def inside(service: str, script: str) -> str:
    return synod("job", "exec", f"ring-{service}", "--", "sh", "-c", script, input="")


def instances() -> dict[str, dict[str, str]]:
    return {row["service"]: row for row in map(json.loads, synod("ps", "--output=json").splitlines())}


def test() -> None:
    machines = start_cluster(3, "--jobs", "--job-offer=cores=4,memory=8GiB", is_apart=True, has_ids=True)
    images.push(IMAGE, Registry(f"{machines[0].address}:9000", *key_pair()))
    Path("compose.yaml").write_text(COMPOSE)
    plan = synod("deploy")
    print(plan)
    assert "as the members of one cluster" in plan and "give volume one" not in plan

    nodes = {name: row["node"] for name, row in instances().items()}
    assert len({nodes[name] for name in MEMBERS}) == 3, nodes
    client = Client()
    client.execute("CREATE KEYSPACE shop WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 3}")
    wait_for("the table", lambda: client.execute("CREATE TABLE IF NOT EXISTS shop.orders (id int PRIMARY KEY)"))
    for address in client.addresses:
        wait_for("the schema", lambda: client.ask(address, "SELECT * FROM shop.orders"))

    # This is the seed, unless the client shares its machine.
    victim = next(name for name in MEMBERS if nodes[name] != nodes["client"])
    (machine,) = (one for one in machines if one.name == nodes[victim])
    stop = threading.Event()
    with ThreadPoolExecutor() as threads:
        writer = threads.submit(client.write_until, stop)
        try:
            stop.wait(3)
            machine.lose()
            print(f"lost {victim} with {machine.name}")
            stop.wait(30)
            run("ip", "link", "set", machine.name, "up")
            machine.boot()
            wait_for("its return", lambda: inside(victim, "bash -c ': </dev/tcp/127.0.0.1/9042' && echo open"), 300)
            wait_for("its health", lambda: instances()[victim]["state"] == "healthy")

            Path(".env").write_text("HEAP=352M\n")
            print(synod("deploy"))
        finally:
            stop.set()
        written = writer.result()

    assert [inside(name, "echo $MAX_HEAP_SIZE").strip() for name in MEMBERS] == ["352M"] * 3
    stored = int.from_bytes(client.execute("SELECT count(*) FROM shop.orders")[-8:], "big")
    print(f"{written} writes were acknowledged, none has failed, and {stored} are stored")
    assert stored == written > 100


images.build(IMAGE)
main(test)
