"""scenarios.data.dumps SYNOD PEERS [CASE...]: databases that are set up in other ways than the plainest get dumps that load."""

## needs: peers/deb/busybox-static
## test: databases_in_other_setups_get_dumps_that_load

import json
import signal
import sys
import traceback
from pathlib import Path

from scenarios.data.databases import back_up, push_as
from scenarios.data.volumes import BACKUP, cluster, deploy, shell, volumes
from scenarios.harness.base import SCALE, SYNOD, main, start, synod, wait_for
from scenarios.harness.boxes import IDLE, Service, box

IMAGES = {"redis": ["redis", "valkey/valkey", "cache"], "postgres": ["postgres", "pgvector/pgvector"], "mariadb": ["mariadb"]}


def restore(name: str, *options: str) -> str:
    [volume] = (label for label in volumes() if label.startswith(f"shop_{name}"))
    said = synod("volume", "restore", volume, "--from", *BACKUP, "--replace", *options, check=False, timeout=45 * SCALE)
    assert f"restored {volume}" in said, said
    return said


def planned() -> str:
    return synod("deploy", "compose.yaml", "--dry-run")


def check_key_returns(name: str, service: Service, cli: str = "redis-cli") -> None:
    deploy({name: {"volumes": [f"{name}:/data"]} | service}, **{name: {}})
    wait_for("the server", lambda: shell(name, f"{cli} SET key saved") == "OK")
    back_up()
    shell(name, f"{cli} SET key late")
    restore(name)
    assert shell(name, f"{cli} GET key") == "saved"


def valkey() -> None:
    check_key_returns("valkey", {"image": "valkey/valkey:1", "volumes": ["valkey:/data", "./logs:/logs"]})
    assert "take a redis dump\n  warning: shop-valkey keeps its data in memory" in planned()
    shell("valkey", "redis-cli SET key late")
    restore("logs")
    assert shell("valkey", "redis-cli GET key") == "late"
    assert "older than the backup" in restore("valkey", "--kind=files")


def unknown_image() -> None:
    check_key_returns("cache", {"image": "cache:1"})
    # A dump would not bring this file back.
    shell("cache", "echo saved >/data/upload; redis-cli SET key unsaved")
    back_up()
    restore("cache")
    assert shell("cache", "cat /data/upload; redis-cli GET key").split() == ["saved", "unsaved"]


def redis_files() -> None:
    """These servers need their files to start, so a restore takes no dump."""
    settings = {
        "master": ("save 3600 1", ""),
        "replica": ("save 3600 1", "--replicaof master 6379"),
        "volatile": ('save ""', ""),
        "sentinel": ("port 26379", "--sentinel"),
    }
    services: dict[str, Service] = {}
    for name, (line, flags) in settings.items():
        command = f"test -e r.conf || echo '{line}' >r.conf; exec redis-server r.conf {flags} --protected-mode no"
        services[name] = {"image": "redis:1", "command": ["sh", "-c", command], "volumes": [f"{name}:/data"]}
    deploy(services, **{name: {} for name in services})
    assert "shop-sentinel keeps" not in planned()
    wait_for("the replica", lambda: "master_link_status:up" in shell("replica", "redis-cli INFO replication"), 60)
    for name in ("master", "volatile"):
        assert shell(name, "redis-cli SET key unsaved") == "OK"
    wait_for("the replica's key", lambda: shell("replica", "redis-cli GET key") == "unsaved")
    copies = back_up()
    assert not any(copy["remark"] for name in services for copy in copies[name]), copies
    assert shell("replica", "grep -l unsaved /data/dump.rdb")
    assert shell("volatile", "ls /data") == "r.conf"
    assert "only its last snapshot, if any" in restore("volatile")
    shell("master", "redis-cli SET key late")
    said = restore("master")
    assert "in memory" not in said, said
    wait_for("the restored key", lambda: shell("master", "redis-cli GET key") == "unsaved")

    # No snapshot can replace a directory.
    shell("master", "redis-cli SET key late; rm /data/dump.rdb; mkdir /data/dump.rdb")
    files = back_up()["master"][0]
    shell("master", "rmdir /data/dump.rdb")
    assert "may lack writes" in (files["remark"] or ""), files


def masterauth() -> None:
    command = ["redis-server", "--requirepass", "x", "--masterauth", 'a "b\\']
    check_key_returns("auth", {"image": "redis:1", "command": command}, "REDISCLI_AUTH=x redis-cli")
    check_key_returns("user", {"image": "redis:1", "command": [*command, "--masteruser", "ann"]}, "REDISCLI_AUTH=x redis-cli")


def script() -> None:
    command = ["sh", "-euc", 'p=$$(echo x); exec redis-server --requirepass "$$p"']
    check_key_returns("script", {"image": "redis:1", "command": command}, "REDISCLI_AUTH=x redis-cli")


def postgres(name: str, image: str, *mounts: str) -> None:
    deploy({name: {"image": image, "volumes": mounts, "environment": {"POSTGRES_PASSWORD": "x"}}}, **{name: {}})
    wait_for("PostgreSQL", lambda: sql(name, "SELECT 1"), 60)


def sql(name: str, text: str) -> str:
    return shell(name, f'echo "{text}" | psql -U postgres -XAtq -v ON_ERROR_STOP=1')


