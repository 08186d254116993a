"""Builds images from this machine's runtimes, and caches their layers in `target/trial/cache`."""

import gzip
import hashlib
import io
import json
import os
import shutil
import tarfile
import threading
from collections.abc import Callable
from functools import cache
from pathlib import Path

from reference.push import MEDIA_TYPE, Registry

from scenarios.harness.base import ROOT, key_pair, packaged, postgres_programs, run

PROGRAMS = Path(__file__).resolve().parent / "programs"
CACHE = ROOT / "target/trial/cache"
REDIS = packaged("redis-tools", "usr/bin")
JDBC = "/usr/share/java/postgresql.jar"
PGDATA = "/var/lib/postgresql/data"
POSTGRES_ID = 999
PYTHON_PACKAGES = ("psycopg2", "redis", "deprecated", "wrapt", "packaging", "async_timeout")
POSTGRES_SETTINGS = """
listen_addresses = '*'
shared_buffers = 64MB
fsync = off
jit = off
max_parallel_workers_per_gather = 0
password_encryption = md5
max_wal_size = 16MB
min_wal_size = 2MB
"""
POSTGRES_ENTRYPOINT = f"""#!/bin/sh
[ -f $PGDATA/PG_VERSION ] || cp -a /usr/share/seed/. $PGDATA
mkdir -p /var/run/postgresql
chown -R postgres:postgres $PGDATA /var/run/postgresql
chmod 700 $PGDATA
exec /usr/bin/setpriv --reuid={POSTGRES_ID} --regid={POSTGRES_ID} --clear-groups "$@"
"""

Files = dict[str, Path | bytes]


def archive(files: Files) -> bytes:
    """Returns a layer with these files and directories, and the libraries that they need."""
    binaries = [file for path in files.values() if isinstance(path, Path) for file in (path.rglob("*.so") if path.is_dir() else [path])]
    libraries: Files = {}
    for words in map(str.split, run("ldd", *binaries, check=False).splitlines() if binaries else []):
        if words[1:2] == ["=>"] and words[2].startswith("/") and "/jvm/" not in words[2] and "/jre/" not in words[2]:
            libraries[f"lib/{words[0]}"] = Path(words[2])
        elif words and "ld-linux" in words[0]:
            libraries[words[0]] = Path(words[0])

    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w", dereference=True) as tar:
        for name, content in (files | libraries).items():
            if isinstance(content, Path):
                tar.add(content, name.lstrip("/"))
            else:
                entry = tarfile.TarInfo(name.lstrip("/"))
                entry.size, entry.mode = len(content), 0o755
                tar.addfile(entry, io.BytesIO(content))
    return layer.getvalue()


def base_layer() -> bytes:
    busybox = packaged("busybox-static", "bin/busybox")
    users = f"root:x:0:0::/root:/bin/sh\npostgres:x:{POSTGRES_ID}:{POSTGRES_ID}::/tmp:/bin/sh\n"
    groups = f"root:x:0:\npostgres:x:{POSTGRES_ID}:\n"
    layer = io.BytesIO(archive({"bin/busybox": busybox, "etc/passwd": users.encode(), "etc/group": groups.encode()}))
    with tarfile.open(fileobj=layer, mode="a") as tar:
        temporary = tarfile.TarInfo("tmp")
        temporary.type, temporary.mode = tarfile.DIRTYPE, 0o1777
        tar.addfile(temporary)
        for applet in sorted(set(run(busybox, "--list").split()) - {"busybox"}):
            link = tarfile.TarInfo(f"bin/{applet}")
            link.type, link.linkname = tarfile.SYMTYPE, "busybox"
            tar.addfile(link)
    return layer.getvalue()


def same_paths(*paths: str | Path) -> Files:
    return {str(path): Path(path) for path in paths}


def python_layer() -> bytes:
    interpreter = Path("/usr/bin/python3").resolve()
    library = [path for path in Path("/usr/lib", interpreter.name).iterdir() if not path.name.startswith(("config-", "test"))]
    packages = [f"/usr/lib/python3/dist-packages/{name}" for name in PYTHON_PACKAGES]
    return archive(same_paths("/usr/bin/python3", *library, *packages))


