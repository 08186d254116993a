"""scenarios.data.replicas SYNOD PEERS CASE,...: the PostgreSQL of `deploy/postgres.yaml` is backed up and restored as a whole."""

## needs: peers/deb/busybox-static peers/deb/runc
## test: database_is_restored_whole_with_any_standby_stalled stalled
## test: database_is_restored_in_a_new_cluster_and_without_a_machine rebuild
## test: backup_without_a_primary_restores_its_newest_replica unmarked
## test: database_backup_outlasts_a_failover_and_its_restore_a_kill interrupted
## test: replicated_database_returns_to_its_restore_point migrated
## test: lagging_standby_is_reported_and_copied_anew behind

import json
import re
import shlex
import shutil
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from reference.push import Registry

from scenarios.data.volumes import BACKUP, cluster, explained, refused, revive, volumes
from scenarios.harness.base import ROOT, SYNOD, Machine, key_pair, main, run, start, synod, wait_for
from scenarios.harness.cases import attempt
from scenarios.harness.judge import build_images

[ARCHIVE] = build_images("patroni")
VOLUME = "shop_db-replicas"
RESTORE = ["volume", "restore", VOLUME, "--from", *BACKUP]
REPLICAS = range(3)


def inside(replica: int, *command: str, text: str = "") -> str:
    return synod("job", "exec", "shop-db", f"--task={replica}", "--", *command, input=text).strip()


def primary() -> int:
    listed = map(json.loads, synod("ps", "shop", "--output=json").splitlines())
    names = [one["name"] for one in listed if one.get("primary")]
    assert len(names) == 1, names
    return int(names[0][-1])


def sql(text: str, replica: int | None = None) -> str:
    return inside(primary() if replica is None else replica, "psql", "-XAtq", "-v", "ON_ERROR_STOP=1", text=text)


def rows(replica: int | None = None) -> int:
    return int(sql("SELECT count(*) FROM rows", replica))


def insert(count: int) -> int:
    sql(f"INSERT INTO rows SELECT generate_series(1, {count})")
    return rows()


def settle() -> None:
    query = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum' AND state = 'streaming'"
    wait_for("both standbys", lambda: sql(query) == "2", 180)


def deploy() -> None:
    synod("deploy", "postgres.yaml", "--project-name=shop", "--no-build", "--min-healthy-time=1s")
    settle()


def install(machines: list[Machine]) -> None:
    Registry(f"{machines[0].address}:9000", *wait_for("the object store", key_pair)).push(ARCHIVE)
    shutil.copy(ROOT / "deploy/postgres.yaml", ".")
    Path(".env").write_text("POSTGRES_PASSWORD=secret\n")
    deploy()


def machine_of(machines: list[Machine], replica: int) -> Machine:
    return next(one for one in machines if one.name == volumes()[f"{VOLUME}/{replica}"]["node"])


def switch_over(replica: int) -> None:
    inside(replica, "python3", "-c", "from patroni.ctl import ctl; ctl()", "switchover", "--force", f"--candidate=shop-db-{replica}")
    wait_for("the switchover", lambda: primary() == replica, 60)


def stall(replica: int) -> None:
    """Makes a replica a standby that receives nothing. Its startup process would start a new receiver."""
    settle()
    if primary() == replica:
        switch_over((replica + 2) % 3)
        settle()
    # Patroni would undo `pg_wal_replay_pause`.
    startup = sql("SELECT pid FROM pg_stat_activity WHERE backend_type = 'startup'", replica)
    receiver = sql("SELECT pid FROM pg_stat_wal_receiver", replica)
    inside(replica, "sh", "-c", f"kill -STOP {startup}; kill {receiver}")
    wait_for("the end of its receiver", lambda: sql("SELECT count(*) FROM pg_stat_replication") == "1")


def marked(backup: dict[str, Any]) -> list[int]:
    return [one["instance"] for one in backup["volumes"] if one.get("primary")]


def back_up() -> list[int]:
    return marked(json.loads(run(SYNOD, "backup", "create", "--to", *BACKUP, "--output=json")))