def pgvector() -> None:
    postgres("vector", "pgvector/pgvector:1", "vector:/var/lib/postgresql/data", "./init:/docker-entrypoint-initdb.d")
    sql("vector", "CREATE TABLE rows AS SELECT 7")
    shell("vector", "echo kept >/docker-entrypoint-initdb.d/file")
    back_up()
    sql("vector", "DROP TABLE rows")
    restore("vector", "--kind=dump")
    assert (sql("vector", "TABLE rows"), shell("vector", "cat /docker-entrypoint-initdb.d/file")) == ("7", "kept")
    assert "volume shop_vector: backups copy its files, and take a postgresql dump" in planned()
    assert json.loads(synod("backup", "verify", "--from", *BACKUP, "--load", "--output=json"))["dumps_loaded"] == ["shop_vector/0"]


def random_password() -> None:
    """The reference image reads none of these variables, so a file does what the official one does."""
    Path("user.sql").write_text(
        "ALTER USER root@localhost IDENTIFIED BY 'random';\nCREATE DATABASE IF NOT EXISTS app;\n"
        "GRANT ALL ON app.* TO ann@localhost IDENTIFIED BY 'x';\nCREATE TABLE IF NOT EXISTS app.seeded (id int);\n"
    )
    settings = {"ROOT_PASSWORD": "unused", "RANDOM_ROOT_PASSWORD": "1", "USER": "ann", "PASSWORD": "x", "DATABASE": "app"}
    environment = {f"MARIADB_{name}": value for name, value in settings.items()}
    service = box("exec mariadbd --init-file=/user.sql", "maria:/var/lib/mysql", "./user.sql:/user.sql:ro", environment=environment)
    deploy({"maria": service | {"image": "mariadb:1"}}, maria={})
    client = "MYSQL_PWD=x mariadb -uann -N app -e"
    wait_for("MariaDB", lambda: shell("maria", f"{client} 'SELECT 1'"), 60)
    shell("maria", f"{client} 'DROP TABLE seeded; CREATE TABLE notes AS SELECT 7'")
    back_up()
    restore("maria", "--kind=dump")
    assert shell("maria", f"{client} 'SHOW TABLES; SELECT * FROM notes'").split() == ["notes", "7"]


def old_upload() -> None:
    postgres("first", "postgres:1", "first:/var/lib/postgresql/data")
    sql("first", "CREATE ROLE gone; CREATE DATABASE gone OWNER gone; GRANT ALL ON SCHEMA public TO gone; CREATE ROLE kept; CREATE DATABASE kept")
    synod("stop", "shop")
    synod("volume", "export", "shop_first", "pg")
    postgres("second", "postgres:1", "./pg:/var/lib/postgresql/data")
    sql("second", "DROP DATABASE gone; DROP OWNED BY gone; DROP ROLE gone")
    back_up()
    restore("pg", "--kind=dump")
    names = sql("second", "SELECT datname FROM pg_database; SELECT rolname FROM pg_roles").split()
    assert (names.count("gone"), names.count("kept")) == (0, 2), names


def added_directory() -> None:
    deploy({"bare": {"image": "redis:1"}})
    shell("bare", "touch /data/old")
    Path("data").mkdir()
    Path("data/file").write_text("mine")
    for _ in range(2):
        deploy({"bare": {"image": "redis:1", "volumes": ["./data:/data"]}})
        assert shell("bare", "ls /data") == "file"


def dump_command() -> None:
    commands = {"SYNOD_BACKUP_DUMP": "cat /rows/all", "SYNOD_BACKUP_RESTORE": "cat >/rows/all"}
    deploy({"own": box(IDLE, "own:/rows", environment=commands)}, own={})
    shell("own", "echo saved >/rows/all")
    back_up()
    shell("own", "echo late >/rows/all")
    synod("backup", "recover", "--service=shop-own", "--replace", "--from", *BACKUP)
    assert shell("own", "cat /rows/all") == "saved"
    assert sorted(file.read_text() for file in Path().glob("*/jobs/volumes/shop_own.*/data/all")) == ["late\n", "saved\n"]


def interrupt() -> None:
    deploy({"slow": box(IDLE, "slow:/rows", environment={"SYNOD_BACKUP_DUMP": "sleep 600"})}, slow={})
    for number in (signal.SIGINT, signal.SIGTERM):
        backup = start("backup", SYNOD, "backup", "create", "--to", *BACKUP)
        wait_for("the lock", lambda: any(Path("backups/locks").iterdir()))
        backup.send_signal(number)
        assert backup.wait() == -number and not any(Path("backups/locks").iterdir())


CASES = (valkey, unknown_image, redis_files, masterauth, script, added_directory, dump_command, interrupt, pgvector, random_password, old_upload)


def test() -> None:
    [machine], cases, failed = cluster(1), {case.__name__: case for case in CASES}, []
    for image, names in IMAGES.items():
        for name in names:
            push_as(f"{machine.address}:9000", image, name)
    for name in sys.argv[3:] or cases:
        try:
            cases[name]()
        except Exception:
            traceback.print_exc()
            failed.append(name)
        synod("stop", "shop")
        for label in volumes():
            synod("volume", "remove", label)
    assert not failed, failed


if __name__ == "__main__":
    main(test)
