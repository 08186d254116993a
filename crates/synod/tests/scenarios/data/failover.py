"""failover.py SYNOD PEERS [FAULTS]: the reference application keeps its data when machines fail.

Three machines are set up with `synod init`. The data of a plain PostgreSQL moves into the one of
`deploy/postgres.yaml`. Under load, the database is updated, and the machine of its primary is killed,
paused and cut off in turn. The times are printed, and only generous limits are enforced.
"""

## needs: curl nft systemd-nspawn peers/deb/busybox-static peers/deb/runc peers/deb/tini
## test: replicated_postgres_loses_no_row_when_its_machine_fails

import http.client
import itertools
import json
import os
import re
import shutil
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

from scenarios.harness.base import ROOT, main, run, wait_for
from scenarios.harness.booted import DOWNLOAD, Booted, machines
from scenarios.harness.judge import REFERENCE, build_images

FAULTS = int(sys.argv[3]) if sys.argv[3:] else 3
HOST = "shop.example"
DEPLOY = "cd /mnt/shop && synod deploy --no-build"
PLAIN_DATABASE = """
name: shop
services:
  db:
    image: reference/postgres:1
    pull_policy: never
    environment: { POSTGRES_PASSWORD: old }
    volumes: ["db:/var/lib/postgresql/data"]
    healthcheck: { test: [CMD, pg_isready, --host=127.0.0.1], interval: 1s, start_period: 2m, start_interval: 1s }
volumes:
  db:
"""
WITNESS = """
services:
  witness:
    image: reference/app-s3:1
    pull_policy: never
    entrypoint: [python3, /witness.py, /out/witness]
    environment: { DB_PASSWORD: "${POSTGRES_PASSWORD}" }
    volumes: ["./witness.py:/witness.py:ro", "/var/log:/out"]
    stop_signal: SIGKILL
    deploy: { mode: global }
"""


def request(machine: Booted, path: str, body: bytes | None = None, timeout: float = 2) -> bytes:
    connection = http.client.HTTPConnection(machine.address, timeout=timeout)
    connection.request("GET" if body is None else "POST", path, body, {"Host": HOST})
    response = connection.getresponse()
    answer = response.read()
    assert response.status == 200, f"{path}: {response.status}"
    return answer


class Customers:
    """Reads pages, places orders and uploads files through each machine, until it is stopped."""

    def __init__(self, cluster: list[Booted]) -> None:
        self.pages: list[tuple[float, float]] = []
        self.orders: list[tuple[float, float]] = []
        self.numbers: list[int] = []
        self.uploads: dict[str, bytes] = {}
        self.stop = threading.Event()
        self.order_timeout = 2
        actions = {self.read: 1, self.order: 0.5, self.upload: 8}
        self.threads = [
            threading.Thread(target=self.repeat, args=(action, machine, pause), daemon=True)
            for (action, pause), machine in itertools.product(actions.items(), cluster)
        ]
        for thread in self.threads:
            thread.start()

    def repeat(self, action: Callable[[Booted], None], machine: Booted, pause: float) -> None:
        while not self.stop.wait(pause):
            try:
                action(machine)
            except (AssertionError, OSError, http.client.HTTPException):
                continue

    def read(self, machine: Booted) -> None:
        started = time.time()
        assert b"orders" in request(machine, "/")
        self.pages.append((started, time.time()))

    def order(self, machine: Booted) -> None:
        started = time.time()
        self.numbers.append(int(request(machine, "/orders", b"", self.order_timeout)))
        self.orders.append((started, time.time()))

    def upload(self, machine: Booted) -> None:
        data = os.urandom(20_000)
        self.uploads[request(machine, f"/uploads/u{data[:8].hex()}", data).decode()] = data


def first_after(successes: list[tuple[float, float]], moment: float) -> float | None:
    """Returns the time from `moment` to the first answer to a later request."""
    return min((end - moment for start, end in successes if start > moment), default=None)


def sql(machine: Booted, query: str) -> str:
    return machine.run(f'synod exec -T shop/db psql -XAt -v ON_ERROR_STOP=1 -c "{query}"').strip()


