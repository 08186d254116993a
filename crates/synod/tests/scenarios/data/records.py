"""records.py SYNOD PEERS [CASE...]: an operation stores its steps, says why it waits, and ends with its claim or its user.

The case `new_binary OLDER` runs alone, on a node that begins with the binary OLDER.
"""

## test: operations_say_why_they_wait_and_end_with_their_claim_or_user
## test: stored_operations_survive_an_upgrade_from_the_previous_version new_binary $SYNOD_PREVIOUS
##   needs: $SYNOD_PREVIOUS

import contextlib
import functools
import json
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from scenarios.harness.base import SCALE, SYNOD, Machine, main, run, start, start_cluster, synod, wait_for
from scenarios.harness.booted import GATEWAY
from scenarios.harness.cases import paste, run_cases
from scenarios.harness.users import add_team, enable_passwords
from scenarios.incidents.site import SMALL, Chat

RECORDS = "synod/backup/operation"
RECOVER = ["backup", "recover", "--prefix=notes/", "--replace"]


def operations(*options: str) -> list[Any]:
    return [json.loads(line) for line in synod("backup", "operations", *options, "--output=json").splitlines()]


def waiting_for(reason: str, *options: str) -> list[Any]:
    return [record for record in operations(*options) if record["status"].get("waiting", {}).get("reason") == reason]


@contextlib.contextmanager
def operation_without_steps(kind: str, options: object) -> Iterator[str]:
    """Plays a member that runs an operation, stores no steps, and dies at the end of the block."""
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
    with operation_without_steps("backup_create", None) as backup:
        pass
    assert "created backup" in synod("backup", "operations", backup)

    synod("put", "notes/one", "wrong")
    with operation_without_steps("backup_recover", {"prefix": "notes/", "replace": True}) as recovery:
        command = start("behind", SYNOD, *RECOVER)
        wait_for("the way out", lambda: f"{recovery} --cancel" in Path("behind.log").read_text())
        assert value() == "wrong"

    assert "may be partly done" in synod("backup", "operations", recovery, check=False)
    assert command.wait(60 * SCALE) == 0 and value() == "saved"
    assert operations()[-1]["status"]["steps"]["backup"]


@functools.cache
def chat() -> Chat:
    run("ip", "address", "add", f"{GATEWAY}/32", "dev", "lo")
    return Chat()


def deploy_fragile(name: str, *options: str) -> Path:
    """Returns the file that makes the service crash."""
    broken = Path(f"{name}.broken").resolve()
    program = ["sh", "-c", f"until [ -e {broken} ]; do sleep 0.2; done; exit 1"]
    synod("deploy", name, *options, "--no-port", *SMALL, "--command", *program)
    return broken


def diagnosis() -> None:
    broken = deploy_fragile("db", "--volume=data")
    chat().add("ops")

    with operation_without_steps("backup_recover", {"service": "db", "replace": True}) as recovery:
        broken.touch()
        named = f"db is down during operation {recovery} (backup recover db, by root)"
        wait_for("the operation's name", lambda: named in synod("explain", "--output=json", check=False), 60)
        chat().wait("job/db", f"wait for operation {recovery} (backup recover db, by root)", 60)

    wait_for("the usual advice", lambda: "during operation" not in synod("explain", "--output=json", check=False))
    assert "backup recover db was requested" in synod("history")
    update = chat().wait("job/db", "Waiting has not helped", 120)
    assert "wait for operation" not in update.text, update

    synod("notify", "remove", "ops")
    synod("job", "stop", "db")


