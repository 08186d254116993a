"""Stand-ins for official images, from the packages of Debian and conda-forge.

Each has three layers: a minimal Debian, its programs, and an entrypoint that takes the variables which
the official image documents. The first two are cached under a hash of their recipes.
"""

import fcntl
import hashlib
import io
import json
import os
import platform
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from reference.push import MEDIA_TYPE, Registry
from scenarios.harness.base import PEERS, run

CACHE = PEERS / "layers"
SUITE = platform.freedesktop_os_release().get("VERSION_CODENAME", "stable")
SKIPPED = [*(f"usr/share/{name}/*" for name in ("doc", "info", "locale", "man")), "var/cache/apt/*", "dev/*"]
#: Keeps packages from starting their servers, and installs those in `/mnt`.
INSTALL = """
mount -t proc proc /proc
echo exit 101 >/usr/sbin/policy-rc.d && chmod +x /usr/sbin/policy-rc.d
mkdir -p /usr/share/man/man1
apt-get install --yes --no-install-recommends /mnt/*.deb
rm -r /mnt/*
"""


@dataclass(frozen=True)
class Image:
    """The recipe of an image. Its entrypoint is `entrypoints/NAME.sh`, if that exists."""

    tag: str
    packages: str
    command: str
    port: int
    #: Runs in the image after the installation, without a network.
    script: str = ""
    #: A package of conda-forge, whose program of the same name is copied.
    conda: str = ""
    #: A package of PyPI, which is installed in `/opt/python` without its dependencies.
    wheel: str = ""
    #: A directory in `target/peers`, which is copied to `/opt`.
    peer: str = ""
    volume: str = ""
    workdir: str = "/"
    stop_signal: str = "SIGTERM"

    @property
    def name(self) -> str:
        return self.tag.split(":")[0].split("/")[-1]


JUPYTERHUB_PACKAGES = (
    "alembic python3-async-generator python3-certipy python3-dateutil python3-jinja2 python3-jupyter-telemetry python3-oauthlib "
    "python3-packaging python3-pamela python3-prometheus-client python3-requests python3-tornado python3-traitlets"
)
IMAGES = (
    Image(
        "wordpress:6",
        "wordpress wordpress-theme-twentytwentyone apache2 libapache2-mod-php php-mysql php-xml",
        "apache2 -DFOREGROUND",
        80,
        script="""
            cd /usr/share/wordpress && rm wp-config.php .htaccess && find . -xtype l -delete
            cp -rL . /usr/src/wordpress && cd / && rm -r /usr/share/wordpress /var/www/html/*
            rm -f /usr/bin/mariadb* /usr/bin/mysql*
            ln -sf /dev/stdout /var/log/apache2/access.log && ln -sf /dev/stderr /var/log/apache2/error.log
        """,
        volume="/var/www/html",
        workdir="/var/www/html",
        stop_signal="SIGWINCH",
    ),
    Image(
        "mariadb:10",
        "mariadb-server",
        "mariadbd",
        3306,
        script="""
            rm -rf /var/lib/mysql/* /usr/bin/aria_* /usr/bin/myisam*
            sed -i 's/^bind-address.*/skip-name-resolve/' /etc/mysql/mariadb.conf.d/50-server.cnf
        """,
        volume="/var/lib/mysql",
    ),
    Image(
        "gitea/gitea:1",
        "git curl",
        "gitea web",
        3000,
        script="useradd --uid 1000 --home-dir /data/git git",
        conda="gitea=1.25.5",
        volume="/data",
    ),
    Image(
        "rabbitmq:3",
        "rabbitmq-server",
        "rabbitmq-server",
        5672,
        script="find /var/lib/rabbitmq -mindepth 1 -delete",
        volume="/var/lib/rabbitmq",
    ),
    Image("redis:7", "redis-server redis-sentinel", "redis-server", 6379, volume="/data", workdir="/data"),
    Image("jupyterhub3:1", JUPYTERHUB_PACKAGES, "python3", 8081, wheel="jupyterhub==3.1.1", workdir="/srv/jupyterhub"),
    Image("jupyterhub4:1", JUPYTERHUB_PACKAGES, "python3", 8081, wheel="jupyterhub==4.1.6", workdir="/srv/jupyterhub"),
    Image("clients:1", "python3-pika python3-redis", "python3", 8000),
)
BY_NAME = {image.name: image for image in IMAGES}
#: The first repository and the descriptor of each layer that the cluster has.
UPLOADED: dict[str, tuple[str, dict[str, object]]] = {}


