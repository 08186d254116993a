"""SYNOD PEERS [OLDER]: each of three machines reboots under traffic, and nothing is lost.

Each machine has a replica of PostgreSQL, and a Redis that needs 15 s to save. With OLDER, that binary
sets the machines up and deploys, and `synod upgrade` comes before the reboots.
"""

## needs: curl nft systemd-nspawn peers/deb/busybox-static peers/deb/runc peers/deb/tini
## test: reboots_under_traffic_lose_nothing

import http.client
import itertools
import json
import os
import re
import shutil
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from scenarios.harness.base import ROOT, SCALE, SYNOD, get, main, run, wait_for
from scenarios.harness.booted import DOWNLOAD, GATEWAY, Booted, machines, phase
from scenarios.harness.judge import REFERENCE, build_images

FIRST = Path(sys.argv[3]).resolve() if sys.argv[3:] else SYNOD
HOST = "shop.example"
KEYS = 150
WRITER = """
import time, uuid, psycopg2
while True:
    try:
        connection = psycopg2.connect("host=db user=postgres password=secret connect_timeout=2")
        connection.autocommit = True
        while True:
            key = uuid.uuid4().hex
            connection.cursor().execute("INSERT INTO ledger VALUES (%s)", [key])
            print(key, time.time(), file=open("/out/ledger", "a"), flush=True)
            time.sleep(0.2)
    except psycopg2.Error:
        time.sleep(0.2)
"""
COMPOSE = f"""
name: shop
include: [postgres.yaml]
volumes: {{ a: , b: , c: }}
services:
  web:
    image: box:1
    command: [/bin/busybox, httpd, -f, -h, /etc]
    init: true
    deploy: {{ replicas: 3 }}
    x-synod: {{ hosts: [{HOST}], port: 80 }}
  writer:
    image: shop/postgres-patroni:17
    entrypoint: [python3, /writer.py]
    volumes: ["./writer.py:/writer.py:ro", "/var/log:/out"]
    tmpfs: [/var/lib/postgresql/data]
    stop_signal: SIGINT
    deploy: {{ mode: global }}
"""
REDIS = """
  redis-NAME:
    image: reference/redis:1
    command: redis-server --save "86400 1" --rdb-key-save-delay 100000
    volumes: ["NAME:/data"]
    stop_grace_period: 30s
    deploy: { placement: { constraints: [node.hostname == NAME] } }
"""
SEED = """
  seed:
    image: shop/postgres-patroni:17
    entrypoint: [psql, "postgres://postgres:secret@db", -c, "DROP TABLE IF EXISTS ledger; CREATE TABLE ledger (key text)"]
    tmpfs: [/var/lib/postgresql/data]
    depends_on: { db: { condition: service_healthy } }
"""


def sql(machine: Booted, query: str) -> str:
    return machine.run(f'synod exec -T shop/db psql -XAt -c "{query}"')


def redis(machine: Booted, command: str) -> str:
    return machine.run(f"synod exec -T shop/redis-{machine.host_name} redis-cli {command}").strip()


def settled_primary(machine: Booted) -> str:
    def probe() -> str | None:
        time.sleep(1)
        listed = [json.loads(line) for line in machine.run("synod ps shop --output json").splitlines()]
        states = {one["name"]: one["state"] for one in listed if "seed" not in one["name"]}
        assert list(states.values()) == ["healthy"] * 12, states
        assert sql(machine, "SELECT sync_state FROM pg_stat_replication").split() == ["quorum"] * 2
        return next((one["node"] for one in listed if one.get("primary")), None)

    return wait_for("all instances", probe, 180)


def set_up(cluster: list[Booted]) -> None:
    first, project = cluster[0], Path("share/shop")
    [token] = re.findall(r"^ +synod join (\S+)$", first.run(f"{DOWNLOAD} init --yes"), re.MULTILINE)
    for machine in cluster[1:]:
        machine.run(f"{DOWNLOAD} join --yes {token}")
    key = first.run("synod object key --output json")
    trusted = os.environ | {"SSL_CERT_FILE": str(first.root / "etc/synod/cluster.pem")}
    run(sys.executable, REFERENCE / "push.py", f"https://{first.address}:{first.s3_port()}", *ARCHIVES, input=key, env=trusted)
    first.push_busybox("box", "1")
    project.mkdir()
    shutil.copy(ROOT / "deploy/postgres.yaml", project)
    (project / ".env").write_text("POSTGRES_PASSWORD=secret\n")
    (project / "writer.py").write_text(WRITER)

    def deploy(more: str) -> str:
        stores = "".join(REDIS.replace("NAME", one.host_name) for one in cluster)
        (project / "compose.yaml").write_text(COMPOSE + stores + more)
        return first.run("cd /mnt/shop && synod deploy --no-build --pull never")

    def containers() -> list[str]:
        return [machine.run("pgrep --exact redis-server") for machine in cluster]

    deploy("")
    before = containers()
    shutil.copy(SYNOD, "share/synod")
    for machine in cluster:
        machine.run("mkdir -p /var/log/journal && journalctl --flush && /mnt/synod upgrade --this-machine --yes")
    first.run("systemctl restart synod-shutdown synod-container-worker")
    settled_primary(first)
    # If the seed ever runs again, the rows before that are missing.
    assert "shop-seed: finished" in deploy(SEED)
    assert containers() == before, "an upgrade, a unit's restart and an unchanged service keep the containers"


