"""The automatic dumps of PostgreSQL, MariaDB and Redis, with the reference images under the official names."""

## needs: peers/deb/busybox-static
## test: official_databases_are_dumped_without_being_asked

import io
import json
import tarfile
from pathlib import Path
from typing import Any

from reference.push import Registry

from scenarios.data.volumes import BACKUP, cluster, deploy, explained, refused, shell, volumes
from scenarios.harness.base import key_pair, main, synod, wait_for
from scenarios.harness.judge import build_images

IMAGES = ("postgres", "mariadb", "redis")
ARCHIVES = dict(zip(IMAGES, build_images(*IMAGES), strict=True))
PASSWORD = "it's $xyzzy"
REDIS = {
    "plain": ["redis-server", "--port", "6380", "--requirepass", PASSWORD.replace("$", "$$")],
    "appends": ["sh", "-c", 'exec redis-server --appendonly yes --requirepass "$$PASSWORD"'],
}
SCHEMA = """
CREATE ROLE "o'hara" LOGIN PASSWORD 'x';
CREATE TABLE notes AS SELECT 'CREATE ROLE é' AS note;
CREATE DATABASE other OWNER "o'hara";
\\c other
SET ROLE "o'hara";
CREATE TABLE rows AS SELECT generate_series(1, 1000) AS id;
"""


def push_as(address: str, name: str, new_name: str) -> None:
    with tarfile.open(ARCHIVES[name]) as source, tarfile.open("renamed.tar", "w") as renamed:
        for member in source:
            data = (source.extractfile(member) or io.BytesIO()).read()
            if member.name == "manifest.json":
                data = data.replace(f"reference/{name}".encode(), new_name.encode())
                member.size = len(data)
            renamed.addfile(member, io.BytesIO(data))
    Registry(address, *key_pair()).push("renamed.tar")


def sql(text: str, database: str = "postgres") -> str:
    psql = ["psql", "-U", "postgres", "-XAtq", "-v", "ON_ERROR_STOP=1", database]
    return synod("job", "exec", "shop-db", "--", *psql, input=text).strip()


def maria(text: str) -> str:
    return shell("maria", f'MYSQL_PWD="$MARIADB_ROOT_PASSWORD" mariadb -uroot -N -e "{text}"')


def redis(name: str, command: str) -> str:
    return shell(name, f'REDISCLI_AUTH="$PASSWORD" redis-cli -p {6380 if name == "plain" else 6379} {command}')


def back_up() -> dict[str, list[Any]]:
    copies: dict[str, list[Any]] = {}
    for one in json.loads(synod("backup", "create", "--to", *BACKUP, "--output=json"))["volumes"]:
        if one["service"]:
            copies.setdefault(one["names"][0].removeprefix("shop_"), []).append(one)
    return copies


def assert_intact() -> bool:
    assert sql("SELECT note FROM notes") == "CREATE ROLE é"
    assert sql("SELECT count(*), min(tableowner) FROM rows, pg_tables WHERE tablename = 'rows'", "other") == "1000|o'hara"
    assert sql("SELECT count(*) FROM pg_authid WHERE rolname = 'o''hara' AND rolpassword IS NOT NULL") == "1"
    assert maria("SELECT hex(b) FROM other.blobs; SELECT user FROM mysql.user WHERE user = 'ann'").split() == ["00FF", "ann"]
    for name in REDIS:
        assert (redis(name, "-n 3 GET key"), redis(name, "GET late"), redis(name, "SET probe 1")) == ("saved", "", "OK")
    return True


def test() -> None:
    machines = cluster()
    for name in ARCHIVES:
        push_as(f"{machines[0].address}:9000", name, name)
    secret = {"PASSWORD": PASSWORD.replace("$", "$$")}
    services: dict[str, Any] = {
        "db": {"image": "postgres:1", "volumes": ["db:/var/lib/postgresql/data"], "environment": {"POSTGRES_PASSWORD": "x"}},
        "maria": {"image": "mariadb:1", "volumes": ["maria:/var/lib/mysql"], "environment": {"MARIADB_ROOT_PASSWORD": "xyzzy $$a"}},
        "off": {"image": "redis:1", "volumes": ["off:/data"], "environment": {"SYNOD_BACKUP_AUTO_DUMP": "off"}},
    }
    for name, command in REDIS.items():
        services[name] = {"image": "redis:1", "command": command, "volumes": [f"{name}:/data"], "environment": secret}
    deploy(services, **{name: {} for name in services})
    wait_for("PostgreSQL", lambda: sql("SELECT 1"), 60)
    sql(SCHEMA)
    wait_for("MariaDB", lambda: maria("SELECT 1"), 60)
    maria("CREATE USER ann; CREATE DATABASE other; CREATE TABLE other.blobs AS SELECT x'00ff' AS b")
    for name in REDIS:
        assert redis(name, "-n 3 SET key saved") == "OK"
    copies = back_up()
    kinds = {name: [one["kind"] for one in found] for name, found in copies.items()}
    both = ["files", "dump"]
    assert kinds == {"db": both, "maria": both, "appends": both, "plain": ["dump", "files"], "off": ["files"]}, copies
    assert "CREATE DATABASE other" in synod("backup", "dump", "--from", *BACKUP, "shop_db", "-")

    sql("DROP TABLE notes")
    maria("DROP USER ann; DROP DATABASE other")
    for name in ("db", "maria", *REDIS):
        assert name not in REDIS or redis(name, "SET late 1") == "OK"
        refused("--replace", "volume", "restore", f"shop_{name}", "--from", *BACKUP)
        synod("volume", "restore", f"shop_{name}", "--from", *BACKUP, "--kind=dump", "--replace")
    assert_intact()
    wait_for("the orphans", lambda: len(volumes(orphans=True)) == 4)
    # What was loaded must be on the disk.
    for name in REDIS:
        assert shell(name, "grep -rl saved /data")

    assert redis("appends", "CONFIG SET requirepass changed") == "OK"
    [copy] = back_up()["appends"]
    assert copy["kind"] == "files" and "automatic dump" in copy["remark"] and "xyzzy" not in copy["remark"], copy

    [lost] = [machine for machine in machines if machine.name == volumes()["shop_plain/0"]["node"]]
    for name in ("db", "maria", "appends"):
        synod("volume", "move", f"shop_{name}", lost.name)
    lost.lose()
    explained("volume recover")
    synod("volume", "recover", lost.name, "--from", *BACKUP, "--accept-loss-since=2020-01-01T00:00:00Z")
    wait_for("the databases", assert_intact, 90)
    assert all("xyzzy" not in log.read_text() for log in Path().glob("n?.log"))


if __name__ == "__main__":
    main(test)
