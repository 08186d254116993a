"""scenarios.data.protected_bucket SYNOD PEERS [PHASE...]: scheduled backups in a bucket that is locked, or emptied."""

## test: backups_survive_a_protected_bucket_and_an_emptied_one

import json
import os
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

from scenarios.harness.base import SCALE, SYNOD, main, start_cluster, synod, wait_for

URL = "http://127.0.0.1:8099"
TARGET = ["s3://bucket", "--key-file=backup.key"]
KEEP = "last=1,min-age=0s,before-shrink=0s"
FILES: dict[str, bytes] = {}
MESSAGES: list[bytes] = []
LOCKED = threading.Event()


def listing(prefix: str, is_recursive: bool) -> bytes:
    entries = set()
    for name, content in FILES.copy().items():
        if not name.startswith(prefix):
            continue
        child, slash, _ = name.removeprefix(prefix).partition("\0" if is_recursive else "/")
        facts = f"<Key>{name}</Key><Size>{len(content)}</Size><LastModified>2026-01-01T00:00:00Z</LastModified>"
        entries.add(f"<CommonPrefixes><Prefix>{prefix}{child}/</Prefix></CommonPrefixes>" if slash else f"<Contents>{facts}</Contents>")
    return f"<ListBucketResult>{''.join(sorted(entries))}</ListBucketResult>".encode()


class Handler(BaseHTTPRequestHandler):
    """Serves a bucket, and takes the chat's messages."""

    def answer(self, body: bytes) -> tuple[int, bytes]:
        url = urlsplit(self.path)
        name = unquote(url.path).removeprefix("/bucket/")
        if self.command == "POST":
            MESSAGES.append(body)
        elif self.command == "PUT":
            if LOCKED.is_set() and name in FILES:
                return 409, b""
            FILES[name] = body
        elif self.command == "DELETE":
            if LOCKED.is_set():
                return 403, b""
            FILES.pop(name, None)
        elif url.query.startswith(("versions", "object-lock")):
            return 501, b""
        elif url.query:
            return 200, listing(parse_qs(url.query).get("prefix", [""])[0], "delimiter" not in url.query)
        else:
            content = FILES.get(name)
            return (404, b"") if content is None else (200, content)
        return 200, b""

    def serve(self) -> None:
        status, body = self.answer(self.rfile.read(int(self.headers.get("Content-Length", "0"))))
        self.send_response(status)
        self.send_header("ETag", '"1"')
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = serve

    def log_message(self, *_: object) -> None:
        pass


def record(name: str) -> Any:
    return json.loads(synod("get", "--print-value-only", f"synod/backup/{name}").strip() or "{}")


def backups() -> list[str]:
    return [json.loads(line)["id"] for line in synod("backup", "list", "--from", *TARGET, "--output=json").splitlines()]


def assert_restores(backup: str) -> None:
    synod("del", "greeting")
    synod("backup", "recover", "--from", *TARGET, "--backup", backup, "--prefix=greeting")
    assert synod("get", "--print-value-only", "greeting").strip() == "hello"


def locked() -> None:
    LOCKED.set()
    synod("backup", "create", "--to", *TARGET)
    status = subprocess.call([str(SYNOD), "backup", "prune", "--from", *TARGET, "--keep", KEEP])
    synod("backup", "create", "--to", *TARGET, timeout=15 * SCALE)
    assert status == 77, status

    # Without its record, the schedule runs each step at once.
    synod("del", "synod/backup/runs")
    wait_for("the next night", lambda: "prune" in record("runs"))
    assert not any(step["failed"] for step in record("runs").values()), record("runs")
    assert len(backups()) == 4
    for backup in backups()[1:]:
        assert_restores(backup)

    LOCKED.clear()
    synod("backup", "prune", "--from", *TARGET, "--keep", KEEP)
    assert len(backups()) == 1 and not any(name.startswith("locks/") for name in FILES), list(FILES)


def emptied() -> None:
    lost = record("last")["id"]
    wait_for("an audit", lambda: record("audit").get("last_backup") == lost)
    assert "lost files" not in synod("doctor", check=False)

    FILES.clear()
    # This saves the five minutes until the next audit.
    synod("put", "synod/backup/audit", json.dumps(record("audit") | {"checked_ms": 0}))
    [replacement] = wait_for("a new backup", backups)
    assert_restores(replacement)

    wait_for("the warning", lambda: f"backup {lost}, and now has a replacement" in synod("doctor", check=False))
    wait_for("the message", lambda: "The backup target has lost the last backup" in str(MESSAGES), 150)
    assert backups() == [replacement]


def test() -> None:
    server = ThreadingHTTPServer(("127.0.0.1", 8099), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    os.environ.update(AWS_ENDPOINT_URL=URL, AWS_ACCESS_KEY_ID="id", AWS_SECRET_ACCESS_KEY="secret")

    synod("backup", "key", "backup.key")
    start_cluster(1, f"--backup-to={TARGET[0]}", "--backup-key-file=backup.key", "--backup-schedule=@yearly", f"--backup-keep={KEEP}")
    wait_for("the first night", lambda: "prune" in record("runs"))
    synod("notify", "add", "ops", f"{URL}/chat")
    synod("put", "greeting", "hello")
    synod("backup", "check", "--from", *TARGET)

    for phase in (locked, emptied):
        if phase.__name__ in sys.argv[3:] or not sys.argv[3:]:
            phase()


if __name__ == "__main__":
    main(test)
