"""The dumps of common set-ups load: PostgreSQL with pg_cron and a sidecar, and MariaDB with a hashed root password."""

## needs: peers/deb/busybox-static
## test: dumps_of_common_setups_load

from typing import Any

from reference.push import Registry

from scenarios.data.databases import back_up, sql
from scenarios.data.volumes import BACKUP, cluster, deploy, shell
from scenarios.harness.base import key_pair, main, synod, wait_for
from scenarios.harness.judge import build_images

ARCHIVES = build_images("postgres-cron", "mariadb")
POSTGRES = "reference/postgres-cron:1"
LOGIN = {"MARIADB_USER": "shop", "MARIADB_PASSWORD": "secret", "MARIADB_DATABASE": "shop"}
SERVICES: dict[str, Any] = {
    "db": {
        "image": POSTGRES,
        "command": ["postgres", "-c", "shared_preload_libraries=pg_cron"],
        "environment": {"POSTGRES_PASSWORD": "x"},
        "volumes": ["db:/var/lib/postgresql/data"],
    },
    "sidecar": {
        "image": POSTGRES,
        "entrypoint": ["sh", "-c", "while sleep 3600; do pg_dump -h db -U postgres postgres >/tmp/dump; done"],
        "healthcheck": {"test": "true", "interval": "1s"},
        "stop_signal": "SIGKILL",
    },
    "maria": {
        "image": "reference/mariadb:1",
        "environment": LOGIN | {"MARIADB_ROOT_PASSWORD_HASH": "*" + "A" * 40},
        "volumes": ["maria:/var/lib/mysql"],
    },
}


def maria(text: str) -> str:
    return shell("maria", f'MYSQL_PWD=secret mariadb -ushop -N -e "{text}" shop')


def test() -> None:
    [machine] = cluster(1)
    for archive in ARCHIVES:
        Registry(f"{machine.address}:9000", *key_pair()).push(archive)
    deploy(SERVICES, db={}, maria={})

    wait_for("the databases", lambda: sql("SELECT 1") and maria("SELECT 1"), 60)
    sql("CREATE EXTENSION pg_cron; SELECT cron.schedule('0 3 1 1 *', 'VACUUM'); CREATE TABLE notes AS SELECT 7 AS id")
    maria("CREATE TABLE notes AS SELECT 7 AS id")

    copies = back_up()
    assert "only its user's database" in copies["maria"][1]["remark"], copies

    [sidecar] = copies["shop-sidecar_var_lib_postgresql_data"]
    assert sidecar["kind"] == "files" and not sidecar.get("remark"), sidecar

    sql("DROP TABLE notes; DELETE FROM cron.job")
    maria("DROP TABLE notes")
    for name in ("db", "maria"):
        synod("volume", "restore", f"shop_{name}", "--from", *BACKUP, "--kind=dump", "--replace")

    assert sql("SELECT id, command FROM notes, cron.job") == "7|VACUUM"
    assert maria("SELECT id FROM notes") == "7"
    launchers = "SELECT count(*) FROM pg_stat_activity WHERE backend_type LIKE 'pg_cron%'"
    wait_for("the launcher of pg_cron", lambda: sql(launchers) == "1")


main(test)
