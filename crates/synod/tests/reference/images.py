"""images.py CACHE [NAME...]: builds the reference application's images, and prints their paths.

Without names, it builds those of `compose.yaml`.

An archive has the format of `docker save`, and is named after a hash of its inputs. Packages come
from the sources that this machine's apt and pip use. Needs root, and apt's package lists.
"""

import fcntl
import gzip
import hashlib
import json
import shutil
import subprocess
import sys
import tarfile
import tempfile
from dataclasses import dataclass, replace
from pathlib import Path

HERE = Path(__file__).resolve().parent
# A shell with its tools, and `setpriv`, with which the entrypoints change the user.
BASE_PACKAGES = ("busybox", "util-linux")
# Prefixes of dependencies that only installation scripts and PostgreSQL's JIT compiler need.
SKIPPED_PACKAGES = (
    *("adduser", "debconf", "dpkg", "iproute2", "libdb5", "libllvm", "libperl", "libz3"),
    *("locales", "openssl", "passwd", "perl", "postgresql-common", "postgresql-client-common"),
)
SKIPPED_FILES = (
    *(f"usr/share/{name}" for name in ("doc", "info", "locale", "man", "postgresql/*/man")),
    "usr/lib/*/gconv",
    "usr/lib/postgresql/*/lib/bitcode",
    "usr/lib/postgresql/*/lib/llvmjit*",
    "usr/local/lib/site-packages/django/contrib/[a-r]*",
)
UID = 999


@dataclass(frozen=True)
class Image:
    """The recipe of `reference/NAME:1`, whose entrypoint is `entrypoints/NAME.sh`."""

    name: str
    packages: tuple[str, ...]
    command: tuple[str, ...]
    port: int
    stop_signal: str = "SIGTERM"
    environment: tuple[str, ...] = ()
    volume: str | None = None
    workdir: str = "/"
    # A directory of Python code with a `requirements.txt`, which is copied to `workdir`.
    sources: str | None = None
    # Further packages from PyPI.
    requirements: tuple[str, ...] = ()
    # Dependencies in pure Python that have no wheels.
    sdists: tuple[str, ...] = ()
    # The image whose user and entrypoint it has, if that is another.
    base: str | None = None
    tag: str | None = None


IMAGES = (
    Image("nginx", ("nginx",), ("nginx", "-g", "daemon off;"), 80, stop_signal="SIGQUIT"),
    Image("redis", ("redis-server",), ("redis-server",), 6379, volume="/data", workdir="/data"),
    Image(
        "postgres",
        ("postgresql",),
        ("postgres",),
        5432,
        stop_signal="SIGINT",
        environment=("PGDATA=/var/lib/postgresql/data",),
        volume="/var/lib/postgresql/data",
    ),
    Image(
        "app",
        ("python3", "tzdata"),
        ("python3", "-m", "gunicorn", "django.core.wsgi:get_wsgi_application()"),
        8000,
        environment=(
            "PYTHONPATH=/app:/usr/local/lib/site-packages",
            "PYTHONUNBUFFERED=1",
            "DJANGO_SETTINGS_MODULE=orders.settings",
        ),
        workdir="/app",
        sources="app",
    ),
)
# Images that only some tests need. `patroni` has what `deploy/postgres.yaml` adds to the official one.
VARIANTS = (
    Image("mariadb", ("mariadb-server",), ("mariadbd",), 3306, volume="/var/lib/mysql"),
    replace(IMAGES[2], name="postgres-cron", base="postgres", packages=("postgresql", "^postgresql-[0-9]+-cron$")),
    replace(
        IMAGES[3],
        name="app-s3",
        base="app",
        requirements=("django-storages==1.14.6", "boto3==1.45.9"),
    ),
    replace(
        IMAGES[2],
        name="patroni",
        base="postgres",
        tag="shop/postgres-patroni:17",
        packages=("postgresql", "python3", "curl", "openssl", "pgbackrest"),
        environment=("PYTHONPATH=/usr/local/lib/site-packages",),
        requirements=("patroni[etcd3]==4.1.5", "psycopg2-binary==2.9.13"),
        sdists=("python-etcd==0.4.5", "ydiff==1.4.2"),
    ),
)


def run(*command: str | Path) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        sys.exit(f"{' '.join(map(str, command))} failed:\n{done.stdout}{done.stderr}")
    return done.stdout.strip()


def source_files(image: Image) -> list[Path]:
    files = (HERE / image.sources).rglob("*") if image.sources else ()
    return sorted(file for file in files if file.is_file() and file.suffix != ".pyc")


def entrypoint(image: Image) -> Path:
    return HERE / "entrypoints" / f"{image.base or image.name}.sh"


def input_hash(image: Image) -> str:
    """Hashes the recipe, the sources and Debian's release. Package updates do not change it."""
    total = hashlib.sha256(Path("/etc/os-release").read_bytes())
    for file in [HERE / "images.py", entrypoint(image), *source_files(image)]:
        total.update(f"{file.relative_to(HERE)}\0".encode() + file.read_bytes() + b"\0")
    return total.hexdigest()[:16]


