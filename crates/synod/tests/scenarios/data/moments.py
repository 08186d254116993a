"""scenarios.data.moments SYNOD PEERS CASE,...: the PostgreSQL of `deploy/postgres.yaml` returns to any moment.

The cluster has TLS and users. Its backups go to a store that is no part of it.
"""

import json
import os
import re
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime, timezone
from pathlib import Path

from scenarios.data.replicas import ARCHIVE, REPLICAS, VOLUME, deploy, inside, machine_of, primary, sql
from scenarios.data.volumes import refused, volumes
from scenarios.harness.base import ROOT, STOP_AT_EXIT, SYNOD, Machine, key_pair, main, run, start, synod, wait_for
from scenarios.harness.judge import REFERENCE

STORE, TARGET = "http://198.18.0.100:9000", "s3://backups/synod"
FROM = ["--from", TARGET, "--key-file=backup.key"]
RESTORE = ["volume", "restore", VOLUME]
SCHEDULE = [f"--backup-to={TARGET}", "--backup-key-file=backup.key", "--backup-schedule=@every 24h"]
QUEUE_SEGMENTS = 10
ROWS = "SELECT string_agg(id::text, ',' ORDER BY id) FROM rows"
BEGAN = time.monotonic()


def step(text: str) -> None:
    print(f"{time.monotonic() - BEGAN:4.0f} s: {text}")


def now() -> str:
    return datetime.now(timezone.utc).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def add(row: int) -> str:
    sql(f"INSERT INTO rows VALUES ({row})")
    return now()


def wait_for_archive(moment: str) -> None:
    def has_it() -> bool:
        time.sleep(1)
        until_ms = synod("get", "--print-value-only", "synod/backup/archives/shop-db").strip()
        return int(until_ms or 0) >= datetime.fromisoformat(moment).timestamp() * 1000

    wait_for(f"{moment} in the archive", has_it, 120)


def restore_beside(moment: str) -> str:
    """Returns the rows of a moment, and leaves its copy stopped."""
    [copy] = json.loads(synod(*RESTORE, "--time", moment, "--output=json"))["volumes"]
    assert copy["reached"] == moment, copy
    host = copy["service"].removeprefix("shop-")
    rows = wait_for("the copy", lambda: inside(primary(), "psql", "-XAt", f"host={host} password=secret", text=ROWS))
    synod("job", "stop", copy["service"])
    return rows


def gateway(method: str, path: str, body: str = "") -> str:
    """Returns the status with which a database's container is answered."""
    options = ["--silent", "--path-as-is", "--output", "/dev/null", "--write-out", "%{http_code}", "--data-binary", body]
    return inside(primary(), "curl", *options, "-X", method, f"synod-etcd-0:2379/synod-archive/{path}")


