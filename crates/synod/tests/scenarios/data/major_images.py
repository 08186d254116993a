"""Images of PostgreSQL's major versions: Debian's 15, and conda-forge's others as a further layer."""

import gzip
import hashlib
import io
import json
import tarfile
from pathlib import Path

from reference.push import Registry

from scenarios.harness.base import PEERS

DEBIAN = 15
UNUSED = {"include", "doc", "gtk-doc", "man", "terminfo", "conda-meta", "openssl", "postgresql.conf.sample"}


def add_file(tar: tarfile.TarFile, name: str, content: bytes, mode: int = 0o644) -> None:
    header = tarfile.TarInfo(name)
    header.mode = mode
    header.size = len(content)
    tar.addfile(header, io.BytesIO(content))


def conda_layer(prefix: Path) -> bytes:
    """The programs have their prefix built in, so they keep their path."""

    def if_used(header: tarfile.TarInfo) -> tarfile.TarInfo | None:
        return None if Path(header.name).name in UNUSED or header.name.endswith(".a") else header

    inside = prefix.relative_to("/")
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as tar:
        for parent in reversed(inside.parents[:-1]):
            directory = tarfile.TarInfo(str(parent))
            directory.type = tarfile.DIRTYPE
            directory.mode = 0o755
            tar.addfile(directory)
        tar.add(prefix, str(inside), filter=if_used)

        # Debian's clients look for the socket in the first, and conda-forge's in the second.
        settings = b"\nunix_socket_directories = '/run/postgresql,/tmp'\nlisten_addresses = '*'\n"
        for sample in prefix.glob("share/**/postgresql.conf.sample"):
            add_file(tar, str(sample.relative_to("/")), sample.read_bytes() + settings)
    return layer.getvalue()


def push_version(registry: Registry, archive: str, name: str, major: int) -> None:
    """Pushes an archive of `images.py` as `NAME:MAJOR`, with the directories of that version's official image."""
    with tarfile.open(archive) as tar:
        files = {one.name: file.read() for one in tar if (file := tar.extractfile(one))}

    [manifest] = json.loads(files["manifest.json"])
    image = json.loads(files["config.json"])
    variables = dict(one.split("=", 1) for one in image["config"]["Env"])

    if major != DEBIAN:
        prefix = (PEERS / f"postgres{major}-env").resolve()
        layer = conda_layer(prefix)
        files["conda.tar.gz"] = gzip.compress(layer, compresslevel=1)
        manifest["Layers"].append("conda.tar.gz")
        image["rootfs"]["diff_ids"].append(f"sha256:{hashlib.sha256(layer).hexdigest()}")
        variables["PATH"] = f"{prefix}/bin:{variables['PATH']}"

    if major >= 18:
        variables["PGDATA"] = f"/var/lib/postgresql/{major}/docker"
        image["config"]["Volumes"] = {"/var/lib/postgresql": {}}

    image["config"]["Env"] = [f"{key}={value}" for key, value in variables.items()]
    files["config.json"] = json.dumps(image).encode()
    files["manifest.json"] = json.dumps([manifest | {"RepoTags": [f"{name}:{major}"]}]).encode()

    with tarfile.open("version.tar", "w") as tar:
        for path, content in files.items():
            add_file(tar, path, content)
    registry.push("version.tar")