def cached_layer(name: str, recipe: object, fill: Callable[[Path], None]) -> Path:
    """Returns the archive of the directory that `fill` creates."""
    key = hashlib.sha256(repr((SUITE, SKIPPED, recipe)).encode()).hexdigest()[:16]
    layer = CACHE / f"{name}-{key}.tar.zst"
    if not layer.exists():
        print(f"building {layer.name}", flush=True)
        with tempfile.TemporaryDirectory(dir=CACHE) as work:
            root, packed = Path(work, "root"), Path(work, "layer")
            fill(root)
            skipped = (f"--exclude=./{pattern}" for pattern in SKIPPED)
            run("tar", "--create", "--zstd", "--numeric-owner", *skipped, "--file", packed, "-C", root, ".")
            packed.rename(layer)
    return layer


def bootstrap(root: Path) -> None:
    """Installs Debian from the mirror that this machine uses."""
    settings = root.with_name("apt.conf")
    settings.write_text(run("apt-config", "dump", "Acquire::http", "Acquire::https"))
    mirror = run("apt-get", "indextargets", "--format", "$(REPO_URI)", "Origin: Debian", f"Codename: {SUITE}").split()[0]
    options = ["--mode=root", "--variant=minbase", "--include=gosu", "--dpkgopt=force-unsafe-io", f"--aptopt={settings}"]
    run("unshare", "--mount", "mmdebstrap", *options, SUITE, root, f"deb {mirror} {SUITE} main")
    (root / "etc/apt/apt.conf.d/99mmdebstrap").unlink()


def install(image: Image, base: Path, root: Path) -> None:
    """Leaves in `root` what the image adds to the base."""
    lower, work, merged = map(root.with_name, ("lower", "work", "merged"))
    for directory in (lower, work, merged, root / "mnt/partial", root / "usr/local/bin"):
        directory.mkdir(parents=True)
    run("tar", "--extract", "--numeric-owner", "--file", base, "-C", lower)
    options = [f"Dir::State::status={lower}/var/lib/dpkg/status", f"Dir::Cache::archives={root}/mnt"]
    options += ["Dir::Cache::pkgcache=", "Debug::NoLocking=true", "APT::Install-Recommends=false"]
    run("apt-get", *(f"-o{one}" for one in options), "install", "--yes", "--download-only", *image.packages.split())
    if image.conda:
        assert shutil.which("micromamba"), f"the image {image.tag} needs micromamba"
        prefix, channel = root.with_name("conda"), ["--override-channels", "--channel=conda-forge"]
        run("micromamba", "create", "--yes", "--no-deps", f"--prefix={prefix}", *channel, image.conda)
        shutil.copy(prefix / "bin" / image.conda.split("=")[0], root / "usr/local/bin")
    if image.wheel:
        run(sys.executable, "-m", "pip", "install", "--no-deps", f"--target={root}/opt/python", image.wheel)
    enter = """
        mount -t overlay -o lowerdir=lower,upperdir=root,workdir=work overlay merged
        mount -t tmpfs tmpfs merged/dev && cp -a /dev/null /dev/zero /dev/urandom /dev/fd merged/dev
        exec chroot merged sh -ec "$0"
    """
    variables = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "DEBIAN_FRONTEND": "noninteractive"}
    namespaces = ["--mount", "--net", "--pid", "--fork"]
    run("unshare", *namespaces, "sh", "-ec", enter, INSTALL + image.script, cwd=root.parent, env=variables)
    # The overlay's whiteouts. The files that updated packages have dropped do no harm.
    run("find", root, "-type", "c", "-delete")


