"""scenarios.data.majors SYNOD PEERS [CASE...]: PostgreSQL changes its major version under a writer, and goes back."""

## needs: peers/deb/runc
## test: postgres_changes_its_major_version_with_every_row single migrated unattended interrupted
##   needs: peers/postgres18-env
## test: command_upgrades_postgres_where_the_cluster_runs_no_operations in_command
##   needs: peers/postgres18-env
## test: postgres_that_is_lost_after_its_upgrade_loads_the_earlier_dump lost
##   needs: peers/postgres18-env
## test: replicated_postgres_archives_its_wal_after_a_major_upgrade replicated
##   needs: peers/postgres14-env

import json
import os
import re
import sys
import threading
import time
from datetime import datetime, timezone
from functools import cache
from http.server import ThreadingHTTPServer
from pathlib import Path

from reference.push import Registry

from scenarios.data.major_images import push_version
from scenarios.data.protected_bucket import TARGET, Handler, record
from scenarios.data.replicas import ARCHIVE, VOLUME, machine_of, primary
from scenarios.data.volumes import refused
from scenarios.harness.base import ROOT, SYNOD, Machine, key_pair, main, start, start_cluster, synod, wait_for
from scenarios.harness.boxes import after
from scenarios.harness.cases import attempt, paste, run_cases
from scenarios.harness.judge import build_images