def check_no_wal_waits(machine: Booted) -> None:
    """The cluster has no backups. A primary that waited for an archive would keep its WAL, and stop late."""
    waiting = "SELECT count(*) FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready'"
    sql(machine, "SELECT pg_switch_wal()")
    wait_for("an empty archive queue", lambda: int(sql(machine, waiting)) == 0, 30)


def ledger(cluster: list[Booted]) -> dict[str, float]:
    lines = (line for one in cluster for line in (one.root / "var/log/ledger").read_text().splitlines())
    return {key: float(moment) for key, moment in map(str.split, lines)}


def visit(cluster: list[Booted], stop: threading.Event, results: list[Exception | None]) -> None:
    for machine in itertools.cycle(cluster):
        if stop.wait(0.1):
            return
        try:
            get(machine.address, "/hosts", HOST)
            results.append(None)
        except (AssertionError, OSError, http.client.HTTPException) as error:
            results.append(error)


def reboot(machine: Booted, cluster: list[Booted], before: str = "true") -> float:
    """Returns the longest time without a commit."""
    others, stop, value = [one for one in cluster if one is not machine], threading.Event(), os.urandom(4).hex()
    names = [f"key{number}" for number in range(KEYS)]
    redis(machine, "mset " + " ".join(f"{name} {value}" for name in names))
    results: list[Exception | None] = []
    threading.Thread(target=visit, args=(others, stop, results), daemon=True).start()
    started = time.time()
    machine.run(before)
    machine.shut_down("reboot")
    took = time.time() - started
    # The address appears late, as a VPN's does.
    run(*machine.enter, "ip", "address", "flush", "dev", "eth0")
    machine.boot()
    time.sleep(10)
    machine.run(f"ip address add {machine.address}/24 dev eth0 && ip route add default via {GATEWAY}")
    settled_primary(others[0])
    stop.set()
    times = sorted([started, *(one for one in ledger(cluster).values() if one > started), time.time()])
    pause = max(later - earlier for earlier, later in itertools.pairwise(times))
    phase(f"{machine.host_name}: shut down in {took:.0f} s; {pause:.1f} s without a commit; {len(results)} visits")
    assert redis(machine, "mget " + " ".join(names)).split() == [value] * KEYS, "Redis has lost keys"
    assert took > 15 and results and not any(results), list(filter(None, results))
    return pause


def test() -> None:
    with machines("a", "b", "c", program=FIRST) as cluster:
        set_up(cluster)
        check_no_wal_waits(cluster[0])
        waiting = list(cluster)
        while waiting:
            primary = settled_primary(cluster[0])
            waiting.sort(key=lambda one: one.host_name == primary)
            phase(f"the primary is on {primary}")
            # A primary that is not handed over is replaced when its lease of 20 s ends.
            assert reboot(waiting.pop(), cluster) < 15 * SCALE
        phase("the worker is not running")
        reboot(cluster[0], cluster, before="systemctl stop synod-container-worker")
        rows = set(ledger(cluster))
        assert rows and rows <= set(sql(cluster[0], "TABLE ledger").split()), "acknowledged rows are lost"
        phase("all machines at once")
        for machine in cluster:
            redis(machine, "set last words")
        with ThreadPoolExecutor() as pool:
            list(pool.map(Booted.shut_down, cluster))
            rows = set(ledger(cluster))
            # A boot ends when the node has a quorum.
            list(pool.map(Booted.boot, cluster))
        settled_primary(cluster[0])
        assert [redis(machine, "get last") for machine in cluster] == ["words"] * 3
        assert rows <= set(sql(cluster[0], "TABLE ledger").split()), "acknowledged rows are lost"
        phase(f"none lost of {len(rows)} rows")


ARCHIVES = build_images("redis", "patroni")
main(test)
