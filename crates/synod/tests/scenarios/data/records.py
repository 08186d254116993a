"""records.py SYNOD PEERS [CASE...]: an operation stores its steps, says why it waits, and ends with its claim or its user."""

import contextlib
import json
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from scenarios.harness.base import SCALE, SYNOD, main, start, start_cluster, synod, wait_for
from scenarios.harness.cases import paste, run_cases
from scenarios.harness.users import add_team, enable_passwords

RECORDS = "synod/backup/operation"
RECOVER = ["backup", "recover", "--prefix=notes/", "--replace"]


def operations(*options: str) -> list[Any]:
    return [json.loads(line) for line in synod("backup", "operations", *options, "--output=json").splitlines()]


def waiting_for(reason: str, *options: str) -> list[Any]:
    return [record for record in operations(*options) if record["status"].get("waiting", {}).get("reason") == reason]


@contextlib.contextmanager
def older_operation(kind: str, options: object) -> Iterator[str]:
    """Plays a member of version 0.4 that runs an operation, and dies at the end of the block."""
    name = os.urandom(6).hex()
    now_ms = int(time.time() * 1000)
    request = {"id": name, "kind": kind, "application": None, "options": options, "json": False}
    output = {"skipped": 0, "lines": []}
    status = {"state": "running", "node": "old", "attempts": 1, "updated_ms": now_ms, "is_cancelled": False, "error": None, "output": output}
    record = {"request": request, "user": "root", "is_confined": False, "submitted_ms": now_ms, "status": status}

    synod("put", f"{RECORDS}/claim/{name}", "old")
    synod("put", f"{RECORDS}/active/{name}", json.dumps(record))
    try:
        yield name
    finally:
        synod("del", f"{RECORDS}/claim/{name}")


def value() -> str:
    return synod("get", "--print-value-only", "notes/one").strip()


def schedule() -> None:
    [trial] = wait_for("a waiting trial", lambda: waiting_for("trials", "--scheduled"))
    assert not any(record.get("is_scheduled") for record in operations())
    assert '"backup_trial"' not in synod("get", "--prefix", f"{RECORDS}/active/", check=False)

    # The lane runs its next step only after the process of this one has ended.
    claim = json.loads(synod("get", "synod/backup/trial-running", "--output=json"))
    synod("keyspace", "lease", "revoke", claim["lease"])
    assert "it was interrupted" in synod("backup", "operations", trial["request"]["id"], check=False)
    [second] = wait_for("the next trial", lambda: waiting_for("trials", "--scheduled"))

    assert paste(second["status"]["waiting"]["way_out"], "--cancel") == 1
    wait_for("the warning", lambda: "`synod backup trial` failed" in synod("doctor", check=False))


def upgrade() -> None:
    with older_operation("backup_create", None) as backup:
        pass
    assert "created backup" in synod("backup", "operations", backup)

    synod("put", "notes/one", "wrong")
    with older_operation("backup_recover", {"prefix": "notes/", "replace": True}) as recovery:
        command = start("behind", SYNOD, *RECOVER)
        wait_for("the way out", lambda: f"{recovery} --cancel" in Path("behind.log").read_text())
        assert value() == "wrong"

    assert "may be partly done" in synod("backup", "operations", recovery, check=False)
    assert command.wait(60 * SCALE) == 0 and value() == "saved"
    assert operations()[-1]["status"]["steps"]["backup"]


def diagnosis() -> None:
    broken = Path("broken").resolve()
    program = ["sh", "-c", f"until [ -e {broken} ]; do sleep 0.2; done; exit 1"]
    synod("deploy", "db", "--volume=data", "--no-port", "--cores=0.1", "--min-healthy-time=1s", "--command", *program)

    with older_operation("backup_recover", {"service": "db", "replace": True}) as recovery:
        broken.touch()
        named = f"db is down during operation {recovery} (backup recover db, by root)"
        wait_for("the operation's name", lambda: named in synod("explain", "--output=json", check=False), 60)

    wait_for("the usual advice", lambda: "during operation" not in synod("explain", "--output=json", check=False))
    synod("job", "stop", "db")


def revocation() -> None:
    as_ann = add_team("ann")
    synod("user", "grant-role", "ann", "root")
    synod("put", "notes/one", "newer")

    with older_operation("backup_recover", {"prefix": "notes/"}):
        command = start("revoked", SYNOD, *RECOVER, as_ann)
        [queued] = wait_for("the queue", lambda: waiting_for("operation"))
        command.kill()
        synod("user", "delete", "ann")
        said = synod("backup", "operations", queued["request"]["id"], check=False)

    assert "lost the right" in said and value() == "newer", said


def test() -> None:
    synod("backup", "key", "backup.key")
    Path("backups").mkdir()
    target = [f"--backup-to={Path('backups').resolve()}", f"--backup-key-file={Path('backup.key').resolve()}"]

    # The node passes this login on to its operations.
    os.environ["SYNOD_USER"] = "root:root"
    start_cluster(1, "--jobs", *target, "--backup-schedule=@yearly", "--backup-trial-schedule=@every 5s")
    enable_passwords()

    # All trials wait, as if another command ran some.
    synod("put", "synod/backup/trial-lock", "held")
    synod("put", "notes/one", "saved")
    synod("backup", "create")
    run_cases(schedule, upgrade, diagnosis, revocation)


main(test)
