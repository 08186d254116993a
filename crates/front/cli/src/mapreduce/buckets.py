"""A minimal S3 client for the tasks of `spark.py`, using only the standard library.

It reads the same variables, and signs and uploads in the same way, as the client in synod-s3-client.
"""

import hashlib
import hmac
import http.client
import io
import os
import re
import ssl
import time
from collections.abc import Mapping
from typing import Any
from urllib.parse import quote

TRIES = 7
PAUSE = 0.1
WITHIN = 120
PIECE = 8 << 20
PIECES_MAX = 10_000


class Refused(OSError):
    """The store refused a request, or did not respond."""

    def __init__(self, place: str, status: int, why: str) -> None:
        super().__init__(f"{place}: {why}")
        self.status = status


class Buckets:
    """An account at a store. It can be pickled and sent to other machines."""

    def __init__(self, variables: Mapping[str, str]) -> None:
        def first(*names: str) -> str:
            values = (variables.get(name, "").strip() for name in names)
            return next((value for value in values if value), "")

        self.key, self.secret = first("AWS_ACCESS_KEY_ID"), first("AWS_SECRET_ACCESS_KEY")
        self.region = first("AWS_REGION", "AWS_DEFAULT_REGION") or "us-east-1"
        endpoint = first("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL")
        endpoint = endpoint or f"https://s3.{self.region}.amazonaws.com"
        self.scheme, _, self.host = endpoint.rstrip("/").partition("://")
        self.token, self.authorities = first("AWS_SESSION_TOKEN"), first("AWS_CA_BUNDLE")

    def signed(
        self, method: str, path: str, query: str, headers: dict[str, str], body: bytes
    ) -> dict[str, str]:
        """Returns the request's headers, signed with AWS Signature Version 4."""
        date, payload = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime()), hashlib.sha256(body)
        own = {"host": self.host, "x-amz-date": date, "x-amz-content-sha256": payload.hexdigest()}
        token = {"x-amz-security-token": self.token} if self.token else {}
        headers = {**own, **token, **headers}
        names = sorted(headers)
        lines = [f"{name}:{headers[name]}" for name in names]
        request = [method, path, query, *lines, "", ";".join(names), payload.hexdigest()]
        scope = f"{date[:8]}/{self.region}/s3/aws4_request"
        hashed = hashlib.sha256("\n".join(request).encode()).hexdigest()
        key = f"AWS4{self.secret}".encode()
        for part in [*scope.split("/"), f"AWS4-HMAC-SHA256\n{date}\n{scope}\n{hashed}"]:
            key = hmac.digest(key, part.encode(), "sha256")
        shown = f"Credential={self.key}/{scope}, SignedHeaders={';'.join(names)}"
        shown = f"AWS4-HMAC-SHA256 {shown}, Signature={key.hex()}"
        return {**headers, "authorization": shown}

    def once(
        self, method: str, url: str, headers: dict[str, str], body: bytes
    ) -> tuple[int, http.client.HTTPMessage, bytes]:
        """Sends a request."""
        connection: http.client.HTTPConnection
        if self.scheme == "https":
            context = ssl.create_default_context(cafile=self.authorities or None)
            connection = http.client.HTTPSConnection(self.host, timeout=WITHIN, context=context)
        else:
            connection = http.client.HTTPConnection(self.host, timeout=WITHIN)
        try:
            connection.request(method, url, body, headers)
            answer = connection.getresponse()
            return answer.status, answer.headers, answer.read()
        finally:
            connection.close()

    def ask(
        self,
        method: str,
        place: str,
        query: dict[str, Any] | None = None,
        headers: dict[str, str] | None = None,
        body: bytes = b"",
    ) -> tuple[http.client.HTTPMessage, bytes]:
        """Sends a request for `s3://BUCKET/KEY`, and retries if the store is unavailable."""
        path = quote(place.removeprefix("s3:/"), safe="/")
        pairs = [f"{quote(n)}={quote(str(value), safe='')}" for n, value in (query or {}).items()]
        text = "&".join(sorted(pairs))
        url = f"{path}?{text}" if text else path
        for last in reversed(range(TRIES)):
            try:
                own = self.signed(method, path, text, headers or {}, body)
                status, about, answer = self.once(method, url, own, body)
            except (OSError, http.client.HTTPException) as error:
                failure = Refused(place, 503, f"{self.host} does not answer: {error}")
            else:
                if status < 300:
                    return about, answer
                told = re.search(rb"<Message>(.*?)</Message>", answer, re.DOTALL)
                why = told[1].decode("utf-8", "replace") if told else f"status {status}"
                why = "it was modified concurrently" if status == 412 else why
                failure = Refused(place, status, why)
            if last == 0 or (failure.status < 500 and failure.status != 429):
                raise failure
            time.sleep(PAUSE * 2 ** (TRIES - 1 - last))
        raise AssertionError("the last try ends the loop")

    def put(self, place: str, data: bytes) -> None:
        """Writes a small object."""
        self.ask("PUT", place, body=data)

    def upload(self, place: str, path: str) -> dict[str, Any]:
        """Uploads a file. It becomes a visible object when the job completes."""
        _, answer = self.ask("POST", place, {"uploads": ""})
        found = re.search(rb"<UploadId>(.*?)</UploadId>", answer)
        assert found, f"{place}: the store's answer cannot be read"
        upload = found[1].decode()
        tags: list[str] = []
        length = max(PIECE, -(-os.path.getsize(path) // PIECES_MAX))
        with open(path, "rb") as file:
            # An empty file gets one empty part, because an upload without parts cannot be
            # completed.
            while (piece := file.read(length)) or not tags:
                query = {"partNumber": len(tags) + 1, "uploadId": upload}
                about, _ = self.ask("PUT", place, query, body=piece)
                tags.append(str(about["etag"]).strip('"'))
        return {"id": upload, "tags": tags}


class Object(io.RawIOBase):
    """Reads an object with range requests."""

    def __init__(self, buckets: Buckets, place: str, tag: str | None) -> None:
        super().__init__()
        self.buckets, self.place, self.at = buckets, place, 0
        self.headers = {"if-match": tag} if tag else {}

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        if whence == os.SEEK_END:
            raise io.UnsupportedOperation("cannot seek from the end of an object")
        self.at = offset + (self.at if whence == os.SEEK_CUR else 0)
        return self.at

    def tell(self) -> int:
        return self.at

    def readinto(self, buffer: Any) -> int:
        view = memoryview(buffer).cast("B")
        headers = {**self.headers, "range": f"bytes={self.at}-{self.at + len(view) - 1}"}
        try:
            _, piece = self.buckets.ask("GET", self.place, headers=headers)
        except Refused as refused:
            if refused.status == 416:  # It is over.
                return 0
            raise
        view[: len(piece)] = piece
        self.at += len(piece)
        return len(piece)
