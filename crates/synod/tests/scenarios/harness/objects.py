"""Requests to the object store of `start_secure`, and its workers."""

import json
import os
from pathlib import Path

from scenarios.harness.base import STOP_AT_EXIT, SYNOD, run, start, synod, wait_for
from scenarios.harness.users import SECURE_ADDRESS

S3_URL = f"https://{SECURE_ADDRESS}:9000"
#: The option of a node that serves objects there.
WITH_OBJECTS = f"--listen-s3-urls={S3_URL}"


def status(url: str, *options: str) -> int:
    """Returns the status of a request. The cluster's CA may be changing, so it is not checked."""
    return int(run("curl", "-q", "-sk", "-o", "/dev/null", "-w", "%{http_code}", *options, url))


def s3(pair: str, method: str, path: str, *options: str, url: str = S3_URL) -> int:
    """Returns the status of a request that is signed with `ACCESS:SECRET`."""
    signed = ["--aws-sigv4", "aws:amz:us-east-1:s3", "-u", pair, "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
    return status(url + path, "-X", method, *signed, *options)


def pair_in(text: str) -> str:
    pair = json.loads(text)
    return f"{pair['access_key']}:{pair['secret_key']}"


def join_worker(name: str, token: str, port: int) -> None:
    # Tasks run as another user.
    Path().chmod(0o755)
    variables = {key: value for key, value in os.environ.items() if not key.startswith("SYNOD_")}
    options = [f"--name={name}", f"--data-dir={Path(name).resolve()}", f"--listen=127.0.0.1:{port}"]
    STOP_AT_EXIT.append(start(name, SYNOD, "worker", *options, env=variables | {"SYNOD_JOIN": token}))
    wait_for("the worker", lambda: name in synod("job", "nodes"))
