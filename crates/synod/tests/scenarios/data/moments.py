"""scenarios.data.moments SYNOD PEERS CASE,...: the PostgreSQL of `deploy/postgres.yaml` returns to any moment.

The cluster has TLS and users. Its backups go to a store that is no part of it. The cases run in the order of `PHASES`,
and `all` selects each. The case `torn` needs a cluster of its own.
"""

## needs: peers/deb/runc
## test: database_returns_to_a_moment_after_a_stalled_bucket_and_a_failover alert,temporary,shutdown,replay,failover
## test: gap_in_a_wal_archive_is_healed_and_a_lost_database_rolls_forward loss,gap,check,rights
## test: wal_archive_has_no_gap_if_a_primary_is_lost_while_it_ends_a_segment torn

import json
import os
import re
import signal
import sys
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime, timezone
from pathlib import Path

from scenarios.data.replicas import ARCHIVE, REPLICAS, VOLUME, deploy, inside, machine_of, primary, settle, sql
from scenarios.data.volumes import refused, volumes
from scenarios.harness.base import ROOT, STOP_AT_EXIT, SYNOD, Machine, key_pair, main, run, start, synod, wait_for
from scenarios.harness.judge import REFERENCE
from scenarios.harness.laptop import WEBHOOK, start_webhook

STORE, TARGET = "http://198.18.0.100:9000", "s3://backups/synod"
FROM = ["--from", TARGET, "--key-file=backup.key"]
RESTORE = ["volume", "restore", VOLUME]
SCHEDULE = [f"--backup-to={TARGET}", "--backup-key-file=backup.key", "--backup-schedule=@every 24h"]
# Backups are quick while the database is small, and `failover` leaves two machines.
PHASES = ["alert", "rights", "loss", "temporary", "shutdown", "replay", "failover", "gap", "check"]
CHOSEN = PHASES if sys.argv[3] == "all" else sorted(sys.argv[3].split(","), key=["torn", *PHASES].index)
PROGRESS = "synod/backup/archives/shop-db"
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
        until_ms = synod("get", "--print-value-only", PROGRESS).strip()
        return int(until_ms or 0) >= datetime.fromisoformat(moment).timestamp() * 1000

    wait_for(f"{moment} in the archive", has_it, 120)


def begin() -> None:
    """Empties the table, once the current data has a base backup."""
    wait_for_archive(now())
    # The end of a base backup is rounded up.
    time.sleep(1)
    sql("DROP TABLE IF EXISTS rows; CREATE TABLE rows (id int)")


def is_unconfirmed() -> bool:
    return "is_unconfirmed" in synod("get", "--prefix", "synod/job/volume")


def damaged() -> set[str]:
    said = synod("backup", "check", *FROM, "--output=json", check=False)
    assert said.startswith("{"), said
    print(said[said.index('"damaged"') :])
    return {one["name"].partition("/shop/")[2] for one in json.loads(said.splitlines()[0])["damaged"]}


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