def instances(machine: Booted) -> list[dict[str, object]]:
    return [json.loads(line) for line in machine.run("synod ps shop --output json").splitlines()]


def settled_primary(cluster: list[Booted]) -> Booted:
    """Waits until everything runs and both standbys count for commits. Returns the primary's machine."""

    def probe() -> Booted | None:
        listed = instances(cluster[0])
        states = {one["name"]: one["state"] for one in listed}
        assert list(states.values()) == ["healthy"] * 14, states
        [primary] = (one for one in listed if one.get("primary"))
        standbys = sql(cluster[0], "SELECT sync_state, state FROM pg_stat_replication")
        assert standbys.split() == ["quorum|streaming"] * 2, standbys
        return next(machine for machine in cluster if machine.host_name == primary["node"])

    def patiently() -> Booted | None:
        time.sleep(2)
        try:
            return probe()
        except ValueError as error:
            raise AssertionError("there is not exactly one primary") from error

    return wait_for("three replicas", patiently, 300)


def set_up(cluster: list[Booted], archives: list[str]) -> None:
    first = cluster[0]
    [token] = re.findall(r"^ +synod join (\S+)$", first.run(f"{DOWNLOAD} init --yes"), re.MULTILINE)
    for machine in cluster[1:]:
        machine.run(f"{DOWNLOAD} join --yes {token}")
    key = first.run("synod object key --output json")
    trusted = os.environ | {"SSL_CERT_FILE": str(first.root / "etc/synod/cluster.pem")}
    run(sys.executable, REFERENCE / "push.py", f"https://{first.address}:{first.s3_port()}", *archives, input=key, env=trusted)
    first.run(
        "synod role add uploads && synod user add uploads --no-password"
        " && synod role grant-permission uploads readwrite synod/s3/uploads/ --prefix"
        " && synod user grant-role uploads uploads"
    )
    pair = json.loads(first.run("synod object key uploads --output json"))
    project = Path("share/shop")
    project.mkdir()
    for file in (REFERENCE / "nginx.conf", Path(__file__).with_name("witness.py"), ROOT / "deploy/postgres.yaml"):
        shutil.copy(file, project)
    shutil.copy(REFERENCE / "failover.yaml", project / "compose.yaml")
    (project / "compose.override.yaml").write_text(WITNESS)
    (project / "plain.yaml").write_text(PLAIN_DATABASE)
    (project / ".env").write_text(
        "POSTGRES_PASSWORD='a:\"b\"#c'\n"
        f"UPLOADS_KEY={pair['access_key']}\nUPLOADS_SECRET={pair['secret_key']}\n"
    )


def move_data_in(machine: Booted) -> None:
    """Takes the steps of the manual."""
    machine.run(f"{DEPLOY} plain.yaml")
    machine.run(
        "synod exec -T shop/db psql -U postgres -c"
        " \"CREATE TABLE witness (key text PRIMARY KEY); INSERT INTO witness VALUES ('moved')\""
    )
    machine.run("synod exec -T shop/db pg_dump -U postgres postgres >db.sql && synod stop shop/db")
    machine.run(f"{DEPLOY} postgres.yaml --project-name shop")
    machine.run("synod exec -T shop/db psql -v ON_ERROR_STOP=1 -1 <db.sql")
    machine.run(f"{DEPLOY} compose.yaml")
    create = "import boto3; boto3.client('s3').create_bucket(Bucket='uploads')"
    machine.run(f'synod exec -T shop/web python3 -c "{create}"')


def check_keys_are_confined(machine: Booted) -> None:
    """The database's containers get their application's keys, and other containers get none."""
    curl = "synod exec -T shop/db curl --silent synod-etcd-0:2379/v3/kv/range --data"
    # In Base64: `/synod/applications/shop/db/leader`, and the same of the application `shoq`.
    own = machine.run(f"""{curl} '{{"key": "L3N5bm9kL2FwcGxpY2F0aW9ucy9zaG9wL2RiL2xlYWRlcg=="}}'""")
    other = machine.run(f"""{curl} '{{"key": "L3N5bm9kL2FwcGxpY2F0aW9ucy9zaG9xL2RiL2xlYWRlcg=="}}'""")
    assert '"kvs"' in own and "permission denied" in other, (own, other)
    assert "synod-etcd" not in machine.run("synod exec -T shop/web env")