def assert_rows(count: int) -> None:
    """It does not wait, because a restore ends only when all replicas have the data."""
    seen = [rows(replica) for replica in REPLICAS]
    assert seen == [count] * 3, (seen, count)


def advised(said: str, verb: str) -> list[str]:
    [command] = re.findall(rf"`synod (volume {verb} .*?)`", said)
    return shlex.split(command)


def stalled(_: list[Machine]) -> None:
    """Each replica is stalled in turn, and is the one that the command names."""
    for replica in REPLICAS:
        stall(replica)
        committed = insert(100)
        copied = (back_up(), [primary()])
        assert rows(replica) < committed
        sql("DELETE FROM rows; INSERT INTO rows VALUES (0)")
        said = synod("volume", "restore", f"{VOLUME}/{replica}", "--from", *BACKUP, "--replace", check=False)
        print(said)
        assert_rows(committed)
        assert "restored database shop-db" in said and copied[0] == copied[1], copied
    refused("--replace", *RESTORE)
    refused("--as-primary", *(word for word in advised(said, "adopt") if word != "--as-primary"))
    said = synod(*advised(said, "adopt"), check=False)
    assert_rows(1)
    assert synod(*advised(said, "remove")).count("deleted the orphan") == 3


def rebuild(machines: list[Machine]) -> None:
    """The database is created anew in another cluster, with another system ID. Then a machine is lost."""
    committed, seed = insert(100), primary()
    back_up()
    synod("stop", "shop")
    for machine in machines:
        machine.node.kill()
        machine.node.wait()
    for jobs in list(Path().glob("*/jobs")):
        jobs.parent.rename(Path(tempfile.mkdtemp(dir=".")) / "lost")
    for machine in machines:
        machine.boot()
    wait_for("the new cluster", lambda: synod("job", "nodes").count("ready") == 3, 60)
    assert not volumes()
    install(machines)
    is_done, said = attempt("backup", "recover", "--volumes", "--replace", "--from", *BACKUP)
    assert is_done and "shop-db cannot roll forward, because this target has no WAL archive" in said, said
    assert_rows(committed)

    synod("volume", "export", f"{VOLUME}/{seed}", "exported.tar")
    insert(1)
    synod("volume", "import", VOLUME, "exported.tar", "--replace")
    assert_rows(committed)

    insert(1)
    lost = machine_of(machines, seed)
    lost.lose()
    wait_for("the loss", lambda: volumes()[f"{VOLUME}/{seed}"]["state"] == "node-down", 90)
    synod(*RESTORE, "--replace")
    assert insert(2) == committed + 2
    revive(lost)
    settle()
    wait_for("the last replica", lambda: all(rows(replica) == committed + 2 for replica in REPLICAS))


def unmarked(_: list[Machine]) -> None:
    """The backup marks no primary, because the database is stopped."""
    stall(0)
    committed = insert(1)
    # Stopping a container resumes its processes. Patroni writes this file anew when it starts.
    inside(primary(), "sh", "-c", 'sed -i "1i host replication all all reject" "$PGDATA/pg_hba.conf"')
    sql("SELECT pg_reload_conf()")
    synod("stop", "shop")
    assert back_up() == []
    said = synod(*RESTORE, "--replace", check=False)
    assert "newest WAL" in said and "restored database" in said, said
    assert_rows(committed)
    synod(*RESTORE, "--replace", "--replica=0")
    assert_rows(0)


