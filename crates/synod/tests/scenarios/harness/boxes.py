"""A BusyBox image, and Compose services that run shell scripts in it."""

import gzip
import hashlib
import io
import json
import tarfile
from pathlib import Path
from typing import Any

from reference.push import MEDIA_TYPE, Registry

from scenarios.harness.base import packaged, run

Service = dict[str, Any]
IDLE = "trap 'exit 0' TERM; sleep 900 & wait"


def push_box(
    address: str,
    login: tuple[str, str] = ("", ""),
    release: str = "1",
    program: Path | None = None,
    volume: str = "",
    client: Path | None = None,
    name: str = "box",
) -> None:
    """Pushes `NAME:1`, which has its release in the variable RELEASE, and may have one more program and its client.

    With `volume`, the image declares `VOLUME /PATH`, and its tag is that path.
    """
    busybox = packaged("busybox-static", "bin/busybox")
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w", dereference=True) as tar:
        tar.add(busybox, "bin/busybox")
        for file in filter(None, (program, client)):
            tar.add(file, f"bin/{file.name}")
            for words in map(str.split, run("ldd", file, check=False).splitlines()):
                if words[1:2] == ["=>"]:
                    tar.add(words[2], f"lib/{words[0]}")
                elif words[0].startswith("/"):
                    tar.add(words[0], words[0].lstrip("/"))
        for applet in sorted(set(run(busybox, "--list").split()) - {"busybox"}):
            link = tarfile.TarInfo(f"bin/{applet}")
            link.type, link.linkname = tarfile.SYMTYPE, "busybox"
            tar.addfile(link)
    config = {
        "os": "linux",
        "architecture": run("dpkg", "--print-architecture").strip(),
        "config": {"Env": ["PATH=/bin", f"RELEASE={release}"]} | ({"Volumes": {f"/{volume}": {}}} if volume else {}),
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer.getvalue()).hexdigest()}"]},
    }
    registry, media_type = Registry(address, *login), f"{MEDIA_TYPE}.manifest.v1+json"
    manifest = {
        "schemaVersion": 2,
        "mediaType": media_type,
        "config": registry.upload(name, json.dumps(config).encode(), "config.v1+json"),
        "layers": [registry.upload(name, gzip.compress(layer.getvalue(), mtime=0), "layer.v1.tar+gzip")],
    }
    registry.send("PUT", f"/v2/{name}/manifests/{volume or 1}", json.dumps(manifest).encode(), media_type)


def box(script: str, *volumes: str, **settings: object) -> Service:
    """Returns a service without an image."""
    return {"command": ["sh", "-c", script.replace("$", "$$")], "volumes": list(volumes)} | settings


def serve(directory: str, port: int = 80) -> str:
    return f"mkdir -p {directory}; httpd -p {port} -h {directory}; {IDLE}"


def check(script: str, **settings: object) -> dict[str, object]:
    return {"test": ["CMD-SHELL", script], "interval": "1s", "retries": 60} | settings


def after(**conditions: str) -> dict[str, object]:
    return {name: {"condition": f"service_{state}"} for name, state in conditions.items()}