def java_layer() -> bytes:
    modules = "java.sql,java.naming,java.management,jdk.httpserver,jdk.jcmd,jdk.management"
    shutil.rmtree("jre", ignore_errors=True)
    run("jlink", f"--add-modules={modules}", "--output=jre")
    run("jre/bin/java", "-Xshare:dump")
    return archive({"opt/java": Path("jre").resolve(), JDBC: Path(JDBC)})


@cache
def seed() -> Path:
    """Returns a PostgreSQL data directory with the shop's tables."""
    data, programs = CACHE / "seed", postgres_programs()
    if data.exists():
        return data

    fresh = Path("/run/seed")
    fresh.mkdir()
    shutil.chown(fresh, "nobody")
    as_nobody = ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups"]
    run(*as_nobody, programs / "initdb", "--username=postgres", "--wal-segsize=1", "--no-locale", "--encoding=UTF8", fresh, cwd="/")
    with (fresh / "postgresql.conf").open("a") as file:
        file.write(POSTGRES_SETTINGS)
    (fresh / "pg_hba.conf").write_text("local all all trust\nhost all postgres 127.0.0.1/32 trust\nhost all all all md5\n")

    control: list[str | Path] = [*as_nobody, programs / "pg_ctl", "-D", fresh, "-l", fresh / "log", "-o", f"-k {fresh} -h ''"]
    psql: list[str | Path] = [programs / "psql", "-h", fresh, "-U", "postgres", "-v", "ON_ERROR_STOP=1"]
    run(*control, "start", cwd="/")
    run(*psql, "-c", "CREATE DATABASE app")
    run(*psql, "-f", PROGRAMS / "schema.sql", "app")
    run(*control, "stop", cwd="/")
    (fresh / "log").unlink()
    return Path(shutil.copytree(fresh, data))


def postgres_layer() -> bytes:
    programs = postgres_programs()
    tools = [programs / name for name in ("postgres", "psql", "pg_isready", "pg_dump", "pg_dumpall", "pg_ctl", "pg_controldata")]
    files = same_paths(*tools, programs.parent / "lib/plpgsql.so", f"/usr/share/postgresql/{programs.parent.name}/timezonesets", "/usr/bin/setpriv")
    files |= same_paths(f"/usr/share/postgresql/{programs.parent.name}/tsearch_data/english.stop", "/usr/share/zoneinfo/Etc", "/usr/share/zoneinfo/UTC")
    return archive(files | {"usr/share/seed": seed(), "usr/local/bin/docker-entrypoint.sh": POSTGRES_ENTRYPOINT.encode()})


RUNTIMES: dict[str, Callable[[], bytes]] = {
    "base": base_layer,
    "python": python_layer,
    "node": lambda: archive({"usr/bin/node": Path(shutil.which("node") or "node")}),
    "java": java_layer,
    "postgres": postgres_layer,
    "redis": lambda: archive({"usr/bin/redis-server": REDIS / "redis-check-rdb", "usr/bin/redis-cli": REDIS / "redis-cli"}),
}


def python_files(program: Path) -> dict[str, bytes]:
    """Returns a program and its libraries under names that do not mention the trial."""
    sources = {"server.py": program, "kit.py": PROGRAMS / "kit.py", "telemetry.py": PROGRAMS / "telemetry.py"}
    flat = {name: path.read_bytes().replace(b"from scenarios.trial.programs.", b"from ") for name, path in sources.items()}
    return {name: text.replace(b"from scenarios.trial.programs import", b"import") for name, text in flat.items()}


def compiled(program: Path) -> Path:
    """Returns a Go binary, or a directory of Java classes."""
    kit = PROGRAMS / ("kit.go" if program.suffix == ".go" else "Kit.java")
    output = CACHE / "programs" / hashlib.sha256(program.read_bytes() + kit.read_bytes()).hexdigest()
    if output.exists():
        return output

    if program.suffix == ".java":
        run("javac", "-d", output, program, kit)
    else:
        sources = Path(output.name)
        sources.mkdir()
        shutil.copy(program, sources / "main.go")
        shutil.copy(kit, sources)
        run("go", "build", "-trimpath", "-o", output, "main.go", "kit.go", cwd=sources, env=os.environ | {"CGO_ENABLED": "0", "GOPROXY": "off"})
    return output


