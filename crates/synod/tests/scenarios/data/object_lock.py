"""scenarios.data.object_lock SYNOD PEERS [CASE...]: one node backs up to MinIO with Object Lock, and to a second MinIO."""

## needs: peers/minio-env/bin/minio
## test: locked_bucket_is_extended_copied_and_repaired

import json
import os
import re
import subprocess
import time
from datetime import datetime
from typing import Any

from scenarios.data.protected_bucket import KEEP, record
from scenarios.harness.base import SYNOD, main, start_cluster, synod, wait_for
from scenarios.harness.cases import run_cases
from scenarios.harness.minio import Minio

TARGET = "s3://backups/synod"
KEY = "--key-file=backup.key"
STORES: list[Minio] = []


def backup(*args: str, **options: Any) -> str:
    return synod("backup", *args, f"--from={TARGET}", KEY, **options)


def create() -> str:
    made = str(json.loads(synod("backup", "create", f"--to={TARGET}", KEY, "--output=json"))["id"])
    wait_for("the copy", lambda: record("upkeep").get("copy", {}).get("backup") == made, 90)
    assert not record("upkeep")["copy"]["failed"]
    return made


def assert_restores(*args: str, **options: Any) -> None:
    synod("del", "greeting")
    backup("recover", "--prefix=greeting", *args, **options)
    assert synod("get", "--print-value-only", "greeting").strip() == "hello"


def rights() -> None:
    STORES[0].must("PUT", "plain")
    STORES[0].create_locked("governed", "GOVERNANCE")
    assert "which may delete files" in synod("backup", "test-key", "--from=s3://plain", KEY)
    assert "which may delete the versions" in synod("backup", "test-key", "--from=s3://governed", KEY)

    found = json.loads(backup("test-key", "--output=json"))
    assert found["survives_theft"] and found["extends_locks"] and found["reads_versions"], found


def retention() -> None:
    """A longer rule stands in for the passing of time. A shorter one is no error."""
    store = STORES[0]
    create()
    store.set_retention("backups", 30)
    synod("del", "synod/backup/upkeep")
    wait_for("the chores", lambda: len(record("upkeep")) == 3, 90)
    assert not any(chore["failed"] for chore in record("upkeep").values()), record("upkeep")

    needed = [path for path in store.files("backups") if re.search("/(chunks|backups)/", path)]
    assert len(needed) >= 2, needed
    for path in needed:
        [until] = re.findall(r"<RetainUntilDate>(.{19})", store.must("GET", path, "retention=").decode())
        assert datetime.fromisoformat(f"{until}+00:00").timestamp() > time.time() + 29 * 86400, (path, until)

    store.set_retention("backups", 2)
    backup("extend-locks")


def second() -> None:
    made = create()
    elsewhere = os.environ | STORES[1].variables
    assert [json.loads(line)["id"] for line in backup("list", "--output=json", env=elsewhere).splitlines()] == [made]
    assert_restores(env=elsewhere)
    wait_for("the report", lambda: "copied to the second target" in synod("doctor", check=False))


def attack() -> None:
    made = create()
    assert f"backup {made}, whose files are all in the target" in backup("list")
    wait_for("the report", lambda: "Can be restored, as read from the target" in synod("doctor", check=False))

    STORES[0].destroy("backups", delete_every=2)
    as_of = re.findall(r"`--as-of (\S+)`", backup("list", check=False))[0]
    assert_restores(f"--as-of={as_of}")

    # This saves the five minutes until the next audit.
    synod("put", "synod/backup/audit", json.dumps(record("audit") | {"checked_ms": 0}))
    wait_for("a replacement", lambda: "now has a replacement" in synod("doctor", check=False), 90)
    wait_for("the pruning", lambda: record("runs")["prune"]["ended_ms"] >= record("runs")["create"]["ended_ms"], 60)

    assert f"put back backups/{made}" in backup("repair")
    backup("check")
    assert_restores(f"--backup={made}")


def kill_after_a_write(store: Minio, *args: str) -> None:
    def chunks() -> int:
        return sum("/chunks/" in one["Key"] for one in store.versions("backups"))

    before = chunks()
    with subprocess.Popen([SYNOD, "backup", *args, f"--from={TARGET}", KEY]) as command:
        while chunks() == before and command.poll() is None:
            pass
        command.kill()
    print(f"{args[0]} has ended with {command.returncode}")


def interrupted() -> None:
    """A copy and a repair are killed, and then run twice. The second target's manifests are uploaded again."""
    first, other = STORES
    made = create()
    for path, length in sorted(other.files("backups").items(), reverse=True):
        if re.search("/(chunks|backups)/", path):
            other.must("PUT", path, body=os.urandom(length) if "/chunks/" in path else other.must("GET", path))

    kill_after_a_write(other, "copy", f"--to={TARGET}")
    backup("copy", f"--to={TARGET}")
    assert json.loads(backup("copy", f"--to={TARGET}", "--output=json"))["chunks"] == 0
    assert_restores(f"--backup={made}", env=os.environ | other.variables)

    first.destroy("backups", delete_every=2)
    kill_after_a_write(first, "repair")
    backup("repair")
    assert "put back 0 files" in backup("repair")
    assert_restores(f"--backup={made}")


def test() -> None:
    STORES.extend([Minio("127.0.0.1:8101"), Minio("127.0.0.1:8102")])
    for store, prefix in zip(STORES, ["", "SECOND_"], strict=True):
        store.create_locked("backups")
        os.environ.update({prefix + name: value for name, value in store.variables.items()})

    synod("backup", "key", "backup.key")
    targets = [f"--backup-to={TARGET}", f"--backup-second-to={TARGET}"]
    start_cluster(1, *targets, "--backup-key-file=backup.key", "--backup-schedule=@yearly", f"--backup-keep={KEEP}")
    wait_for("the first night", lambda: "prune" in record("runs") and len(record("upkeep")) == 3, 90)
    synod("put", "greeting", "hello")

    run_cases(rights, retention, second, attack, interrupted)


main(test)