def interrupted(_: list[Machine]) -> None:
    """The primary changes during the backup, and restores are killed before and after their switch."""
    committed, successor = insert(100), (primary() + 1) % 3
    backup = start("backup", SYNOD, "backup", "create", "--to", *BACKUP)
    wait_for("the first chunk", lambda: any(Path("backups").glob("chunks/*/*")))
    run("kill", "-STOP", str(backup.pid))
    switch_over(successor)
    run("kill", "-CONT", str(backup.pid))
    assert backup.wait() == 0
    assert marked(json.loads(synod("backup", "list", "--from", *BACKUP, "--output=json"))) == [successor]

    def kill_when_changed(field: str) -> None:
        sql("DELETE FROM rows")
        before, restore = volumes()[f"{VOLUME}/0"][field], start("restore", SYNOD, *RESTORE, "--replace")
        wait_for(field, lambda: volumes()[f"{VOLUME}/0"][field] != before, 180)
        restore.kill()
        assert restore.wait() != 0 and "restored" not in Path("restore.log").read_text()

    kill_when_changed("state")
    synod(*RESTORE, "--replace")
    assert_rows(committed)
    kill_when_changed("created_ms")
    synod(*RESTORE)
    assert_rows(committed)
    refused("--replace", *RESTORE)


def behind(machines: list[Machine]) -> None:
    """A standby that lags is reported. One that was away for too much WAL is copied anew."""
    standby = (primary() + 1) % 3
    stall(standby)
    explained("the standby does not replicate")
    away = machine_of(machines, standby)
    away.lose()
    wait_for("the loss", lambda: volumes()[f"{VOLUME}/{standby}"]["state"] == "node-down", 90)
    assert back_up() == [primary()]
    # Patroni's default would drop the standby's slot after 30 minutes.
    assert json.loads(inside(primary(), "curl", "--silent", "127.0.0.1:8008/config"))["member_slots_ttl"] == "365d"
    sql("ALTER SYSTEM SET max_slot_wal_keep_size = '16MB'; ALTER SYSTEM SET wal_keep_size = 0; SELECT pg_reload_conf();")
    needed = sql("SELECT pg_walfile_name(pg_current_wal_lsn())")
    sql("INSERT INTO rows VALUES (1); SELECT pg_switch_wal(); SELECT pg_sleep(1); CHECKPOINT;\n" * 6)
    assert needed not in sql("SELECT name FROM pg_ls_waldir()")
    revive(away)
    settle()
    wait_for("its rows", lambda: rows(standby) == 6)


def migrated(machines: list[Machine]) -> None:
    """A release has a migration step. All replicas return to its restore point, after a switchover."""
    committed = insert(100)
    [image] = re.findall(r"^    image: (\S+)", Path("postgres.yaml").read_text(), re.MULTILINE)
    common = {"image": image, "pull_policy": "never", "healthcheck": {"disable": True}, "stop_grace_period": "1s"}
    services = {
        "migrate": common | {"entrypoint": ["sh", "-c", "true"]},
        "web": common | {"entrypoint": ["sh", "-c", "sleep 900"], "depends_on": {"migrate": {"condition": "service_completed_successfully"}}},
    }
    Path("migration.yaml").write_text(json.dumps({"services": services}))

    # The release arrives during a failover.
    lost = machine_of(machines, primary())
    lost.lose()
    wait_for("the loss", lambda: "node-down" in synod("volume", "list"), 90)
    synod("deploy", "postgres.yaml", "--override=migration.yaml", "--project-name=shop", "--no-build", "--min-healthy-time=1s")
    revive(lost)
    settle()
    sql("ALTER TABLE rows RENAME TO lines")
    switch_over((primary() + 1) % 3)

    synod("rollback", "shop", "--with-data", "--yes")
    assert_rows(committed)
    assert insert(1) == committed + 1
    assert back_up() == [primary()]


def test() -> None:
    cases: dict[str, Callable[[list[Machine]], None]] = {
        "stalled": stalled,
        "rebuild": rebuild,
        "unmarked": unmarked,
        "interrupted": interrupted,
        "behind": behind,
        "migrated": migrated,
    }
    try:
        machines = cluster()
        install(machines)
        for name in sys.argv[3].split(","):
            shutil.rmtree("backups", ignore_errors=True)
            sql("DROP TABLE IF EXISTS rows; CREATE TABLE rows (id int)")
            settle()
            cases[name](machines)
            print(f"{name}: passed")
    except BaseException:
        print(synod("ps", "shop", check=False), synod("logs", "shop/db", "-n", "20", check=False))
        raise


if __name__ == "__main__":
    main(test)
