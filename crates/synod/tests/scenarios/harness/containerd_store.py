"""containerd_store.py DOCKER ARGUMENT...: a stand-in for the client of an engine with containerd's image store.

It passes its arguments to the real client of an older engine, and changes what it says about images. The rules
are those of `daemon/inspect.go` and `daemon/containerd/image*.go` in moby/moby:

- An image's ID is the digest of its index, which also lists an attestation with the time of the build.
- A container has that ID, and its manifest in `ImageManifestDescriptor`.
- An image is found only by a name, or by the digest of an index that has a name. A build takes the name, and
  leaves no dangling image (`daemon/internal/builder-next/exporter/wrapper.go`).
- `docker save` writes an OCI layout with compressed layers, and a `manifest.json` for the default platform.

All containers stem from the first build. STAND_IN_BUILD is the number of the latest.
"""

import gzip
import hashlib
import io
import json
import os
import subprocess
import sys
import tarfile
from typing import Any

DOCKER, *ARGUMENTS = sys.argv[1:]
BUILD = int(os.environ["STAND_IN_BUILD"])
OCI = "application/vnd.oci.image"
PLATFORM = {"architecture": "amd64", "os": "linux"}


def real(*arguments: str) -> bytes:
    done = subprocess.run([DOCKER, *arguments], stdout=subprocess.PIPE, check=False)
    if done.returncode:
        sys.exit(done.returncode)
    return done.stdout


def path_of(descriptor: dict[str, Any]) -> str:
    return f"blobs/{descriptor['digest'].replace(':', '/')}"


class Image:
    """One build of an image of the real engine."""

    def __init__(self, real_id: str, build: int) -> None:
        self.real_id = real_id
        self.files: dict[str, bytes] = {}
        with tarfile.open(fileobj=io.BytesIO(real("save", real_id))) as tar:
            saved = {member.name: file.read() for member in tar if (file := tar.extractfile(member))}
        [listed] = json.loads(saved["manifest.json"])

        config = self.add("config.v1+json", saved[listed["Config"]])
        layers = [self.add("layer.v1.tar+gzip", gzip.compress(saved[name], 1, mtime=0)) for name in listed["Layers"]]
        self.manifest = self.add_document("manifest", config=config, layers=layers) | {"platform": PLATFORM}

        provenance = self.add("config.v1+json", json.dumps({"build": build}).encode())
        attestation = self.add_document("manifest", config=provenance, layers=[])
        attestation["platform"] = {"architecture": "unknown", "os": "unknown"}
        self.index = self.add_document("index", manifests=[self.manifest, attestation])

        listing = [{"Config": path_of(config), "RepoTags": None, "Layers": [path_of(layer) for layer in layers]}]
        self.files["manifest.json"] = json.dumps(listing).encode()
        self.files["index.json"] = json.dumps({"schemaVersion": 2, "manifests": [self.index]}).encode()
        self.files["oci-layout"] = b'{"imageLayoutVersion":"1.0.0"}'

    def add(self, kind: str, data: bytes) -> dict[str, Any]:
        descriptor = {"mediaType": f"{OCI}.{kind}", "digest": f"sha256:{hashlib.sha256(data).hexdigest()}", "size": len(data)}
        self.files[path_of(descriptor)] = data
        return descriptor

    def add_document(self, kind: str, **fields: object) -> dict[str, Any]:
        document = {"schemaVersion": 2, "mediaType": f"{OCI}.{kind}.v1+json", **fields}
        return self.add(f"{kind}.v1+json", json.dumps(document).encode())


def resolve(reference: str) -> Image:
    is_digest = reference.startswith("sha256:")
    named = real("images", "--quiet", "--no-trunc", "--filter=dangling=false", *([] if is_digest else [reference]))
    for real_id in named.decode().split():
        image = Image(real_id, BUILD)
        if not is_digest or image.index["digest"] == reference:
            return image
    sys.exit(f"Error response from daemon: No such image: {reference}")


def answer() -> None:
    match ARGUMENTS:
        case ["container", "inspect", *_]:
            containers = json.loads(real(*ARGUMENTS))
            images = {real_id: Image(real_id, 1) for real_id in {container["Image"] for container in containers}}
            for container in containers:
                image = images[container["Image"]]
                container |= {"Image": image.index["digest"], "ImageManifestDescriptor": image.manifest}
                del container["GraphDriver"]
            print(json.dumps(containers))
        case ["image", "inspect", reference]:
            image = resolve(reference)
            [details] = json.loads(real("image", "inspect", image.real_id))
            print(json.dumps([details | {"Id": image.index["digest"], "Descriptor": image.index}]))
        case ["save", reference]:
            files = resolve(reference).files
            with tarfile.open(fileobj=sys.stdout.buffer, mode="w|") as tar:
                for name, data in sorted(files.items()):
                    member = tarfile.TarInfo(name)
                    member.size, member.mode = len(data), 0o444
                    tar.addfile(member, io.BytesIO(data))
        case _:
            os.execv(DOCKER, [DOCKER, *ARGUMENTS])


answer()
