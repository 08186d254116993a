"""scenarios.data.protected_archive SYNOD PEERS [CASE...]: pgBackRest's archive in a bucket that loses files, or is locked."""

## needs: peers/deb/runc
## test: wal_archive_survives_a_protected_bucket_and_an_emptied_one

import json
import os
import re
import threading
import time
from datetime import datetime, timezone
from http.server import ThreadingHTTPServer
from pathlib import Path
from typing import Any

from reference.push import Registry

from scenarios.data.protected_bucket import FILES, LOCKED, TARGET, Handler, record
from scenarios.data.replicas import ARCHIVE, VOLUME, inside, primary, sql
from scenarios.data.volumes import refused
from scenarios.harness.base import ROOT, key_pair, main, start_cluster, synod, wait_for
from scenarios.harness.cases import run_cases

BUCKET = {"AWS_ENDPOINT_URL": "http://198.18.0.100:8099", "AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "secret"}
AS_POSTGRES = ["/usr/bin/setpriv", "--reuid=postgres", "--regid=postgres", "--init-groups"]


def archived_row() -> str:
    """Adds a row, and returns a moment after it that can be restored."""
    sql("INSERT INTO rows VALUES (1)")
    moment = datetime.now(timezone.utc)

    def is_archived() -> bool:
        time.sleep(1)
        return bool((record("archives/shop-db") or 0) >= moment.timestamp() * 1000)

    wait_for("the row in the archive", is_archived, 150)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def audit() -> Any:
    """Saves the five minutes until the next audit. Returns what that finds of the archive."""
    synod("put", "synod/backup/audit", json.dumps(record("audit") | {"checked_ms": 0}))
    wait_for("an audit", lambda: record("audit")["checked_ms"])

    found = record("audit")
    assert not found["is_unreadable"], found
    return found["archives"]["shop-db"]


def full_backups() -> set[str]:
    return set(re.findall(r"/backup/db/([\d-]+F)/backup.manifest", str(list(FILES))))


def assert_replaced(lost: str) -> None:
    earlier = full_backups()
    assert audit()["loss"]["name"] == lost
    assert "lost files of the WAL archive of shop-db" in synod("doctor", check=False)

    wait_for("the replacement", lambda: audit()["loss"]["replaced_ms"], 90)
    archived_row()
    assert len(full_backups() - earlier) == 1, full_backups()


def segment() -> None:
    lost = audit()["expected"]
    name = max(name for name in list(FILES) if re.search(r"/[0-9A-F]{24}-", name))

    # The primary's reports look only at the segments since the last one.
    archived_row()
    del FILES[name]
    assert_replaced(lost)


def emptied() -> None:
    lost = audit()["expected"]
    FILES.clear()
    sql("INSERT INTO rows VALUES (1)")
    assert_replaced(lost)


def locked() -> None:
    """Two base backups cannot delete what they expire. Neither they nor a restore count as a loss."""
    loss = audit()["loss"]
    LOCKED.set()

    retention = ["--repo1-retention-full-type=count", "--repo1-retention-full=2"]
    for _ in range(2):
        inside(primary(), *AS_POSTGRES, "pgbackrest", "backup", "--type=full", *retention)
        archived_row()
        assert (found := audit())["loss"] == loss, (loss, found)

    moment = archived_row()
    rows = sql("SELECT count(*) FROM rows")
    archived_row()
    synod("volume", "restore", VOLUME, "--from", *TARGET, "--time", moment, "--replace")
    assert sql("SELECT count(*) FROM rows") == rows
    assert (found := audit())["loss"] == loss, (loss, found)

    archived_row()
    assert (found := audit())["loss"] == loss, (loss, found)
    LOCKED.clear()


def glibc() -> None:
    """A moment's data is from another glibc. The image's locale has no version of its own."""
    change = "UPDATE pg_database SET datcollversion = {} WHERE datname = 'template0'; VACUUM FULL pg_database"
    sql(change.format("'2.12'"))
    moment = archived_row()

    sql(change.format("NULL") + "; CHECKPOINT")
    archived_row()
    rows = sql("SELECT count(*) FROM rows")

    refused("runs with its earlier data again", "volume", "restore", VOLUME, "--from", *TARGET, "--time", moment, "--replace")
    assert sql("SELECT count(*) FROM rows") == rows
    assert "sorted by glibc 2.12" in synod("logs", "shop", "-n", "1000")


def install(template: str, replicas: int, handler: type[Handler]) -> None:
    """Starts a bucket, and a database with the table `rows` that is archived there."""
    server = ThreadingHTTPServer(("", 8099), handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    start_database(template, replicas)


def start_database(template: str, replicas: int) -> None:
    os.environ.update(BUCKET, SYNOD_BACKUP_AFTER_RELEASE_S="0")

    synod("backup", "key", "backup.key")
    schedule = [f"--backup-to={TARGET[0]}", "--backup-key-file=backup.key", "--backup-schedule=@yearly"]
    machines = start_cluster(replicas, "--jobs", "--job-offer=cores=4,memory=8GiB", *schedule, is_apart=True, has_ids=True)
    Registry(f"{machines[0].address}:9000", *key_pair()).push(ARCHIVE)

    template = template.replace("replicas: 3", f"replicas: {replicas}")
    Path("postgres.yaml").write_text(template)
    Path(".env").write_text("POSTGRES_PASSWORD=secret\n")

    # The bucket's variables would redirect the upload of mounted files.
    for name in BUCKET:
        del os.environ[name]
    synod("deploy", "postgres.yaml", "--project-name=shop", "--no-build", "--min-healthy-time=1s")
    os.environ.update(BUCKET)

    sql("CREATE TABLE rows (id int)")
    archived_row()


def test() -> None:
    # Most of the waits are for the primary's next report, and one standby is enough.
    template = (ROOT / "deploy/postgres.yaml").read_text().replace("INTERVAL = 60", "INTERVAL = 6")
    install(template, 2, Handler)
    assert not audit()["loss"]

    run_cases(emptied, segment, locked, glibc)


if __name__ == "__main__":
    main(test)
