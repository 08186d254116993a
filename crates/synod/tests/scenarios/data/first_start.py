"""scenarios.data.first_start SYNOD PEERS [CASE...]: a migration waits until PostgreSQL or MySQL has run its init script.

The usual health checks use the server's socket, and so also pass for the temporary server that runs such scripts.

DEPLOYMENTS is the number of applications for each database, of which AT_ONCE are deployed side by side. ENTRYPOINTS
may name a directory with the official images' `docker-entrypoint.sh`, as `postgres.sh` and `mysql.sh`.
"""

## needs: peers/deb/busybox-static peers/deb/runc peers/mysql-env peers/postgres18-env
## test: migration_waits_for_the_init_scripts_of_postgres_and_mysql

import gzip
import hashlib
import io
import json
import os
import shutil
import tarfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from reference.push import MEDIA_TYPE, Registry

from scenarios.data.major_images import add_file, conda_layer
from scenarios.harness.base import PEERS, key_pair, main, packaged, run, start_cluster, synod
from scenarios.harness.boxes import after
from scenarios.harness.cases import run_cases

DEPLOYMENTS = int(os.environ.get("DEPLOYMENTS", "3"))
AT_ONCE = int(os.environ.get("AT_ONCE", "3"))
ENTRYPOINTS = Path(os.environ.get("ENTRYPOINTS", Path(__file__).parent / "entrypoints")).resolve()
#: The programs of which the entrypoints need more than BusyBox has.
TOOLS = ("bash", "date", "find", "getent", "ln", "mktemp", "mountpoint", "setpriv")
GOSU = '#!/bin/sh\nuser=$1; shift; exec /bin/setpriv --reuid "$user" --regid "$user" --clear-groups "$@"\n'
MY_CNF = "[mysqld]\ndatadir=/var/lib/mysql\nsecure-file-priv=NULL\npid-file=/var/run/mysqld/mysqld.pid\n{0}[client]\n{0}"


@dataclass(frozen=True)
class Server:
    name: str
    prefix: str
    program: str
    port: int
    volume: str
    environment: dict[str, str]
    check: str
    #: A statement that waits for `{}` seconds.
    sleep: str
    #: The client's command, up to the statement.
    client: list[str]


POSTGRES = Server(
    name="postgres",
    prefix="postgres18-env",
    program="postgres",
    port=5432,
    volume="/var/lib/postgresql",
    environment={"POSTGRES_PASSWORD": "secret", "POSTGRES_DB": "shop"},
    check="pg_isready -U postgres",
    sleep="SELECT pg_sleep({})",
    client=["psql", "-At", "postgresql://postgres:secret@db/shop", "-c"],
)
MYSQL = Server(
    name="mysql",
    prefix="mysql-env",
    program="mysqld",
    port=3306,
    volume="/var/lib/mysql",
    environment={"MYSQL_ROOT_PASSWORD": "secret", "MYSQL_DATABASE": "shop"},
    check="mysqladmin ping -h localhost",
    sleep="SELECT sleep({})",
    client=["mysql", "--host=db", "--user=root", "--password=secret", "--skip-column-names", "shop", "--execute"],
)


def system_layer(server: Server, prefix: Path) -> bytes:
    """Returns what an official image has besides the server's own files."""
    busybox = packaged("busybox-static", "bin/busybox")
    tools = {name: shutil.which(name) or name for name in TOOLS}
    libraries = run("ldd", *tools.values(), *(prefix / "bin" / name for name in (server.program, server.client[0]))).split()

    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w", dereference=True) as tar:
        for path in ("tmp", "var/run", "run/postgresql", "docker-entrypoint-initdb.d", server.volume.lstrip("/")):
            directory = tarfile.TarInfo(path)
            directory.type, directory.mode = tarfile.DIRTYPE, 0o1777
            tar.addfile(directory)

        for name, path in (tools | {"busybox": str(busybox)}).items():
            tar.add(path, f"bin/{name}")
        for path in {word for word in libraries if word.startswith("/lib")}:
            tar.add(path, path.lstrip("/"))
        for applet in set(run(busybox, "--list").split()) - {"busybox", *TOOLS}:
            link = tarfile.TarInfo("usr/bin/env" if applet == "env" else f"bin/{applet}")
            link.type, link.linkname = tarfile.SYMTYPE, "/bin/busybox"
            tar.addfile(link)

        tar.add("/usr/share/zoneinfo", "usr/share/zoneinfo", filter=lambda one: None if one.name.endswith(("/posix", "/localtime")) else one)
        add_file(tar, "bin/gosu", GOSU.encode(), 0o755)
        add_file(tar, "bin/docker-entrypoint.sh", (ENTRYPOINTS / f"{server.name}.sh").read_bytes(), 0o755)
        add_file(tar, "etc/passwd", f"root:x:0:0::/:/bin/sh\n{server.name}:x:999:999::/:/bin/sh\n".encode())
        add_file(tar, "etc/group", f"root:x:0:\n{server.name}:x:999:\n".encode())
        add_file(tar, "etc/my.cnf", MY_CNF.format("socket=/var/run/mysqld/mysqld.sock\n").encode())
    return layer.getvalue()


