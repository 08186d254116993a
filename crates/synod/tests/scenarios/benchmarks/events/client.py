"""Reads a node's events through Loki's API, and from its Parquet files with DuckDB."""

import http.client
import json
import os
import re
import shutil
import ssl
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

import duckdb

from scenarios.harness.base import key_pair, run, wait_for

TIMEOUT_S = 600


def fetch(address: str, path: str, tls: ssl.SSLContext | None = None, **parameters: object) -> str:
    secure = tls and http.client.HTTPSConnection(address, timeout=TIMEOUT_S, context=tls)
    with closing(secure or http.client.HTTPConnection(address, timeout=TIMEOUT_S)) as connection:
        connection.request("GET", f"{path}?{urlencode(parameters)}")
        response = connection.getresponse()
        body = response.read().decode()

    assert response.status == 200, f"{address}{path} {parameters}: {response.status} {body}"
    return body


class Node:
    def __init__(self, host: str, tls: ssl.SSLContext | None = None) -> None:
        self.host = host
        self.tls = tls

    def get(self, path: str, **parameters: object) -> str:
        return fetch(f"{self.host}:2379", path, self.tls, **parameters)

    def ask(self, endpoint: str, **parameters: object) -> Any:
        return json.loads(self.get(f"/loki/api/v1/{endpoint}", **parameters))

    def complete_result(self, endpoint: str, **parameters: object) -> Any:
        answer = self.ask(endpoint, **parameters)
        assert not answer.get("warnings"), (parameters, answer["warnings"])
        return answer["data"]["result"]

    def lines(self, query: str, **parameters: object) -> list[str]:
        return [value[1] for stream in self.complete_result("query_range", query=query, **parameters) for value in stream["values"]]

    def values(self, query: str, **parameters: object) -> dict[str, float]:
        """Returns each series' value, by the values of its labels."""
        series = self.complete_result("query", query=query, **parameters)
        return {" ".join(row["metric"].values()): float(row["value"][1]) for row in series}

    def wait_for_uploads(self) -> None:
        def is_uploaded() -> bool:
            page = self.get("/metrics")
            return all(f'synod_events_bytes{{state="{state}"}} 0\n' in page for state in ("unsealed", "sealed"))

        wait_for("the sealed files in the bucket", is_uploaded, TIMEOUT_S)

    def s3(self, *arguments: str) -> str:
        os.environ["SYNOD_ENDPOINTS"] = f"{self.host}:2379"
        signed = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", ":".join(key_pair()), "--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
        return run("curl", "--silent", "--show-error", "--fail", "--fail-early", *(["--cacert", "ca.pem"] if self.tls else []), *signed, *arguments)

    def bucket_url(self) -> str:
        return f"{'https' if self.tls else 'http'}://{self.host}:9000/synod-logs"

    def files(self, prefix: str) -> dict[str, int]:
        """Returns the size of each Parquet file in the bucket."""
        sizes: dict[str, int] = {}
        while True:
            page = self.s3(f"{self.bucket_url()}?list-type=2&prefix={quote(prefix, '')}&start-after={quote(max(sizes, default='0'), '')}")
            sizes |= {key: int(size) for key, size in re.findall(r"<Key>(.*?)</Key>.*?<Size>(\d+)", page, re.DOTALL)}
            if "<IsTruncated>true" not in page:
                return {key: size for key, size in sizes.items() if key.endswith(".parquet")}

    @contextmanager
    def in_duckdb(self, application: str) -> Iterator[Any]:
        """Yields a database whose view `events` reads the application's sealed log lines."""
        directory, prefix = Path("parquet"), f"{application}/log/"

        def download() -> bool:
            shutil.rmtree(directory, ignore_errors=True)
            directory.mkdir()
            files = self.files(prefix)
            self.s3("--output-dir", str(directory), "--remote-name-all", *(f"{self.bucket_url()}/{key}" for key in files))
            # A merge may have replaced some meanwhile.
            return files == self.files(prefix)

        wait_for("the files", download, TIMEOUT_S)
        with duckdb.connect(config={"autoinstall_known_extensions": False}) as database:
            database.execute("SET enable_progress_bar = false")
            database.execute(f"CREATE VIEW events AS FROM read_parquet('{directory}/*.parquet')")
            yield database
        shutil.rmtree(directory)