[POSTGRES] = build_images("postgres")
BUCKET = {"AWS_ENDPOINT_URL": "http://198.18.0.100:8099", "AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "secret"}
MACHINES: list[Machine] = []
UPGRADE = "--upgrade-database"
UNDO = "--undo-database-upgrade"
HOME = "/var/lib/postgresql"
SCHEMA = """
CREATE ROLE writer LOGIN PASSWORD 'secret';
CREATE ROLE manager CREATEROLE;
CREATE ROLE staff;
GRANT staff TO writer GRANTED BY manager;
CREATE TABLE rows (id serial PRIMARY KEY);
ALTER TABLE rows OWNER TO writer;
CREATE UNLOGGED TABLE unlogged AS SELECT generate_series(1, 1000) AS id;
ALTER SYSTEM SET work_mem = '7MB';
"""
# A table with rows references one that never had any, and two whose rows are gone reference each other.
UNLOGGED = """
CREATE UNLOGGED TABLE parents (id int PRIMARY KEY);
ALTER TABLE unlogged ADD parent int REFERENCES parents;
CREATE UNLOGGED TABLE emptied (id int PRIMARY KEY, other int);
CREATE UNLOGGED TABLE emptied_too (id int PRIMARY KEY REFERENCES emptied);
ALTER TABLE emptied ADD FOREIGN KEY (other) REFERENCES emptied_too;
INSERT INTO emptied VALUES (1);
DELETE FROM emptied;
"""
WRITE = "id=$$(psql -XAtq -c 'INSERT INTO rows DEFAULT VALUES RETURNING id') && echo $$id >>/tmp/acknowledged"
WRITER = {
    "image": "client:15",
    "pull_policy": "never",
    "entrypoint": ["sh", "-c", f"while :; do {WRITE}; sleep 0.2; done 2>/dev/null"],
    "environment": {"PGHOST": "db", "PGUSER": "writer", "PGPASSWORD": "secret", "PGDATABASE": "postgres", "PGCONNECT_TIMEOUT": "3"},
    "tmpfs": [f"{HOME}/data"],
    "stop_signal": "SIGKILL",
}
NEVER_READY = {"test": "false", "start_period": "10m"}


@cache
def push(archive: str, name: str, major: int) -> None:
    push_version(Registry(f"{MACHINES[0].address}:9000", *key_pair()), archive, name, major)


class Application:
    """A database and its writer. The database of `shop` has replicas."""

    def __init__(self, name: str, major: int) -> None:
        self.name = name
        self.is_replicated = name == "shop"
        synod(*self.deployment(major))
        self.sql(SCHEMA)
        self.assert_serves(major)

    def deployment(self, major: int, path: str = f"{HOME}/data") -> list[str]:
        """Writes the files for a version, and returns the command that deploys them."""
        project: dict[str, object]
        if self.is_replicated:
            push(ARCHIVE, "shop/postgres-patroni", major)
            Path(".env").write_text(f"POSTGRES_PASSWORD=secret\nPOSTGRES_MAJOR={major}\n")
            project = {"include": ["postgres.yaml"], "services": {"writer": WRITER}}
        else:
            push(POSTGRES, "reference/postgres", major)
            database = {
                "image": f"reference/postgres:{major}",
                "pull_policy": "never",
                "environment": {"POSTGRES_PASSWORD": "secret"},
                "volumes": [f"rows:{path}"],
                "healthcheck": {"test": "pg_isready -h 127.0.0.1", "interval": "1s", "retries": 60},
            }
            project = {"services": {"db": database, "writer": WRITER}, "volumes": {"rows": {}}}

        Path("compose.yaml").write_text(json.dumps(project | {"name": self.name}))
        return ["deploy", "compose.yaml", "--no-build", "--min-healthy-time=1s"]

    def sql(self, text: str) -> str:
        task = primary() if self.is_replicated else 0
        psql = ["psql", "-XAtq", "-U", "postgres", "-v", "ON_ERROR_STOP=1"]
        return synod("job", "exec", f"{self.name}-db", f"--task={task}", "--", *psql, input=text).strip()

    def acknowledged(self) -> list[str]:
        return synod("job", "exec", f"{self.name}-writer", "--", "cat", "/tmp/acknowledged", input="").split()

    def started(self) -> str:
        return self.sql("SELECT pg_postmaster_start_time()")

    def assert_serves(self, major: int) -> None:
        assert int(self.sql("SHOW server_version_num")) // 10000 == major
        count = len(wait_for("a row", self.acknowledged, 60))
        wait_for("further rows", lambda: len(self.acknowledged()) > count + 2, 60)

    def assert_upgraded(self, major: int) -> None:
        self.assert_serves(major)

        # A lost row would be missing, or its number would be given out again.
        acknowledged = self.acknowledged()
        assert acknowledged[0] == "1" and len(set(acknowledged)) == len(acknowledged), acknowledged
        assert set(acknowledged) <= set(self.sql("SELECT id FROM rows").split())
        kept = self.sql("SELECT count(*), current_setting('work_mem') FROM unlogged")
        assert kept == "1000|7MB", kept
        print(f"{self.name} has all {len(acknowledged)} acknowledged rows in PostgreSQL {major}")

        self.sql("CREATE TABLE later AS SELECT 1 AS id")
        wait_for("the removal of the temporary volumes", lambda: "-verify-" not in synod("volume", "list"), 60)

    def assert_restores(self, volume: str, *options: str) -> None:
        self.sql("DELETE FROM later")
        synod("volume", "restore", volume, "--replace", *options)
        assert self.sql("SELECT id FROM later") == "1"

    def undo(self, major: int) -> None:
        refused(UNDO, *self.deployment(major))
        refused("pass --yes", *self.deployment(major), UNDO, input="")
        synod(*self.deployment(major), UNDO, "--yes")
        self.assert_serves(major)
        assert self.sql("SELECT to_regclass('later') IS NULL, min(id) FROM rows") == "t|1"

        # A repeated command keeps the new writes.
        self.sql("CREATE TABLE later AS SELECT 1 AS id")
        synod(*self.deployment(major), UNDO, "--yes")
        assert self.sql("SELECT id FROM later") == "1"


def release_states() -> list[str]:
    releases = map(json.loads, synod("release", "list", "--output=json").splitlines())
    return [release["state"] for release in sorted(releases, key=lambda release: release["release"])]


def kill_after_stop(name: str, job: str, arguments: list[str]) -> None:
    """Starts an upgrade, and kills its command once the database is being stopped."""
    command = start(name, SYNOD, *arguments)
    wait_for("the stop", lambda: f"stopping {job}" in Path(f"{name}.log").read_text(), 180)
    command.kill()


def single() -> None:
    solo = Application("solo", 15)
    synod("backup", "create")

    started = solo.started()
    refused(UPGRADE, *solo.deployment(18, HOME))
    refused(f"mount that at {HOME},", *solo.deployment(18), UPGRADE)

    # Version 17 has removed this column.
    solo.sql("CREATE VIEW outdated AS SELECT checkpoints_timed FROM pg_stat_bgwriter")
    refused("checkpoints_timed", *solo.deployment(18, HOME), UPGRADE)
    solo.sql("DROP VIEW outdated")
    assert solo.started() == started

    synod(*solo.deployment(18, HOME), UPGRADE)
    solo.assert_upgraded(18)
    refused("has no restore point", "rollback", "--with-data", "--dry-run")

    started = solo.started()
    synod(*solo.deployment(18, HOME), UPGRADE)
    refused("15 cannot read", "rollback", "--to=1")
    refused("of PostgreSQL 15", "volume", "restore", "solo_rows", "--replace")
    assert solo.started() == started

    # Later releases build on the new version.
    synod("env", "db", "COLOUR=blue")
    synod("rollback")
    solo.assert_serves(18)

    synod("backup", "create")
    solo.assert_restores("solo_rows")
    solo.undo(15)
    synod("deploy", "compose.yaml", "--down")


def migrated() -> None:
    """An undo discards the work of a migration that has not changed since."""
    wiki = Application("wiki", 15)
    synod(*wiki.deployment(18, HOME), UPGRADE)

    migration = WRITER | {"entrypoint": ["psql", "-U", "postgres", "-c", "CREATE TABLE pages ()"], "depends_on": after(db="healthy")}
    web = WRITER | {"entrypoint": ["sleep", "900"], "depends_on": after(migrate="completed_successfully")}
    Path("pages.yaml").write_text(json.dumps({"services": {"migrate": migration, "web": web}}))
    synod(*wiki.deployment(18, HOME), "--override=pages.yaml")

    undo = [*wiki.deployment(15), "--override=pages.yaml", UNDO]
    assert "wiki-migrate: start" in synod(*undo, "--dry-run")
    for _ in range(2):
        synod(*undo, "--yes")
        assert wiki.sql("SELECT count(*) FROM pages") == "0"
    wiki.assert_serves(15)
    synod("deploy", "compose.yaml", "--down")


def interrupted() -> None:
    """The command and the member that does the work both die while the database is down."""
    blog = Application("blog", 15)
    Path("stuck.yaml").write_text(json.dumps({"services": {"stuck": WRITER | {"entrypoint": ["sleep", "900"], "healthcheck": NEVER_READY}}}))
    synod(*blog.deployment(15), "--override=stuck.yaml", "--detach")
    refused("a release is unfinished", *blog.deployment(18, HOME), UPGRADE)
    synod("rollback")

    command = start("upgrade", SYNOD, *blog.deployment(18, HOME), UPGRADE)
    wait_for("the stop", lambda: "loading the data" in Path("upgrade.log").read_text(), 180)
    command.kill()

    operation = json.loads(synod("get", "--prefix", "--print-value-only", "synod/backup/operation/active/"))
    next(one for one in MACHINES if one.name == operation["status"]["node"]).crash()
    wait_for("the old version", lambda: blog.sql("SHOW server_version_num").startswith("15"), 90)
    blog.assert_serves(15)

    synod("release", "follow")
    blog.assert_upgraded(18)
    synod("deploy", "compose.yaml", "--down")


def unattended() -> None:
    """One release has the conversion and the other changes, and needs no command."""
    mail = Application("mail", 15)
    Path("web.yaml").write_text(json.dumps({"services": {"web": WRITER | {"entrypoint": ["sleep", "900"]}}}))
    upgrade = [*mail.deployment(18, HOME), "--override=web.yaml", UPGRADE]

    is_planned, plan = attempt(*upgrade, "--dry-run")
    assert is_planned and "from PostgreSQL 15 to 18" in plan and release_states() == ["succeeded"], plan

    kill_after_stop("cancelled", "mail-db", upgrade)
    synod("release", "cancel")
    wait_for("the operation's end", lambda: not synod("get", "--prefix", "--keys-only", "synod/backup/operation/active/").strip())
    wait_for("the old version", lambda: mail.sql("SHOW server_version_num").startswith("15"), 90)
    mail.assert_serves(15)
    assert not attempt("job", "exec", "mail-web", "--", "true")[0]

    kill_after_stop("killed", "mail-db", upgrade)
    synod("release", "follow")
    mail.assert_upgraded(18)
    synod("job", "exec", "mail-web", "--", "true", input="")
    assert release_states() == ["succeeded", "cancelled", "succeeded"], release_states()
    assert "release 3" in synod("history", "db")

    synod("rollback")
    mail.assert_serves(18)
    assert not attempt("job", "exec", "mail-web", "--", "true")[0]

    # The new service may be a seeder, so a restore point has followed the conversion.
    synod("rollback", "--with-data", "--to=1", "--yes")
    mail.assert_serves(18)
    assert mail.sql("SELECT to_regclass('later') IS NULL") == "t"
    synod("deploy", "compose.yaml", "--down")


def lost() -> None:
    """The machine has both the old and the new data, and the only backup is from before the upgrade."""
    news = Application("news", 15)
    synod("backup", "create")
    synod(*news.deployment(18, HOME), UPGRADE)

    volumes = map(json.loads, synod("volume", "list", "--output=json").splitlines())
    node = next(volume["node"] for volume in volumes if volume["volume"] == "news_rows")
    [machine] = [one for one in MACHINES if one.name == node]
    machine.lose()
    os.environ["SYNOD_ENDPOINTS"] = ",".join(f"{one.address}:2379" for one in MACHINES if one is not machine)

    def advice() -> str | None:
        found = re.search(r"`synod volume recover [^`]*`", " ".join(attempt("explain")[1].split()))
        return found[0] if found else None

    assert paste(wait_for("the advice", advice, 120)) == 1
    news.assert_serves(18)
    assert news.sql("SELECT min(id), pg_has_role('writer', 'staff', 'member') FROM rows") == "1|t"


def archived_moment() -> str:
    """Returns a moment that follows a base backup of the current data, whose end is rounded up."""
    for _ in range(2):
        time.sleep(1)
        moment = time.time()
        wait_for_archive(moment)
    return datetime.fromtimestamp(moment, timezone.utc).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def wait_for_archive(moment: float) -> None:
    wait_for("the archive", lambda: (record("archives/shop-db") or 0) >= moment * 1000, 120)


def replicated() -> None:
    """Debian 12's pgBackRest knows no version after 15."""
    template = (ROOT / "deploy/postgres.yaml").read_text()
    Path("postgres.yaml").write_text(template.replace("INTERVAL = 60", "INTERVAL = 6"))
    shop = Application("shop", 14)
    earlier = archived_moment()
    synod("backup", "create")

    refused(UPGRADE, *shop.deployment(15))
    shop.sql(UNLOGGED)
    is_done, said = attempt(*shop.deployment(15), UPGRADE)
    [keep, discard] = re.findall(r"`((?:ALTER|TRUNCATE) .*?)`", said)
    assert not is_done and "emptied" not in said, said
    shop.sql(f"BEGIN; {discard}; ROLLBACK; {keep}")
    synod(*shop.deployment(15), UPGRADE)
    shop.assert_upgraded(15)
    assert shop.sql("SELECT has_schema_privilege('writer', 'public', 'CREATE')") == "t"
    wait_for("both standbys", lambda: shop.sql("SELECT count(*) FROM pg_stat_replication") == "2")

    started = shop.started()
    refused("of PostgreSQL 14", "volume", "restore", VOLUME, "--replace")
    refused("of PostgreSQL 14", "volume", "restore", VOLUME, "--replace", "--time", earlier)
    assert shop.started() == started

    synod("backup", "create")
    synod("volume", "restore", VOLUME, "--replace", "--dry-run")
    shop.assert_restores(VOLUME, "--time", archived_moment())
    shop.undo(14)

    # The archive follows a rollback with data too.
    migration = WRITER | {"entrypoint": ["psql", "-U", "postgres", "-c", "DROP TABLE later"]}
    web = WRITER | {"entrypoint": ["sleep", "900"], "depends_on": after(migrate="completed_successfully")}
    Path("migration.yaml").write_text(json.dumps({"services": {"migrate": migration, "web": web}}))
    synod(*shop.deployment(14), "--override=migration.yaml")
    assert shop.sql("SELECT to_regclass('later') IS NULL") == "t"
    synod("rollback", "--with-data", "--yes")
    shop.assert_restores(VOLUME, "--time", archived_moment())

    standby = (primary() + 1) % 3
    machine_of(MACHINES, standby).lose()
    wait_for("the loss", lambda: "node-down" in synod("volume", "list"), 90)
    refused("is not healthy", *shop.deployment(15), UPGRADE)


def in_command() -> None:
    """The cluster has neither a cluster file nor backups, so the release waits for a command."""
    MACHINES.extend(start_cluster(1, "--jobs", "--job-offer=cores=4,memory=8GiB", is_apart=True, has_ids=True))
    push(POSTGRES, "client", 15)
    home = Application("home", 15)
    upgrade = [*home.deployment(18, HOME), UPGRADE]

    home.sql("CREATE VIEW outdated AS SELECT checkpoints_timed FROM pg_stat_bgwriter")
    refused("checkpoints_timed", *upgrade)
    home.sql("DROP VIEW outdated")

    kill_after_stop("upgrade", "home-db", upgrade)
    wait_for("the old version", lambda: home.sql("SHOW server_version_num").startswith("15"), 90)
    home.assert_serves(15)
    assert release_states() == ["succeeded", "failed", "running"], release_states()

    synod(*upgrade)
    home.assert_upgraded(18)
    assert release_states() == ["succeeded", "failed", "succeeded"], release_states()
    assert "release 3" in synod("history", "db")

    refused("15 cannot read", "rollback")
    home.undo(15)


def test() -> None:
    if sys.argv[3:] == ["in_command"]:
        in_command()
        return

    threading.Thread(target=ThreadingHTTPServer(("", 8099), Handler).serve_forever, daemon=True).start()
    synod("backup", "key", "backup.key")
    options = [f"--backup-to={TARGET[0]}", "--backup-key-file=backup.key", "--backup-schedule=@yearly"]

    # The cases decide which backup is the latest, and an upgrade would wait for trials.
    os.environ.update(BUCKET, SYNOD_BACKUP_AFTER_RELEASE_S="0", SYNOD_BACKUP_TRIAL_SCHEDULE="off")
    MACHINES.extend(start_cluster(3, "--jobs", "--job-offer=cores=4,memory=8GiB", *options, is_apart=True, has_ids=True))

    # Only the nodes keep the bucket's variables, which would redirect the upload of mounted files.
    variables = [f"{name}={os.environ.pop(name)}" for name in BUCKET]
    for machine in MACHINES:
        machine.server = ["env", *variables, *machine.server]

    push(POSTGRES, "client", 15)
    run_cases(single, migrated, unattended, interrupted, replicated, lost)


main(test)