def push(server: Server) -> None:
    prefix = (PEERS / server.prefix).resolve()
    layers = [conda_layer(prefix), system_layer(server, prefix)]
    config = {
        "os": "linux",
        "architecture": run("dpkg", "--print-architecture").strip(),
        "config": {
            "Entrypoint": ["docker-entrypoint.sh"],
            "Cmd": [server.program],
            "Env": [f"PATH={prefix}/bin:/bin:/usr/bin", "PG_MAJOR=18", "PGDATA=/var/lib/postgresql/18/docker"],
            "ExposedPorts": {f"{server.port}/tcp": {}},
        },
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}" for layer in layers]},
    }

    registry, media_type = Registry("127.0.0.1:9000", *key_pair()), f"{MEDIA_TYPE}.manifest.v1+json"
    manifest = {
        "schemaVersion": 2,
        "mediaType": media_type,
        "config": registry.upload(server.name, json.dumps(config).encode(), "config.v1+json"),
        "layers": [registry.upload(server.name, gzip.compress(layer, compresslevel=1), "layer.v1.tar+gzip") for layer in layers],
    }
    registry.send("PUT", f"/v2/{server.name}/manifests/latest", json.dumps(manifest).encode(), media_type)


def deploy(server: Server, number: int) -> str:
    """Deploys an application, and removes it. Returns why that has failed, or nothing."""
    project = Path(f"{server.name}{number}")
    project.mkdir()
    # Every third script outlasts the checks' interval, so a check is certain to meet it.
    pause = server.sleep.format(11 if number % 3 == 0 else 0)
    (project / "init.sql").write_text(f"{pause};\nCREATE TABLE orders (id int);\nINSERT INTO orders VALUES (1);\n")

    image = {"image": server.name, "pull_policy": "never"}
    database = {
        "environment": server.environment,
        "volumes": [f"data:{server.volume}", "./init.sql:/docker-entrypoint-initdb.d/init.sql:ro"],
        "healthcheck": {"test": server.check, "interval": "10s"},
    }
    migration = {"command": [*server.client, "ALTER TABLE orders ADD total int DEFAULT 7"], "depends_on": after(db="healthy")}
    report = {"command": [*server.client, "SELECT 100 * id + total FROM orders"], "depends_on": after(migrate="completed_successfully")}
    end = {"command": ["sleep", "900"], "stop_signal": "SIGKILL", "depends_on": after(report="completed_successfully")}
    services = {"db": database, "migrate": migration, "report": report, "web": end}
    compose = {"services": {name: image | service for name, service in services.items()}, "volumes": {"data": {}}}
    (project / "compose.yaml").write_text(json.dumps(compose))

    try:
        synod("deploy", "--min-healthy-time=0s", cwd=project)
        assert "107" in synod("logs", "report", cwd=project).split()
    except AssertionError as error:
        return f"{project}: {error}\n{synod('logs', 'db', cwd=project, check=False)[:3000]}"
    finally:
        synod("application", "remove", project.name, "--volumes", "--yes")
    return ""


def deploy_all(server: Server) -> None:
    push(server)
    with ThreadPoolExecutor(AT_ONCE) as pool:
        failures = list(filter(None, pool.map(lambda number: deploy(server, number), range(DEPLOYMENTS))))

    print(f"{server.name}: {DEPLOYMENTS - len(failures)} of {DEPLOYMENTS}")
    assert not failures, "\n".join(failures[:2])


def postgres() -> None:
    deploy_all(POSTGRES)


def mysql() -> None:
    deploy_all(MYSQL)


def test() -> None:
    start_cluster(1, "--jobs", "--job-offer=cores=64,memory=64GiB")
    run_cases(postgres, mysql)


if __name__ == "__main__":
    main(test)