def restored() -> None:
    """A cluster from a backup does not resolve the incident that was open in it."""

    def is_firing(*options: str) -> bool:
        ledgers = synod("get", "--prefix", "--print-value-only", "synod/keyring/notify/ledger/", *options)
        return any("job/mailer" in json.loads(line)["reported"] for line in ledgers.splitlines() if line)

    chat().add("night")
    deploy_fragile("mailer").touch()
    wait_for("the message", is_firing, 90)
    synod("backup", "create")

    # From here on, only the copy can send.
    synod("notify", "remove", "night")
    synod("job", "stop", "mailer")
    member = ["--name=copy", "--data-dir=copy", "--initial-cluster=copy=http://127.0.0.9:2380"]
    synod("backup", "restore", "--from=backups", "--key-file=backup.key", *member)
    chat().inbox.clear()

    urls = ["--listen-client-urls=http://127.0.0.9:2379", "--listen-peer-urls=http://127.0.0.9:2380"]
    copy = start("copy", SYNOD, "server", *member, *urls, "--listen-http-urls=")
    at_copy = "--endpoints=127.0.0.9:2379"
    try:
        wait_for("the copy", lambda: synod("job", "stop", "mailer", at_copy) or True)
        synod("notify", "test", "night", at_copy)
        wait_for("nothing left to resolve", lambda: not is_firing(at_copy), 120)
    finally:
        copy.kill()

    # The copy may have had an incident of its own, which begins with an alarm.
    first = chat().about("job/mailer")[:1]
    assert chat().inbox and not any(message.title.startswith(("Resolved", "Closed")) for message in first), first


def new_binary(machine: Machine, older: Path) -> None:
    """The older version leaves an ended, a running and a queued operation."""

    def states() -> dict[str, str]:
        records = map(json.loads, run(older, "backup", "operations", "--output=json").splitlines())
        return {record["request"]["id"]: record["status"]["state"] for record in records}

    hold = Path("hold").resolve()
    held = Path("held").resolve()
    dump = f"--env=SYNOD_BACKUP_DUMP=while [ -e {hold} ]; do touch {held}; sleep 0.2; done; echo rows"
    run(older, "deploy", "db", "--volume=data", "--no-port", dump, *SMALL, "--command", "sleep", "900")
    run(older, "put", "notes/one", "saved")
    run(older, "backup", "create")
    run(older, "put", "notes/one", "wrong")
    run(older, *RECOVER)
    ended = {name: run(older, "backup", "operations", name) for name in states()}

    hold.touch()
    commands = [start("running", older, "backup", "create")]
    wait_for("the dump", held.exists)
    commands.append(start("queued", older, "backup", "create"))
    wait_for("the queue", lambda: "queued" in states().values())
    unfinished = {state: name for name, state in states().items() if name not in ended}
    for command in commands:
        command.kill()

    machine.server[0] = str(SYNOD)
    machine.crash()
    hold.unlink()

    assert len(ended) == 2 and ended == {name: synod("backup", "operations", name) for name in ended}
    for name in unfinished.values():
        assert "created backup" in synod("backup", "operations", name, timeout=120 * SCALE)

    attempts = {record["request"]["id"]: record["status"]["attempts"] for record in operations()}
    assert attempts == dict.fromkeys(ended, 1) | {unfinished["running"]: 2, unfinished["queued"]: 1}, attempts
    assert states().keys() == attempts.keys() and value() == "saved"


def revocation() -> None:
    as_ann = add_team("ann")
    synod("user", "grant-role", "ann", "root")
    synod("put", "notes/one", "newer")

    with operation_without_steps("backup_recover", {"prefix": "notes/"}):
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

    if sys.argv[3:4] == ["new_binary"]:
        older = Path(sys.argv[4])
        [machine] = start_cluster(1, "--jobs", *target, "--backup-schedule=@yearly", program=older)
        new_binary(machine, older)
        return

    # The node passes this login on to its operations.
    os.environ["SYNOD_USER"] = "root:root"
    start_cluster(1, "--jobs", *target, "--backup-schedule=@yearly", "--backup-trial-schedule=@every 5s")
    enable_passwords()

    # All trials wait, as if another command ran some.
    synod("put", "synod/backup/trial-lock", "held")
    synod("put", "notes/one", "saved")
    synod("backup", "create")
    run_cases(schedule, upgrade, diagnosis, revocation, restored)


main(test)
