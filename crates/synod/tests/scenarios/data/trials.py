"""scenarios.data.trials SYNOD PEERS CASE: trials find the copies that do not work, raise no false alarm, and leave nothing."""

## needs: peers/deb/busybox-static
## test: trials_raise_no_false_alarm_give_way_and_leave_nothing neighbours
## test: trials_find_corrupt_sqlite_and_an_empty_dump_behind_init_scripts hidden
## test: trials_see_through_logs_and_destroyed_headers disguised
## test: trials_find_damage_in_mariadb_and_redis databases
## test: empty_dump_and_corrupt_database_raise_alerts alerts
## test: trial_starts_the_copy_of_a_replicated_database_alone replicated

import json
import sqlite3
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

from scenarios.data import replicas
from scenarios.data.databases import back_up, maria, push_as, sql
from scenarios.data.volumes import BACKUP, cluster, deploy, refused, shell
from scenarios.data.volumes import volumes as listed_volumes
from scenarios.harness.base import SYNOD, main, start, synod, wait_for
from scenarios.harness.boxes import IDLE, box, check
from scenarios.harness.laptop import WEBHOOK, start_webhook

TRIAL = ["backup", "trial", "--from", *BACKUP]


def recorded() -> Any:
    return json.loads(synod("get", "synod/backup/trials", "--print-value-only"))


def outcomes() -> dict[str, str]:
    return {f"{one['volume'].removeprefix('shop_').removesuffix('/0')} {one['kind']}": one["last"]["outcome"] for one in recorded()["volumes"]}


def is_clean() -> bool:
    keys = synod("get", "--prefix", "synod/job/", "--keys-only").split()
    left = [key for key in keys if "-verify" in key] + [str(path) for path in Path().glob("*/jobs/volumes/*-verify*")]
    assert not left, left
    return True


def attempt(*volumes: str) -> str:
    said = synod(*TRIAL, *volumes, check=False)
    print(said)
    wait_for("the removal", is_clean)
    return said


def listen() -> list[bytes]:
    messages = start_webhook()
    synod("notify", "add", "ops", WEBHOOK)
    messages.clear()
    return messages


def neighbours() -> None:
    cluster(1)
    call, has_file = "wget -qO- api", {"SYNOD_BACKUP_CHECK": "grep saved /data/file"}
    dumped = {"SYNOD_BACKUP_DUMP": "echo", "SYNOD_BACKUP_RESTORE": "cat >/dev/null"}
    after_api = {"depends_on": {"api": {"condition": "service_healthy"}}}
    services = {
        "api": box(f"mkdir /www; echo up >/www/index.html; httpd -h /www; {IDLE}", healthcheck=check("wget -qO- 127.0.0.1")),
        "web": box(IDLE, "data:/data", healthcheck=check(call, retries=10), environment=has_file) | after_api,
        "worker": box(f"{call} || exit 3; {IDLE}", "data:/data", "spool:/spool", environment=has_file) | after_api,
        "slow": box(IDLE, "slow:/slow", environment={"SYNOD_BACKUP_CHECK": "touch /slow/checking; sleep 300"}, mem_reservation="3g", mem_limit="3g"),
        "hollow": box(f"[ $SYNOD_BACKUP_TRIAL ] || head -c 2000000 /dev/urandom >/rows/all; {IDLE}", "rows:/rows", environment=dumped),
    }
    deploy(services, data={}, spool={}, slow={}, rows={})
    messages = listen()
    shell("web", "echo saved >/data/file")
    back_up()
    said = attempt("shop_data")
    assert "shop-web: its health check does not pass" in said and "shop-worker: it does not run" in said
    assert outcomes() == {"data files": "partial", "spool files": "partial"}

    def begin_slowly() -> Any:
        command = start("trial", SYNOD, *TRIAL, "shop_slow")
        wait_for("the temporary service", lambda: shell("slow-verify", "ls /slow/checking"), 90)
        return command

    command = begin_slowly()
    shell("web", "echo lost >/data/file")
    assert "verify" not in synod("backup", "create", "--to", *BACKUP, "--output=json")
    command.kill()
    wait_for("the removal by the leader", is_clean, 60)
    said = attempt("shop_data", "shop_rows")
    assert "SYNOD_BACKUP_CHECK failed" in said and "the dump is empty" in said

    command = begin_slowly()
    synod("deploy", "big", "--memory=3GiB", "--no-port", "--min-healthy-time=1s", "--command", "sleep", "900")
    assert command.wait() == 1 and "gave way" in Path("trial.log").read_text()
    refused("there is no room", *TRIAL, "shop_slow")
    assert outcomes()["slow files"] == "blocked" and is_clean()
    incidents = synod("incidents", check=False)
    assert not messages and "verify" not in incidents, (messages, incidents)