def unpack_packages(image: Image, root: Path, downloads: Path) -> None:
    """Unpacks the packages and their dependencies, without running their installation scripts."""
    (downloads / "partial").mkdir(parents=True)
    # With an empty status file, apt downloads even the packages that this machine has.
    (downloads / "status").touch()
    options = [
        f"Dir::State::status={downloads}/status",
        f"Dir::Cache::archives={downloads}",
        "Dir::Cache::pkgcache=",
        "Debug::NoLocking=true",
    ]
    install = ["install", "--yes", "--download-only", "--no-install-recommends"]
    run("apt-get", *(f"-o{one}" for one in options), *install, *BASE_PACKAGES, *image.packages)
    for name in ("bin", "sbin", "lib", "lib64"):
        (root / "usr" / name).mkdir(parents=True)
        (root / name).symlink_to(f"usr/{name}")
    for package in sorted(downloads.glob("*.deb")):
        if package.name.split("_")[0] in image.packages or not package.name.startswith(SKIPPED_PACKAGES):
            unpack = 'dpkg-deb --fsys-tarfile "$0" | tar -x --keep-directory-symlink -C "$1"'
            run("bash", "-o", "pipefail", "-c", unpack, package, root)


def configure(image: Image, root: Path) -> None:
    """Adds the commands, the user and the directories that installation scripts would create."""
    programs = root / "usr/bin"
    for applet in run("chroot", root, "busybox", "--list").split():
        if not (programs / applet).is_symlink() and not (programs / applet).exists():
            (programs / applet).symlink_to("busybox")
    for program in root.glob("usr/lib/postgresql/*/bin/*"):
        (programs / program.name).symlink_to(Path("/") / program.relative_to(root))
    users = {"root": 0, image.base or image.name: UID}
    passwd = (f"{name}:x:{uid}:{uid}::/:/bin/sh\n" for name, uid in users.items())
    (root / "etc/passwd").write_text("".join(passwd))
    (root / "etc/group").write_text("".join(f"{name}:x:{gid}:\n" for name, gid in users.items()))
    for directory in ("/tmp", "/run", "/var", image.workdir, image.volume or "/"):
        (root / directory.lstrip("/")).mkdir(parents=True, exist_ok=True)
    (root / "tmp").chmod(0o1777)
    (root / "var/run").symlink_to("../run")
    shutil.copy(entrypoint(image), programs / "entrypoint")
    (programs / "entrypoint").chmod(0o755)


def install_python(image: Image, root: Path) -> None:
    sources = HERE / (image.sources or "")
    for file in source_files(image):
        target = root / image.workdir.lstrip("/") / file.relative_to(sources)
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(file, target)
    version = run("chroot", root, "python3", "--version").split()[1]
    wanted = [*image.requirements, *([f"--requirement={sources}/requirements.txt"] if image.sources else [])]
    pip, built = [sys.executable, "-m", "pip"], root.parent / "wheels"
    if image.sdists:
        run(*pip, "wheel", "--no-deps", f"--wheel-dir={built}", *image.sdists)
    wheels = [f"--python-version={version}", "--only-binary=:all:", f"--find-links={built}"]
    run(*pip, "install", "--no-compile", *wheels, f"--target={root}/usr/local/lib/site-packages", *wanted)


def write_archive(image: Image, root: Path, archive: Path) -> None:
    work = root.parent
    run("tar", "--create", "--numeric-owner", "--file", work / "layer.tar", "-C", root, ".")
    layer = (work / "layer.tar").read_bytes()
    (work / "layer.tar.gz").write_bytes(gzip.compress(layer, compresslevel=1, mtime=0))
    config = {
        "architecture": run("dpkg", "--print-architecture"),
        "os": "linux",
        "config": {
            "Entrypoint": ["entrypoint"],
            "Cmd": image.command,
            "Env": ["PATH=/usr/sbin:/usr/bin", *image.environment],
            "ExposedPorts": {f"{image.port}/tcp": {}},
            "Volumes": {image.volume: {}} if image.volume else None,
            "WorkingDir": image.workdir,
            "StopSignal": image.stop_signal,
        },
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    tags = [image.tag or f"reference/{image.name}:1"]
    manifest = [{"Config": "config.json", "RepoTags": tags, "Layers": ["layer.tar.gz"]}]
    (work / "config.json").write_text(json.dumps(config))
    (work / "manifest.json").write_text(json.dumps(manifest))
    with tarfile.open(work / "image.tar", "w") as tar:
        for name in ("manifest.json", "config.json", "layer.tar.gz"):
            tar.add(work / name, name)
    (work / "image.tar").rename(archive)


def build(image: Image, archive: Path) -> None:
    print(f"building {archive.name}", file=sys.stderr)
    with tempfile.TemporaryDirectory(dir=archive.parent) as work:
        root = Path(work) / "root"
        unpack_packages(image, root, Path(work) / "downloads")
        configure(image, root)
        has_python = "python3" in image.packages
        if has_python:
            install_python(image, root)
        run("rm", "-rf", *(path for pattern in SKIPPED_FILES for path in root.glob(pattern)))
        if has_python:
            # The application's user cannot write bytecode, so every start would compile it again.
            directories = ["/usr/local/lib/site-packages", *(f"/usr/lib/{d.name}" for d in root.glob("lib/python3.*"))]
            run("chroot", root, "python3", "-m", "compileall", "-q", *directories)
        write_archive(image, root, archive)


def main(cache: Path, names: list[str]) -> None:
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / "lock").open("w") as lock:
        # Tests that start together build each image once.
        fcntl.flock(lock, fcntl.LOCK_EX)
        by_name = {image.name: image for image in IMAGES + VARIANTS}
        for image in [by_name[name] for name in names] or IMAGES:
            archive = cache / f"{image.name}-{input_hash(image)}.tar"
            if not archive.exists():
                build(image, archive)
                for outdated in set(cache.glob(f"{image.name}-{'?' * 16}.tar")) - {archive}:
                    outdated.unlink()
            print(archive)


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    main(Path(sys.argv[1]).resolve(), sys.argv[2:])