class Site:
    def __init__(self) -> None:
        self.machines = [Machine(number + 1, is_apart=True) for number in REPLICAS]
        for machine in self.machines:
            machine.give_own_id()
        self.store = start("store", SYNOD, "server", "--name=store", f"--listen-s3-urls={STORE}", "--listen-http-urls=")
        key, secret = wait_for("the store", key_pair)
        signed = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", f"{key}:{secret}", "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
        self.curl = ["curl", "--fail-with-body", *signed]
        wait_for("the bucket", lambda: run(*self.curl, "-X", "PUT", f"{STORE}/backups") == "")
        os.environ.update(AWS_ENDPOINT_URL=STORE, AWS_ACCESS_KEY_ID=key, AWS_SECRET_ACCESS_KEY=secret)
        synod("cluster-file", "cluster.pem")
        synod("backup", "key", "backup.key")
        shutil.copy(ROOT / "deploy/postgres.yaml", ".")
        Path(".env").write_text(f"POSTGRES_PASSWORD=secret\nPOSTGRES_ARCHIVE_QUEUE_MB={QUEUE_SEGMENTS * 16}\n")
        self.install(*SCHEDULE)
        sql("CREATE TABLE rows (id int)")
        wait_for("a base backup", lambda: "marks.json" in self.stored(), 90)
        wait_for("a backup", lambda: synod("backup", "list", *FROM, "--output=json"))
        step("the archive has begun")

    def install(self, *options: str) -> None:
        home = tempfile.mkdtemp(dir=Path.cwd())
        members = ",".join(f"voter-{one.name}=https://{one.address}:2380" for one in self.machines)
        for one in self.machines:
            urls = [f"--listen-{api}-urls=https://{one.address}:{port}" for api, port in (("client", 2379), ("peer", 2380), ("s3", 9000))]
            settings = [f"--name=voter-{one.name}", f"--data-dir={home}/voter-{one.name}", f"--initial-cluster={members}", "--listen-http-urls=", "--cluster-file=cluster.pem"]
            timing = ["--heartbeat-ms=100", "--election-ms=1000"]
            one.server = [*one.enter, str(SYNOD), "server", *urls, *settings, *timing, *options]
            one.boot()
        os.environ.update(SYNOD_ENDPOINTS=",".join(f"{one.address}:2379" for one in self.machines), SYNOD_CLUSTER_FILE="cluster.pem")
        token = json.loads(wait_for("a token", lambda: synod("join-token", "create", "--uses=3", "--output=json")))["token"]
        plain = {name: value for name, value in os.environ.items() if not name.startswith(("SYNOD_", "AWS_")) or "METADATA" in name}
        for one in self.machines:
            settings = [f"--name={one.name}", f"--data-dir={home}/{one.name}", "--job-offer=cores=4,memory=8GiB"]
            STOP_AT_EXIT.append(start(f"worker-{one.name}", *one.enter, SYNOD, "worker", "--join", token, *settings, env=plain))
        wait_for("all nodes", lambda: synod("job", "nodes").count("ready") == len(self.machines), 60)
        key = wait_for("the registry", lambda: synod("object", "key", "--output=json"))
        registry = f"https://{self.machines[0].address}:9000"
        run(sys.executable, REFERENCE / "push.py", registry, ARCHIVE, input=key, env=os.environ | {"SSL_CERT_FILE": "cluster.pem"})
        # The variables of the backups' store would redirect the upload of mounted files.
        store = {name: os.environ.pop(name) for name in ("AWS_ENDPOINT_URL", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")}
        deploy()
        os.environ.update(store)
        step("the database runs")

    def stored(self) -> str:
        return run(*self.curl, f"{STORE}/backups?list-type=2&prefix=synod%2Farchives")

    @contextmanager
    def stalled(self) -> Iterator[None]:
        self.store.send_signal(signal.SIGSTOP)
        yield
        self.store.send_signal(signal.SIGCONT)

    def failover(self) -> None:
        """The primary is lost with WAL that it could not archive."""
        with self.stalled():
            first = add(1)
            sql("SELECT pg_switch_wal()")
            add(2)
            old = primary()
            lost = machine_of(self.machines, old)
            lost.lose()
            os.environ["SYNOD_ENDPOINTS"] = ",".join(f"{one.address}:2379" for one in self.machines if one != lost)
            wait_for("another primary", lambda: primary() != old and sql("SELECT pg_is_in_recovery()") == "f", 90)
            before = add(3)
            sql("DROP TABLE rows")
            wait_for("the lag", lambda: json.loads(synod("query", "synod_backup_archive_lag_seconds > 20", "--output=json"))["result"], 60)
            step("the table is dropped")
        wait_for_archive(before)
        refused("does not have", *RESTORE, "--time=2001-01-01T00:00:00Z")
        refused("does not have", *RESTORE, "--time=2101-01-01T00:00:00Z", "--replace")
        assert restore_beside(before) == "1,2,3"
        assert sql("SELECT to_regclass('rows')") == ""
        step("the copy has the rows")
        assert f"restored database shop-db as of {before}" in synod(*RESTORE, "--time", before, "--replace")
        assert sql(ROWS) == "1,2,3" and wait_for("the old data", lambda: volumes(orphans=True))
        step("the database has the rows")
        assert restore_beside(first) == "1"
        wait_for_archive(now())
        # No commit follows this moment.
        assert restore_beside(add(4)) == "1,2,3,4"

    def gap(self) -> None:
        """More WAL waits than the queue holds. The base backup that heals the gap has a file in parts."""
        with self.stalled():
            sql("CREATE TABLE noise (data bytea); INSERT INTO noise SELECT pg_read_binary_file('/dev/urandom', 0, 25000000)")
            dropped = add(1)
            sql("UPDATE rows SET id = id; SELECT pg_switch_wal();\n" * (QUEUE_SEGMENTS + 2))
            waiting = "SELECT count(*) FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready'"
            wait_for("a bounded queue", lambda: all(int(sql(waiting, one)) <= QUEUE_SEGMENTS for one in REPLICAS), 60)
        wait_for_archive(now())
        refused("does not have", *RESTORE, "--time", dropped, "--replace")
        assert re.search(r"~part~\w+-2", self.stored())

    def rights(self) -> None:
        own = re.findall(r"shop-db/\d+-\d+", self.stored())[0]
        other = json.loads(synod("get", "--print-value-only", "synod/job/job/shop-db").replace("shop", "bank"))
        synod("put", "synod/job/job/bank-db", json.dumps(other | {"stopped": True}))
        assert gateway("GET", "bank-db/1-1/marks.json") == gateway("PUT", "bank-db/1-1/file") == "403"
        synod("del", "synod/job/job/bank-db")
        assert gateway("GET", "shop-db/1-1/marks.json") == "403"
        both = f"<Delete><Object><Key>{own}/a</Key></Object><Object><Key>bank-db/1-1/a</Key></Object></Delete>"
        assert gateway("PUT", f"{own}/../file") == gateway("GET", "?prefix=") == gateway("POST", "?delete", both) == "400"
        synod("put", "synod/backup/rehearsal", "1")
        assert [gateway(method, f"{own}/marks.json") for method in ("GET", "PUT", "DELETE")] == ["200", "405", "405"]
        synod("del", "synod/backup/rehearsal")

    def loss(self) -> None:
        """The cluster is lost, and its successor has no backup settings."""
        older = json.loads(synod("backup", "create", "--to", *FROM[1:], "--output=json"))["id"]
        synod("backup", "create", "--to", *FROM[1:])
        last, expected = add(5), sql(ROWS)
        wait_for_archive(last)
        assert "WAL archive" not in synod("backup", "recover", "--volumes", "--replace", "--dry-run", *FROM, check=False)
        for machine in self.machines:
            machine.lose()
            machine.node.wait()
            run("ip", "link", "set", machine.name, "up")
        stored = self.stored()
        self.install()
        recover = ["backup", "recover", "--volumes", "--replace", *FROM]
        assert "from replica" in synod(*recover, "--backup", older, "--dry-run", check=False)
        [restored] = json.loads(synod(*recover, "--output=json"))["volumes"]
        assert last <= restored["reached"] and sql(ROWS) == expected, restored
        assert self.stored() == stored


def test() -> None:
    try:
        site = Site()
        for name in sys.argv[3].split(","):
            getattr(site, name)()
            step(f"{name}: passed")
    except BaseException:
        print(synod("ps", "shop", check=False), synod("logs", "shop", "-n", "60", check=False))
        raise


main(test)
