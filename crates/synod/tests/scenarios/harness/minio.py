"""A MinIO of the script's own, whose buckets can have Object Lock."""

import base64
import hashlib
import hmac
import http.client
import os
import time
from contextlib import closing
from urllib.parse import quote
from xml.etree import ElementTree

from scenarios.harness.base import PEERS, start, wait_for

LOCK = """<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled>
<Rule><DefaultRetention><Mode>{mode}</Mode><Days>{days}</Days></DefaultRetention></Rule></ObjectLockConfiguration>"""


class Minio:
    """Its only key has every right, so only a lock can stop it."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.key = os.urandom(8).hex()
        self.secret = os.urandom(16).hex()
        self.variables = {"AWS_ENDPOINT_URL": f"http://{address}", "AWS_ACCESS_KEY_ID": self.key, "AWS_SECRET_ACCESS_KEY": self.secret}

        name = f"minio-{self.key}"
        settings = {"MINIO_ROOT_USER": self.key, "MINIO_ROOT_PASSWORD": self.secret, "MINIO_UPDATE": "off", "MINIO_BROWSER": "off"}
        settings |= {"MINIO_CI_CD": "on", "HOME": os.getcwd(), "PATH": os.environ["PATH"]}
        start(name, PEERS / "minio-env/bin/minio", "server", "--quiet", "--address", address, os.path.abspath(name), env=settings)
        wait_for("MinIO", lambda: self.must("GET", ""), 60)

    def send(self, method: str, path: str, query: str = "", body: bytes = b"", flag: str = "") -> tuple[int, bytes]:
        """The query must be in canonical form. `flag` is a header to set to true."""
        now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        digest = hashlib.sha256(body).hexdigest()
        headers = {"host": self.address, "x-amz-date": now, "x-amz-content-sha256": digest}
        headers["content-md5"] = base64.b64encode(hashlib.md5(body).digest()).decode()
        if flag:
            headers[flag] = "true"

        path = quote(f"/{path}")
        names = ";".join(sorted(headers))
        lines = [f"{name}:{headers[name]}" for name in sorted(headers)]
        request = "\n".join([method, path, query, *lines, "", names, digest])
        scope = f"{now[:8]}/us-east-1/s3/aws4_request"
        signature = f"AWS4{self.secret}".encode()
        for part in [*scope.split("/"), f"AWS4-HMAC-SHA256\n{now}\n{scope}\n{hashlib.sha256(request.encode()).hexdigest()}"]:
            signature = hmac.digest(signature, part.encode(), "sha256")
        headers["authorization"] = f"AWS4-HMAC-SHA256 Credential={self.key}/{scope}, SignedHeaders={names}, Signature={signature.hex()}"

        with closing(http.client.HTTPConnection(self.address, timeout=60)) as connection:
            connection.request(method, f"{path}?{query}" if query else path, body, headers)
            response = connection.getresponse()
            return response.status, response.read()

    def must(self, method: str, path: str, query: str = "", body: bytes = b"", flag: str = "") -> bytes:
        status, answer = self.send(method, path, query, body, flag)
        assert status < 300, (method, path, status, answer)
        return answer

    def create_locked(self, bucket: str, mode: str = "COMPLIANCE") -> None:
        self.must("PUT", bucket, flag="x-amz-bucket-object-lock-enabled")
        self.set_retention(bucket, 2, mode)

    def set_retention(self, bucket: str, days: int, mode: str = "COMPLIANCE") -> None:
        self.must("PUT", bucket, "object-lock=", LOCK.format(mode=mode, days=days).encode())

    def versions(self, bucket: str) -> list[dict[str, str]]:
        """Returns the fields of each version that is no delete marker."""
        found: list[dict[str, str]] = []
        markers = ""
        while True:
            page = ElementTree.fromstring(self.must("GET", bucket, f"{markers}versions="))
            found += [{field.tag.rpartition("}")[2]: field.text or "" for field in one} for one in page.findall("{*}Version")]
            if page.findtext("{*}IsTruncated") != "true":
                return found

            key = quote(page.findtext("{*}NextKeyMarker", ""), safe="")
            markers = f"key-marker={key}&version-id-marker={page.findtext('{*}NextVersionIdMarker', '')}&"

    def files(self, bucket: str) -> dict[str, int]:
        """Returns the length of each current file, by its path."""
        return {f"{bucket}/{one['Key']}": int(one["Size"]) for one in self.versions(bucket) if one["IsLatest"] == "true"}

    def destroy(self, bucket: str, delete_every: int = 1) -> None:
        """Tries to delete each version, overwrites each file with as many bytes, and deletes every so many."""
        for one in self.versions(bucket):
            status, _ = self.send("DELETE", f"{bucket}/{one['Key']}", f"versionId={one['VersionId']}", flag="x-amz-bypass-governance-retention")
            assert status >= 400, f"not locked: {one}"

        for number, (path, length) in enumerate(self.files(bucket).items()):
            self.must("PUT", path, body=os.urandom(length))
            if number % delete_every == 0 or "/locks/" in path:
                self.must("DELETE", path)
