"""push.py [https://]HOST:PORT ARCHIVE...: pushes archives from `images.py` to a cluster's registry.

It needs no Docker. Standard input is the output of `synod object key --output=json`.
"""

import base64
import hashlib
import http.client
import json
import sys
import tarfile
from urllib.parse import urlsplit

MEDIA_TYPE = "application/vnd.oci.image"


class Registry:
    def __init__(self, address: str, user: str, password: str) -> None:
        self.address = address.removeprefix("https://")
        is_plain = self.address == address
        self.connect = http.client.HTTPConnection if is_plain else http.client.HTTPSConnection
        self.login = base64.b64encode(f"{user}:{password}".encode()).decode()

    def send(self, method: str, path: str, body: bytes, media_type: str) -> str:
        """Returns the response's location."""
        connection = self.connect(self.address, timeout=600)
        headers = {"Authorization": f"Basic {self.login}", "Content-Type": media_type}
        connection.request(method, path, body, headers)
        response = connection.getresponse()
        if response.status not in (201, 202):
            sys.exit(f"{method} {path}: {response.status} {response.read().decode()}")
        return response.getheader("Location", "")

    def upload(self, name: str, blob: bytes, kind: str) -> dict[str, object]:
        """Uploads a blob, and returns its descriptor."""
        digest, binary = f"sha256:{hashlib.sha256(blob).hexdigest()}", "application/octet-stream"
        upload = urlsplit(self.send("POST", f"/v2/{name}/blobs/uploads/", b"", binary))
        query = "&".join(filter(None, [upload.query, f"digest={digest}"]))
        self.send("PUT", f"{upload.path}?{query}", blob, binary)
        return {"mediaType": f"{MEDIA_TYPE}.{kind}", "digest": digest, "size": len(blob)}

    def push(self, archive: str) -> None:
        with tarfile.open(archive) as tar:
            files = {one.name: file.read() for one in tar if (file := tar.extractfile(one))}
        [image] = json.loads(files["manifest.json"])
        name, tag = image["RepoTags"][0].split(":")
        media_type = f"{MEDIA_TYPE}.manifest.v1+json"
        manifest = {
            "schemaVersion": 2,
            "mediaType": media_type,
            "config": self.upload(name, files[image["Config"]], "config.v1+json"),
            "layers": [self.upload(name, files[one], "layer.v1.tar+gzip") for one in image["Layers"]],
        }
        self.send("PUT", f"/v2/{name}/manifests/{tag}", json.dumps(manifest).encode(), media_type)


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    pair = json.load(sys.stdin)
    registry = Registry(sys.argv[1], pair["access_key"], pair["secret_key"])
    for path in sys.argv[2:]:
        registry.push(path)