def hidden() -> None:
    """Healthy services hide a corrupt SQLite database, and a dump without rows."""
    [machine] = cluster(1)
    push_as(f"{machine.address}:9000", "postgres", "postgres")
    dumped = {"SYNOD_BACKUP_DUMP": "pg_dump -U postgres --clean $$(cat /tmp/options)", "SYNOD_BACKUP_RESTORE": "psql -U postgres"}
    db = {
        "image": "postgres:1",
        "volumes": ["db:/var/lib/postgresql/data"],
        "environment": {"POSTGRES_PASSWORD": "x"} | dumped,
        # This stands in for an init script, which the reference image does not run.
        "healthcheck": check("test -e /tmp/seeded || { psql -U postgres -c 'CREATE TABLE IF NOT EXISTS orders (id int)' && touch /tmp/seeded; }"),
    }
    # Like Home Assistant with a damaged database, the program discards it at its start.
    deploy({"app": box(f"rm -f /data/store; {IDLE}", "data:/data"), "db": db}, data={}, db={})
    with closing(sqlite3.connect("store")) as store:
        store.executescript("PRAGMA journal_mode = WAL; CREATE TABLE notes AS SELECT 1 AS id")

    def put_store(then: str) -> None:
        with Path("store").open("rb") as file:
            synod("job", "exec", "shop-app", "--", "sh", "-c", f"cd /data; cat >store; chmod 600 store; {then}", stdin=file)

    def result(*arguments: str) -> tuple[str, list[str]]:
        back_up()
        return attempt(*arguments), list(outcomes().values())

    sql("INSERT INTO orders VALUES (1)")
    shell("db", "echo --schema-only >/tmp/options")
    put_store("echo garbage | dd of=store bs=4096 seek=1 conv=notrunc")
    damaged, first = result()
    shell("db", ": >/tmp/options")
    shell("app", "rm /data/store; echo garbage >/data/store.sqlite")
    unchecked, second = result("--problems")
    put_store("rm store.sqlite")
    repaired, third = result("--problems")
    assert [first, second, third] == [["failed", "failed"], ["failed", "passed"], ["passed", "passed"]], (first, second, third)
    assert "SQLite database is damaged: /data/store" in damaged and "adds nothing" in damaged
    assert "its repetition was partial" in unchecked
    assert "intact SQLite databases: 1" in repaired and "trying the dump" not in repaired


def disguised() -> None:
    """Busy files hide no empty dump, and a database is known without its header."""
    cluster(1)
    busy = f"[ $SYNOD_BACKUP_TRIAL ] || head -c 2000000 /dev/urandom >/data/all; mkdir -p /data/none; while sleep 0.1; do echo . >>/data/$OWN; done & {IDLE}"
    dumps = {
        "full": ("app.log", "tar c -C /data all", "tar x -C /data; cat >/dev/null"),
        "hollow": ("beat", "tar c -C /data none", "cat >/data/received"),
        "logged": ("app.log", "seq 100", "wc -c >>/data/app.log"),
    }
    services = {
        name: box(busy, f"{name}:/data", environment={"OWN": own, "SYNOD_BACKUP_DUMP": dump, "SYNOD_BACKUP_RESTORE": restore})
        for name, (own, dump, restore) in dumps.items()
    }
    services |= {name: box(IDLE, f"{name}:/data") for name in ("known", "torn")}
    deploy(services, **{name: {} for name in services})
    with closing(sqlite3.connect("store")) as store:
        store.executescript("CREATE TABLE notes AS SELECT 1 AS id")
    for name, then in (("known", "head -c 8192 /dev/urandom >other.db"), ("torn", "dd if=/dev/zero of=gitea.db bs=4096 count=1 conv=notrunc")):
        with Path("store").open("rb") as file:
            synod("job", "exec", f"shop-{name}", "--", "sh", "-c", f"cd /data; cat >gitea.db; {then}", stdin=file)
    back_up()
    attempt("shop_known", "shop_torn")
    first = outcomes()
    shell("known", "cp /data/other.db /data/gitea.db")
    # An empty dump fails only if the backup knows that its volume had data.
    wait_for("the sizes", lambda: all((listed_volumes()[f"shop_{name}/0"]["bytes"] or 0) >= 1 << 20 for name in dumps), 90)
    back_up()
    said = "".join(attempt(f"shop_{name}") for name in ("known", *dumps))
    assert first == {"known files": "passed", "torn files": "failed"}, first
    assert outcomes() == {"full dump": "passed"} | dict.fromkeys(("hollow dump", "logged dump", "known files", "torn files"), "failed"), outcomes()
    assert "damaged: /data/gitea.db" in said and all(f"shop-{name}: the dump is empty" in said for name in ("hollow", "logged"))