def program_image(program: Path) -> tuple[list[str], Files, list[str]]:
    """Returns the runtimes, the files and the entry point of a program's image."""
    if program.suffix == ".py":
        return ["python"], {f"app/{name}": text for name, text in python_files(program).items()}, ["python3", "-u", "server.py"]
    if program.suffix == ".mjs":
        return ["node"], {"app/server.mjs": program.read_bytes(), "app/kit.mjs": (PROGRAMS / "kit.mjs").read_bytes()}, ["node", "server.mjs"]
    if program.suffix == ".java":
        options = ["-Xmx64m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]
        return ["java"], {"app": compiled(program)}, ["java", *options, "-cp", f"/app:{JDBC}", program.stem]
    return [], {"app/server": compiled(program).read_bytes()}, ["/app/server"]


class Images:
    """Pushes images to the cluster's registry."""

    def __init__(self, address: str) -> None:
        self.registry = Registry(address, *key_pair())
        self.layers: dict[str, tuple[dict[str, object], str]] = {}
        self.pushed: set[str] = set()
        self.lock = threading.Lock()
        (CACHE / "programs").mkdir(parents=True, exist_ok=True)

    def upload(self, repository: str, packed: bytes) -> tuple[dict[str, object], str]:
        content = f"sha256:{hashlib.sha256(gzip.decompress(packed)).hexdigest()}"
        return self.registry.upload(repository, packed, "layer.v1.tar+gzip"), content

    def runtime(self, name: str, repository: str) -> tuple[dict[str, object], str]:
        if name not in self.layers:
            file = CACHE / f"{name}.tar.gz"
            if not file.exists():
                file.write_bytes(gzip.compress(RUNTIMES[name](), 1))
            self.layers[name] = self.upload("runtimes", file.read_bytes())

        self.registry.send("POST", f"/v2/{repository}/blobs/uploads/?mount={self.layers[name][0]['digest']}&from=runtimes", b"", "text/plain")
        return self.layers[name]

    def push(self, image: str, runtimes: list[str], files: Files, variables: list[str], **config: object) -> str:
        repository, tag = image.split(":")
        with self.lock:
            if image in self.pushed:
                return image

            layers = [self.runtime(name, repository) for name in ["base", *runtimes]]
            if files:
                layers.append(self.upload(repository, gzip.compress(archive(files), 1)))
            path = f"PATH=/usr/local/bin:/usr/bin:/bin:/opt/java/bin:{postgres_programs()}"
            description = {
                "os": "linux",
                "architecture": run("dpkg", "--print-architecture").strip(),
                "config": {"Env": [path, *variables], **config},
                "rootfs": {"type": "layers", "diff_ids": [content for _, content in layers]},
            }

            media_type = f"{MEDIA_TYPE}.manifest.v1+json"
            stored = self.registry.upload(repository, json.dumps(description).encode(), "config.v1+json")
            manifest = {"schemaVersion": 2, "mediaType": media_type, "config": stored, "layers": [layer for layer, _ in layers]}
            self.registry.send("PUT", f"/v2/{repository}/manifests/{tag}", json.dumps(manifest).encode(), media_type)
            self.pushed.add(image)
        return image

    def program(self, repository: str, program: Path, version: str, without: str = "") -> str:
        with self.lock:
            runtimes, files, entrypoint = program_image(program)
        files.pop(without, None)
        return self.push(f"{repository}:{version}", runtimes, files, [f"APP_VERSION={version}"], Entrypoint=entrypoint, WorkingDir="/app")

    def postgres(self) -> str:
        major = postgres_programs().parent.name
        config = {"Entrypoint": ["docker-entrypoint.sh"], "Cmd": ["postgres"], "ExposedPorts": {"5432/tcp": {}}, "StopSignal": "SIGINT"}
        return self.push(f"postgres:{major}", ["postgres"], {}, [f"PGDATA={PGDATA}", f"PG_MAJOR={major}"], **config)

    def redis(self) -> str:
        return self.push("redis:7", ["redis"], {}, ["REDIS_VERSION=7.0"], Cmd=["redis-server"], ExposedPorts={"6379/tcp": {}}, WorkingDir="/data")