def timeline(machine: Booted) -> int:
    return int(sql(machine, "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)"), 16)


def update(cluster: list[Booted], customers: Customers) -> None:
    # An order that waits for the new primary shows the moment at which that takes writes.
    before, started, customers.order_timeout = timeline(cluster[0]), time.time(), 20
    file = Path("share/shop/postgres.yaml")
    file.write_text(file.read_text().replace("shm_size: 256m", "shm_size: 128m"))
    cluster[0].run(f"{DEPLOY} compose.yaml")
    settled_primary(cluster)
    assert timeline(cluster[0]) == before + 1, "an update causes exactly one switchover"
    customers.order_timeout = 2
    times = sorted([started, *(end for _, end in customers.orders if end > started), time.time()])
    print(f"update: at most {max(b - a for a, b in itertools.pairwise(times)):.1f} s without an order")


def fail(kind: str, machine: Booted, customers: Customers) -> None:
    begin, end = {
        "kill": (machine.power_off, machine.boot),
        "pause": (lambda: machine.freeze(True), lambda: machine.freeze(False)),
        "cut": (lambda: machine.plug(False), lambda: machine.plug(True)),
    }[kind]
    begin()
    moment = time.time()
    pages = wait_for("a page", lambda: first_after(customers.pages, moment), 120)
    orders = wait_for("an order", lambda: first_after(customers.orders, moment), 120)
    uploads = len(customers.uploads)
    wait_for("an upload", lambda: len(customers.uploads) > uploads, 120)
    print(f"{kind} {machine.host_name}: pages after {pages:.1f} s, orders after {orders:.1f} s")
    end()


def check_data(cluster: list[Booted], customers: Customers) -> None:
    customers.stop.set()
    for thread in customers.threads:
        thread.join()
    lines = (line for one in cluster for line in (one.root / "var/log/witness").read_text().splitlines())
    commits = [(key, int(era), float(start), float(end)) for key, era, start, end in map(str.split, lines)]
    missing = {"moved", *(key for key, *_ in commits)} - set(sql(cluster[0], "TABLE witness").split())
    assert not missing, f"{len(missing)} acknowledged rows are lost"
    stored = set(map(int, sql(cluster[0], "SELECT id FROM orders_order").split()))
    assert len(set(customers.numbers)) == len(customers.numbers) and stored >= set(customers.numbers)
    eras = sorted({era for _, era, _, _ in commits})
    for old, new in itertools.pairwise(eras):
        last = max(start for _, era, start, _ in commits if era == old)
        first = min(end for _, era, _, end in commits if era == new)
        assert last < first, f"timeline {old} committed a row after timeline {new} did"
    assert len(eras) >= FAULTS + 2, eras
    for name, data in customers.uploads.items():
        assert wait_for(name, lambda: request(cluster[0], f"/uploads/{name}")) == data  # noqa: B023
    print(
        f"none lost of {len(commits)} rows, {len(customers.numbers)} orders and"
        f" {len(customers.uploads)} uploads, on {len(eras)} timelines"
    )


def test(archives: list[str]) -> None:
    with machines("a", "b", "c") as cluster:
        try:
            set_up(cluster, archives)
            move_data_in(cluster[0])
            settled_primary(cluster)
            check_keys_are_confined(cluster[0])
            customers = Customers(cluster)
            wait_for("the first orders", lambda: len(customers.orders) > 20, 60)
            update(cluster, customers)
            for kind in itertools.islice(itertools.cycle(["kill", "pause", "cut"]), FAULTS):
                fail(kind, settled_primary(cluster), customers)
            settled_primary(cluster)
            check_data(cluster, customers)
        except BaseException:
            for machine in cluster:
                machine.freeze(False)
            live = next(machine for machine in cluster if machine.init)
            print(live.run("synod ps shop -a; synod logs shop/db shop/web -n 25 -t; true"))
            raise


ARCHIVES = build_images("nginx", "redis", "postgres", "app-s3", "patroni")
main(lambda: test(ARCHIVES))
