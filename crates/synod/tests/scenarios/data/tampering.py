"""scenarios.data.tampering SYNOD PEERS [CASE...]: single files of a WAL archive in MinIO are forged, deleted or replayed."""

## needs: peers/deb/runc peers/minio-env/bin/minio
## test: tampering_with_a_wal_archive_is_noticed_and_undone

import json
import os
import re
import time
from typing import Any

from scenarios.data.protected_archive import AS_POSTGRES, BUCKET, archived_row, audit, start_database
from scenarios.data.protected_bucket import TARGET, record
from scenarios.data.replicas import VOLUME, inside, primary, sql
from scenarios.data.volumes import refused, volumes
from scenarios.harness.base import ROOT, main, synod, wait_for
from scenarios.harness.cases import run_cases
from scenarios.harness.minio import Minio

STORES: list[Minio] = []
SIGNAL_REPORTER = "for p in /proc/[0-9]*; do if grep -qa '^python3.*pgbackrest.py.report' $p/cmdline; then kill -$0 ${p#/proc/}; fi; done"
STALL_BASE_BACKUPS = """
real=$(command -v pgbackrest) && mv $real $real.real
printf '#!/bin/sh\\n[ $1 = backup -a -e /tmp/stall ] && exec sleep 900\\nexec %s "$@"\\n' $real.real >$real && chmod +x $real
"""


def backup(*args: str, **options: Any) -> str:
    return synod("backup", *args, "--from", *TARGET, **options)


def files(pattern: str) -> list[str]:
    return sorted(path for path in STORES[0].files("bucket") if re.search(pattern, path))


def forge(path: str) -> None:
    STORES[0].must("PUT", path, body=os.urandom(len(STORES[0].must("GET", path))))


def is_lost() -> bool:
    """Brings the next audit forward, without making it a thorough one."""
    due = record("audit")
    due["checked_ms"] -= 300_000
    due["archives"]["shop-db"]["loss"] = None
    synod("put", "synod/backup/audit", json.dumps(due))
    wait_for("an audit", lambda: record("audit")["checked_ms"] != due["checked_ms"])
    return bool(record("audit")["archives"]["shop-db"]["loss"])


def moments(*args: str) -> Any:
    return json.loads(backup("list", "--output=json", *args).splitlines()[-1])["restorable"]["archives"]


def assert_noticed_and_undone(before: Any) -> None:
    assert is_lost() and moments() != before
    assert moments("--as-of", json.loads(backup("salvage-time"))) == before

    backup("repair")
    assert not is_lost() and moments() == before
    assert json.loads(backup("salvage-time")) is None


def single() -> None:
    """The primary's reports are stopped, because the next one would heal some of this."""
    archived_row()
    wait_for("a tail", lambda: archived_row() and files("/tails/"), 60)
    inside(primary(), "sh", "-c", SIGNAL_REPORTER, "STOP")
    time.sleep(2)
    before = moments()
    assert not audit()["loss"] and not is_lost()

    try:
        for pattern in ("/[0-9A-F]{24}-", "/bundle/", "/archive.info$"):
            forge(files(pattern)[-1])
            assert_noticed_and_undone(before)

        STORES[0].must("PUT", files("/bundle/")[-1] + "9", body=b"forged")
        assert_noticed_and_undone(before)

        tails = files("/tails/")
        STORES[0].must("PUT", tails[-1] + "9", body=b"forged")
        for path in tails:
            STORES[0].must("DELETE", path)
        assert_noticed_and_undone(before)
    finally:
        inside(primary(), "sh", "-c", SIGNAL_REPORTER, "CONT")


def replayed() -> None:
    """The marks get a second authentic version, because the first is deleted."""
    path = files("/marks.json$")[-1]
    old = STORES[0].must("GET", path)
    STORES[0].must("DELETE", path)
    sql("INSERT INTO rows VALUES (1); SELECT pg_switch_wal()")
    wait_for("new marks", lambda: archived_row() and STORES[0].must("GET", path), 60)

    inside(primary(), "sh", "-c", SIGNAL_REPORTER, "STOP")
    try:
        time.sleep(2)
        before = moments()
        assert not is_lost()
        STORES[0].must("PUT", path, body=old)
        assert_noticed_and_undone(before)
    finally:
        inside(primary(), "sh", "-c", SIGNAL_REPORTER, "CONT")


def overwritten() -> None:
    """The database begins another series by itself, and a repair brings the earlier one back."""
    earlier = archived_row(), sql("SELECT count(*) FROM rows")
    for path in files("^bucket/archives/"):
        forge(path)
    assert is_lost()

    wait_for("the replacement", lambda: audit()["loss"]["replaced_ms"], 150)
    later = archived_row(), sql("SELECT count(*) FROM rows")
    archived_row()

    for moment, rows in (later, earlier):
        synod("volume", "restore", VOLUME, "--from", *TARGET, "--time", moment, "--replace")
        assert sql("SELECT count(*) FROM rows") == rows
        backup("repair")
    backup("check")


def begin_series_without_base() -> None:
    inside(primary(), "touch", "/tmp/stall")
    inside(primary(), *AS_POSTGRES, "touch", "/run/postgresql/archive.broken")
    wait_for("the gap in the list", lambda: "NO later commit of shop-db" in backup("list"), 10)
    wait_for("the gap in the status", lambda: "no new commit of shop-db" in synod("doctor", check=False), 10)


def superseded() -> None:
    """Nothing promises the commits of a series without a base backup, and no earlier series delays that backup."""
    archived_row()
    audit()
    inside(primary(), "sh", "-ec", STALL_BASE_BACKUPS)
    begin_series_without_base()

    inside(primary(), "rm", "/tmp/stall")
    inside(primary(), *AS_POSTGRES, "touch", "/run/postgresql/archive.broken")
    archived_row()
    assert "NO later commit" not in backup("list") and "no new commit" not in synod("doctor", check=False)

    synod("backup", "create", "--to", *TARGET)
    moment, rows = archived_row(), sql("SELECT count(*) FROM rows")
    begin_series_without_base()
    sql("INSERT INTO rows VALUES (1)")

    synod("job", "stop", "shop-db")
    wait_for("the removal", lambda: synod("volume", "remove", VOLUME, check=False) and not volumes(), 90)
    refused("lacks its commits after", "backup", "recover", "--service=shop-db", "--from", *TARGET)
    assert sql("SELECT count(*) FROM rows") == rows
    backup("recover", "--volumes", "--yes")

    synod("volume", "restore", VOLUME, "--from", *TARGET, "--time", moment, "--replace")
    assert sql("SELECT count(*) FROM rows") == rows


def test() -> None:
    # The nodes reach it through the bridge of this script's namespace.
    store = Minio("0.0.0.0:8099")
    store.create_locked("bucket")
    STORES.append(store)
    BUCKET.update(AWS_ACCESS_KEY_ID=store.key, AWS_SECRET_ACCESS_KEY=store.secret)

    template = (ROOT / "deploy/postgres.yaml").read_text().replace("INTERVAL = 60", "INTERVAL = 6")
    start_database(template.replace("mode_strict: true", "mode_strict: false"), 1)
    synod("backup", "create", "--to", *TARGET)
    assert not audit()["loss"]

    run_cases(single, replayed, overwritten, superseded)


main(test)
