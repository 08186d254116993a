"""Tiny images under the names that Compose files declare. Docker Compose reads the files, so that Synod's reading is judged."""

import gzip
import hashlib
import io
import json
import posixpath
import tarfile
import zlib
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any

from reference.push import MEDIA_TYPE, Registry

from scenarios.harness.base import run

PROGRAM = "/standin"
Service = dict[str, Any]


def layer(files: dict[str, bytes], links: set[str]) -> bytes:
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for path, content in files.items():
            entry = tarfile.TarInfo(path.lstrip("/"))
            entry.size, entry.mode = len(content), 0o755
            tar.addfile(entry, io.BytesIO(content))
        for path in sorted(links):
            entry = tarfile.TarInfo(path.lstrip("/"))
            entry.type, entry.linkname = tarfile.SYMTYPE, PROGRAM
            tar.addfile(entry)
    return archive.getvalue()


@cache
def program() -> bytes:
    run("cc", "-static", "-Os", "-s", "-o", "standin", Path(__file__).with_name("standin.c"))
    return Path("standin").read_bytes()


def stored_name(image: str) -> tuple[str, str]:
    """Returns the repository and the tag in the cluster's registry. No stand-in can have a declared digest."""
    name = image.split("@")[0].removeprefix("docker.io/").removeprefix("library/")
    repository, colon, tag = name.rpartition(":")
    return (repository, tag) if colon and "/" not in tag else (name, "latest")


@dataclass
class StandIns:
    """The images of several projects. They share one layer, which has every program and user that a file names."""

    programs: set[str] = field(default_factory=lambda: {"/bin/sh", "/bin/bash", "/usr/bin/env"})
    users: set[str] = field(default_factory=set)
    variables: dict[tuple[str, str], dict[str, set[str]]] = field(default_factory=dict)

    def add(self, application: str, services: dict[str, Service]) -> None:
        waits = [wait for service in services.values() for wait in service.get("depends_on", {}).items()]
        one_offs = {name for name, wait in waits if wait["condition"] == "service_completed_successfully"}
        for name, service in services.items():
            image = stored_name(service.get("image") or f"{application}-{name}".lower())
            variables = self.variables.setdefault(image, {"TCP_PORTS": set(), "UDP_PORTS": set(), "ONE_OFFS": set()})
            for port in service.get("ports", []):
                variables[f"{port['protocol'].upper()}_PORTS"].add(str(port["target"]))
            variables["TCP_PORTS"].update(filter(str.isdigit, service.get("expose", [])))
            entrypoint, check = service.get("entrypoint"), service.get("healthcheck", {}).get("test", [])
            words = ([PROGRAM] if entrypoint is None else entrypoint) + (service.get("command") or [])
            if name in one_offs:
                variables["ONE_OFFS"].add(f"{zlib.adler32(''.join(word.replace('$$', '$') for word in words[1:]).encode()):08x}")
            for word in words[:1] + (check[1:2] if check[:1] == ["CMD"] else []):
                self.programs.add(posixpath.normpath(posixpath.join(service.get("working_dir", "/") if "/" in word else "/bin", word)))
            self.users.update(part for part in service.get("user", "").split(":") if part and not part.isdigit())

    def push(self, registry: Registry) -> None:
        users = list(enumerate(["root", *sorted(self.users - {"root"})]))
        passwd = "".join(f"{name}:x:{number}:{number}::/:/bin/sh\n" for number, name in users)
        group = "".join(f"{name}:x:{number}:\n" for number, name in users)
        files = layer({PROGRAM: program(), "/etc/passwd": passwd.encode(), "/etc/group": group.encode()}, self.programs - {PROGRAM})
        shared = registry.upload("standin", gzip.compress(files), "layer.v1.tar+gzip")
        platform = {"os": "linux", "architecture": run("dpkg", "--print-architecture").strip()}
        rootfs = {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(files).hexdigest()}"]}
        media_type = f"{MEDIA_TYPE}.manifest.v1+json"
        for (name, tag), variables in self.variables.items():
            env = ["PATH=/bin", *(f"{key}={' '.join(sorted(values))}" for key, values in variables.items())]
            config = json.dumps({**platform, "rootfs": rootfs, "config": {"Entrypoint": [PROGRAM], "Env": env}})
            registry.send("POST", f"/v2/{name}/blobs/uploads/?mount={shared['digest']}&from=standin", b"", "text/plain")
            stored = registry.upload(name, config.encode(), "config.v1+json")
            manifest = {"schemaVersion": 2, "mediaType": media_type, "config": stored, "layers": [shared]}
            registry.send("PUT", f"/v2/{name}/manifests/{tag}", json.dumps(manifest).encode(), media_type)