def stop_streaming_after_a_segment(replica: int) -> str:
    """Ends a segment, and returns its name if the standbys will get no later WAL, which would make them queue it."""
    caught_up = "(SELECT count(*) = 2 FROM pg_stat_replication WHERE flush_lsn >= pg_current_wal_lsn())"
    sql("SELECT pg_switch_wal()")
    wait_for("the standbys", lambda: sql(f"SELECT {caught_up}") == "t")

    senders = sql("SELECT string_agg(pid::text, ' ') FROM pg_stat_replication")
    inside(replica, "sh", "-c", f"kill -STOP {senders}")
    name = sql(f"SELECT pg_walfile_name(lsn - 1) FROM pg_current_wal_lsn() lsn WHERE (lsn - '0/0') % (16 << 20) = 0 AND {caught_up}")
    if not name:
        inside(replica, "sh", "-c", f"kill -CONT {senders}")
    return name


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
        # Most of the waits are for the primary's next report.
        template = (ROOT / "deploy/postgres.yaml").read_text().replace("INTERVAL = 60", "INTERVAL = 6")
        assert "delay = reporter.step()" in template
        Path("postgres.yaml").write_text(template.replace("delay = reporter.step()", 'delay = 1 if (RUN / "no-reports").exists() else reporter.step()'))
        Path(".env").write_text(f"POSTGRES_PASSWORD=secret\nPOSTGRES_ARCHIVE_QUEUE_MB={QUEUE_SEGMENTS * 16}\n")
        self.messages = start_webhook()
        self.spoiled: set[str] = set()
        self.install()

    def install(self) -> None:
        home = Path.cwd()
        members = ",".join(f"voter-{one.name}=https://{one.address}:2380" for one in self.machines)
        for one in self.machines:
            urls = [f"--listen-{api}-urls=https://{one.address}:{port}" for api, port in (("client", 2379), ("peer", 2380), ("s3", 9000))]
            settings = [f"--name=voter-{one.name}", f"--data-dir={home}/voter-{one.name}", f"--initial-cluster={members}", "--listen-http-urls=", "--cluster-file=cluster.pem"]
            timing = ["--heartbeat-ms=100", "--election-ms=1000"]
            one.server = [*one.enter, str(SYNOD), "server", *urls, *settings, *timing, *SCHEDULE]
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
        wait_for("a backup", lambda: synod("backup", "list", *FROM, "--output=json"), 90)
        if "alert" in CHOSEN:
            # The alert's minutes pass during the deployment.
            synod("notify", "add", "ops", WEBHOOK)
            synod("put", PROGRESS, str(int(time.time() - 180) * 1000))
            self.store.send_signal(signal.SIGSTOP)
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
        try:
            yield
        finally:
            self.store.send_signal(signal.SIGCONT)

    def series(self) -> str:
        """Returns the path of the newest series that can be restored."""
        found = re.findall(r"(shop-db/(\d+)-\d+)/marks.json", self.stored())
        return str(max(found, key=lambda one: int(one[1]))[0])

    def alert(self) -> None:
        """The store has been stalled since before the deployment."""
        warning = "The WAL archive of shop-db has stalled"
        with self.stalled():
            assert "ANY None" not in synod("logs", "shop", "-n", "1000")
            wait_for("the warning", lambda: warning in synod("doctor", check=False))
            wait_for("the message", lambda: "SynodWalArchiveStalled: The WAL archive of shop-db" in str(self.messages), 240)
            wait_for("the diagnosis", lambda: "SynodWalArchiveStalled" in synod("explain", check=False))
        wait_for_archive(now())
        wait_for("the end of the warning", lambda: warning not in synod("doctor", check=False))

    def temporary(self) -> None:
        """A moment's copy runs during a release and a backup, and is in neither."""
        moment = add(1)
        wait_for_archive(moment)
        [copy] = json.loads(synod(*RESTORE, "--time", moment, "--output=json"))["volumes"]
        suffix = copy["service"].removeprefix("shop-db")

        # Another service makes a release, and restarts no database.
        template = Path("postgres.yaml").read_text()
        image = re.findall(r"^ +image: (\S+)", template, re.MULTILINE)[0]
        idle = {"image": image, "pull_policy": "never", "entrypoint": ["sleep", "infinity"], "stop_signal": "SIGKILL"}
        Path("idle.yaml").write_text(template.replace("\nservices:\n", f"\nservices:\n  idle: {json.dumps(idle)}\n"))
        plain = {name: value for name, value in os.environ.items() if not name.startswith("AWS_") or "METADATA" in name}
        synod("deploy", "idle.yaml", "--project-name=shop", "--no-build", "--min-healthy-time=1s", env=plain)

        releases = synod("get", "--prefix", "synod/release/shop/release/")
        backup = json.loads(synod("backup", "create", "--to", *FROM[1:], "--output=json"))
        saved = {name for volume in backup["volumes"] for name in volume["names"]}
        assert f"{VOLUME}{suffix}/0" in volumes()
        for service in (copy["service"], "shop-idle"):
            synod("job", "stop", service)

        assert "shop-idle" in releases and suffix not in releases, releases
        # The image declares a volume, which the other service gets too.
        assert saved == {VOLUME, "shop-idle_var_lib_postgresql_data"}, saved

    def shutdown(self) -> None:
        """The last commit of replaced data is in the archive, although no periodic report has followed it."""
        moment = add(1)
        wait_for_archive(moment)
        inside(primary(), "touch", "/run/postgresql/no-reports")
        last = add(2)
        synod(*RESTORE, "--time", moment, "--replace")
        assert sql(ROWS) == "1" and restore_beside(last) == "1,2"

    def replay(self) -> None:
        """A base backup is authentic but useless, and the command is killed after its switch."""
        moment = add(1)
        add(2)
        wait_for_archive(moment)
        for manifest in re.findall(rf"({self.series()}/backup/db/[^/<]+/backup.manifest)<", self.stored()):
            self.spoiled.add(manifest)
            assert gateway("PUT", manifest, "useless") == gateway("PUT", f"{manifest}.copy", "useless") == "200"
        restore = [*RESTORE, *FROM, "--time", moment, "--replace"]
        command = start("restore", SYNOD, *restore)
        wait_for("the switch", is_unconfirmed, 90)
        command.kill()
        refused("runs with its earlier data again", *restore)
        assert sql(ROWS) == "1,2" and not is_unconfirmed()

    def torn(self) -> None:
        """The standbys have a segment's last record, but have not queued it, as if they lacked its padding."""
        self.failover(is_torn=True)

    def failover(self, is_torn: bool = False) -> None:
        """The primary is lost with WAL that it could not archive."""
        settle()
        with self.stalled():
            first = add(1)
            sql("SELECT pg_switch_wal()")
            add(2)
            old = primary()
            torn = is_torn and wait_for("the end of a segment", lambda: stop_streaming_after_a_segment(old))
            lost = machine_of(self.machines, old)
            lost.lose()
            os.environ["SYNOD_ENDPOINTS"] = ",".join(f"{one.address}:2379" for one in self.machines if one != lost)
            for standby in set(REPLICAS) - {old} if torn else ():
                inside(standby, "sh", "-c", f"rm $PGDATA/pg_wal/archive_status/{torn}.ready")
            wait_for("another primary", lambda: primary() != old and sql("SELECT pg_is_in_recovery()") == "f", 90)
            before = add(3)
            sql("DROP TABLE rows")
            step("the table is dropped")
        wait_for_archive(before)
        refused("does not have", *RESTORE, "--time=2001-01-01T00:00:00Z")
        refused("does not have", *RESTORE, "--time=2101-01-01T00:00:00Z", "--replace")
        assert f"restored database shop-db as of {before}" in synod(*RESTORE, "--time", before, "--replace")
        assert sql(ROWS) == "1,2,3" and wait_for("the old data", lambda: volumes(orphans=True))
        step("the database has the rows")
        assert restore_beside(first) == "1" and sql(ROWS) == "1,2,3" and not is_unconfirmed()
        wait_for_archive(now())
        # No commit follows this moment.
        assert restore_beside(add(4)) == "1,2,3,4"

    def gap(self) -> None:
        """More WAL waits than the queue holds. The base backup that heals the gap has a file in parts."""
        names = sql("SELECT application_name FROM pg_stat_replication").split()
        running = [primary(), *(int(name[-1]) for name in names)]
        with self.stalled():
            sql("CREATE TABLE noise (data bytea); INSERT INTO noise SELECT pg_read_binary_file('/dev/urandom', 0, 25000000)")
            dropped = add(1)
            sql("UPDATE rows SET id = id; SELECT pg_switch_wal();\n" * (QUEUE_SEGMENTS + 2))
            waiting = "SELECT count(*) FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready'"
            wait_for("a bounded queue", lambda: all(int(sql(waiting, one)) <= QUEUE_SEGMENTS for one in running), 60)
        wait_for_archive(now())
        refused("does not have", *RESTORE, "--time", dropped, "--replace")
        assert re.search(r"~part~\w+-2", self.stored())

    def check(self) -> None:
        assert damaged() == self.spoiled
        bundle = re.findall(rf"<Key>([^<]+/{self.series()}/backup/db/[^/<]+F/bundle/1)<", self.stored())[0]
        run(*self.curl, "-X", "DELETE", f"{STORE}/backups/{bundle}")
        assert damaged() == self.spoiled | {bundle.partition("/shop/")[2]}
        # Only the receipt is left. The database soon fills the series anew, which must not hide the loss.
        own = self.series()
        for key in re.findall(rf"<Key>([^<]+/{own}/[^<]+)<", self.stored()):
            run(*self.curl, "-X", "DELETE", f"{STORE}/backups/{key}")
        assert any(name.startswith(own) for name in damaged())

    def rights(self) -> None:
        own = self.series()
        idle = Path("postgres.yaml").read_text().replace("[sh, /etc/patroni/start.sh]", "[sleep, infinity]").replace("SIGTERM\n", "SIGKILL\n")
        Path("bank.yaml").write_text(idle.replace("${COMPOSE_PROJECT_NAME}", "shop"))
        plain = {name: value for name, value in os.environ.items() if not name.startswith("AWS_") or "METADATA" in name}
        synod("deploy", "bank.yaml", "--project-name=bank", "--no-build", "--detach", env=plain)
        wait_for("the other database", lambda: "pgbackrest.py" in synod("get", "synod/job/job/bank-db"))
        # A series that is older than its service would be refused whatever the caller's rights.
        answers = [gateway(method, f"{name}-db/999999999-1/file") for method, name in (("GET", "shop"), ("GET", "bank"), ("PUT", "bank"))]
        synod("application", "remove", "bank", "--volumes", "--yes")
        assert answers == ["404", "403", "403"], answers
        assert gateway("GET", "shop-db/1-1/marks.json") == "403"
        both = f"<Delete><Object><Key>{own}/a</Key></Object><Object><Key>bank-db/1-1/a</Key></Object></Delete>"
        assert gateway("PUT", f"{own}/../file") == gateway("GET", "?prefix=") == gateway("POST", "?delete", both) == "400"
        synod("put", "synod/backup/rehearsal", "1")
        answers = [gateway(method, f"{own}/marks.json") for method in ("GET", "PUT", "DELETE")]
        synod("del", "synod/backup/rehearsal")
        assert answers == ["200", "405", "405"], answers

    def loss(self) -> None:
        """All replicas are lost. `machines.disaster` loses the cluster too."""
        add(1)
        synod("backup", "create", "--to", *FROM[1:])
        last = add(2)
        wait_for_archive(last)
        recover = ["backup", "recover", "--service=shop-db", *FROM]
        said = synod(*recover, "--replace", "--dry-run", check=False)
        assert "from replica" in said, said
        synod("job", "stop", "shop-db")
        wait_for("the removal", lambda: synod("volume", "remove", VOLUME, check=False) and not volumes(), 90)
        lines = map(json.loads, synod(*recover, "--output=json").splitlines())
        [restored] = next(one["volumes"] for one in lines if one["kind"] == "dumps")
        assert last <= restored["reached"] and sql(ROWS) == "1,2", restored


def show_database() -> None:
    print(*(synod(*command, check=False) for command in (["ps", "shop"], ["volume", "list"], ["alerts"], ["logs", "shop", "-n", "60"])))


def test() -> None:
    failed = []
    try:
        site = Site()
        for name in CHOSEN:
            if name != "alert":
                begin()
            try:
                getattr(site, name)()
                step(f"{name}: passed")
            except Exception:
                step(f"{name}: failed\n{traceback.format_exc()}")
                show_database()
                failed.append(name)
    except BaseException:
        show_database()
        raise
    assert not failed, failed


main(test)