def build(image: Image) -> list[Path]:
    """Returns the cached layers. The first call needs the network, so make it before `main`."""
    CACHE.mkdir(exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        base = cached_layer("debian", "minbase", bootstrap)
        recipe = (INSTALL, image.packages, image.conda + image.wheel, image.script)
        return [base, cached_layer(image.name, recipe, lambda root: install(image, base, root))]


def upload(registry: Registry, name: str, layer: bytes) -> dict[str, object]:
    """Sends a layer once, and mounts it into the repositories of further images."""
    digest = f"sha256:{hashlib.sha256(layer).hexdigest()}"
    if digest in UPLOADED:
        registry.send("POST", f"/v2/{name}/blobs/uploads/?mount={digest}&from={UPLOADED[digest][0]}", b"", "text/plain")
    else:
        UPLOADED[digest] = name, registry.upload(name, layer, "layer.v1.tar+zstd")
    return UPLOADED[digest][1]


def assemble(image: Image) -> tuple[bytes, list[bytes]]:
    """Returns the image's configuration and its layers."""
    layers = [layer.read_bytes() for layer in build(image)]
    entrypoint = Path(__file__).with_name("entrypoints") / f"{image.name}.sh"
    files = {"usr/local/bin/docker-entrypoint.sh": entrypoint} if entrypoint.exists() else {}
    files |= {"opt": PEERS / image.peer} if image.peer else {}
    for inside, source in files.items():
        archive = io.BytesIO()
        with tarfile.open(fileobj=archive, mode="w") as tar:
            tar.add(source, inside)
        layers.append(subprocess.check_output(["zstd"], input=archive.getvalue()))
    digests = [hashlib.sha256(subprocess.check_output(["unzstd"], input=layer)).hexdigest() for layer in layers]
    config = {
        "architecture": run("dpkg", "--print-architecture").strip(),
        "os": "linux",
        "config": {
            "Entrypoint": ["docker-entrypoint.sh"] if entrypoint.exists() else None,
            "Cmd": image.command.split(),
            "Env": [f"PATH=/usr/local/bin:/usr/sbin:{os.defpath}", "LANG=C.UTF-8"],
            "ExposedPorts": {f"{image.port}/tcp": {}},
            "Volumes": {image.volume: {}} if image.volume else None,
            "WorkingDir": image.workdir,
            "StopSignal": image.stop_signal,
        },
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}" for digest in digests]},
    }
    return json.dumps(config).encode(), layers


def load(image: Image) -> None:
    """Gives the image to Docker, uncompressed because version 20.10 does not read zstd."""
    config, layers = assemble(image)
    files = {f"{n}.tar": subprocess.check_output(["unzstd"], input=layer) for n, layer in enumerate(layers)}
    manifest = [{"Config": "config.json", "RepoTags": [image.tag], "Layers": list(files)}]
    files |= {"config.json": config, "manifest.json": json.dumps(manifest).encode()}
    with tempfile.TemporaryDirectory(dir=".") as work:
        for name, content in files.items():
            Path(work, name).write_bytes(content)
        run("sh", "-c", "tar --create * | docker load", cwd=work)


def push(image: Image, registry: Registry) -> None:
    name, tag = image.tag.split(":")
    config, layers = assemble(image)
    media_type = f"{MEDIA_TYPE}.manifest.v1+json"
    manifest = {
        "schemaVersion": 2,
        "mediaType": media_type,
        "config": registry.upload(name, config, "config.v1+json"),
        "layers": [upload(registry, name, layer) for layer in layers],
    }
    registry.send("PUT", f"/v2/{name}/manifests/{tag}", json.dumps(manifest).encode(), media_type)