def databases() -> None:
    [machine] = cluster(1)
    for name in ("mariadb", "redis"):
        push_as(f"{machine.address}:9000", name, name)
    services: dict[str, Any] = {
        "maria": {"image": "mariadb:1", "volumes": ["maria:/var/lib/mysql"], "environment": {"MARIADB_ROOT_PASSWORD": "x"}},
        "redis": {"image": "redis:1", "volumes": ["redis:/data"]},
    }
    deploy(services, maria={}, redis={})
    wait_for("MariaDB", lambda: maria("SELECT 1"), 60)
    maria("CREATE DATABASE app; USE app; CREATE TABLE notes AS SELECT seq FROM seq_1_to_9000; FLUSH TABLES notes FOR EXPORT")
    back_up()
    attempt()
    assert list(outcomes().values()) == ["passed"] * 4, outcomes()
    shell("redis", "echo garbage >/data/dump.rdb")
    maria("CREATE TABLE app.old ENGINE=MyISAM AS SELECT * FROM app.notes; FLUSH TABLES")
    shell("maria", "echo garbage >/var/lib/mysql/app/old.MYI")
    back_up()
    attempt()
    assert [outcomes()[name] for name in ("redis files", "redis dump", "maria files")] == ["failed", "passed", "failed"]


def alerts() -> None:
    [machine] = cluster(1)
    push_as(f"{machine.address}:9000", "postgres", "postgres")
    wrong = {"SYNOD_BACKUP_DUMP": "pg_dump -U postgres template1", "SYNOD_BACKUP_RESTORE": "psql -U postgres"}
    services: dict[str, Any] = {
        name: {
            "image": "postgres:1",
            "volumes": [f"{name}:/var/lib/postgresql/data"],
            "environment": {"POSTGRES_PASSWORD": "x"} | more,
            "healthcheck": check(f"pg_isready -h {name}"),
        }
        for name, more in {"db": {"SYNOD_BACKUP_AUTO_DUMP": "off"}, "good": {}, "empty": wrong}.items()
    }
    deploy(services, **{name: {} for name in services})
    for name in services:
        shell(name, "psql -U postgres -c 'CREATE TABLE rows (id int PRIMARY KEY); INSERT INTO rows SELECT generate_series(1, 9000); CHECKPOINT'")
    sql("VACUUM FREEZE rows; CHECKPOINT")
    back_up()
    attempt("shop_db")
    assert outcomes() == {"db files": "passed"}
    # No dump would notice a damaged index.
    index = sql("SELECT pg_relation_filepath('rows_pkey')")
    shell("db", f"yes | dd of=$PGDATA/{index} bs=4096 seek=4 count=1 conv=notrunc")
    back_up()
    machine.server += ["--backup-to=backups", "--backup-key-file=backup.key", "--backup-schedule=@every 30s", "--backup-trial-schedule=@every 20s"]
    machine.restart(machine.node.terminate)
    messages = listen()
    wait_for("the scheduled trials", lambda: recorded()["finished_ms"], 200)
    print(synod("backup", "list", "--from", *BACKUP))
    assert outcomes() == {"db files": "failed", "empty dump": "failed", "good files": "passed", "good dump": "passed"}
    listed = [json.loads(line) for line in synod("backup", "list", "--from", *BACKUP, "--output=json").splitlines()]
    [trial] = (one["trial"] for one in listed[-1]["volumes"] if one["names"] == ["shop_db"])
    assert len(listed) > 3 and trial["last_worked"]["backup"] == listed[0]["id"] and trial["application"] == "shop", listed
    wait_for("both alerts", lambda: all(f"shop_{name}/0 does not work" in str(messages) for name in ("db", "empty")), 120)
    assert all(b"SynodBackupTrialFails" in one and b"good" not in one for one in messages), messages
    assert "volume shop_db/0 failed" in synod("doctor", check=False)


def replicated() -> None:
    replicas.install(cluster())
    replicas.sql("CREATE TABLE rows AS SELECT 1 AS id")
    primary = replicas.primary()
    back_up()
    attempt()
    [one, archive] = recorded()["volumes"]
    [note] = one["last"]["notes"]
    assert (one["volume"], one["last"]["outcome"]) == (replicas.VOLUME, "partial") and "failover manager" in note
    assert (archive["kind"], archive["last"]["outcome"]) == ("wal", "untested"), "nothing is archived without a schedule"
    assert (replicas.primary(), replicas.insert(1)) == (primary, 2)


main({case.__name__: case for case in (neighbours, hidden, disguised, databases, alerts, replicated)}[sys.argv[3]])
