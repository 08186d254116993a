"""scenarios.data.archive_cost SYNOD PEERS: counts a bucket's requests while PostgreSQL takes one row a second.

It runs in real time, for MINUTES (a multiple of 5). To measure another version, set TEMPLATE to its `postgres.yaml`.
"""

## needs: peers/deb/runc
## test: wal_archive_makes_few_requests

import os
import time
from collections import Counter
from pathlib import Path

from scenarios.data.protected_archive import AS_POSTGRES, archived_row, audit, install
from scenarios.data.protected_bucket import FILES, TARGET, Handler, record
from scenarios.data.replicas import inside, primary, sql
from scenarios.harness.base import ROOT, SYNOD, main, start, synod

MINUTES = int(os.environ.get("MINUTES", "5"))
TEMPLATE = Path(os.environ.get("TEMPLATE", ROOT / "deploy/postgres.yaml")).read_text()
DAYS = 30
REQUESTS_MAX = 250_000
LOSS_MAX_S = 90
COUNTS: Counter[str] = Counter()


class CountingHandler(Handler):
    def answer(self, body: bytes) -> tuple[int, bytes]:
        name = self.path.removeprefix("/bucket/").replace("%7E", "~")
        if self.command == "PUT" and name.startswith(("archives/", "receipts/")):
            COUNTS["overwritten" if name in FILES else "created"] += 1

        status, content = super().answer(body)
        kind = "LIST" if "list-type=" in name else self.command
        COUNTS.update({kind: 1, "requests": 1, "bytes up": len(body), "bytes down": 0 if kind == "HEAD" else len(content)})
        return status, content


def wal_bytes() -> int:
    return int(sql("SELECT pg_current_wal_lsn() - '0/0'"))


def in_a_month(what: str, times: float) -> Counter[str]:
    """Takes the counts since the last call. Each file that was created is later deleted, by one more request."""
    print(f"{what}: {dict(COUNTS)}")
    COUNTS.update({"DELETE": COUNTS["created"], "requests": COUNTS["created"]})

    month = Counter({name: round(count * times) for name, count in COUNTS.items()})
    COUNTS.clear()
    return month


def watch() -> float:
    """Returns the largest age of the latest moment that could be restored."""
    first = wal_bytes()
    loss = 0.0
    COUNTS.clear()

    end = time.monotonic() + MINUTES * 60
    while time.monotonic() < end:
        loss = max(loss, time.time() - record("archives/shop-db") / 1000)
        time.sleep(1)

    COUNTS["bytes to each standby"] += wal_bytes() - first
    return loss


def hourly_work() -> None:
    """Brings forward the end of a segment, and the thorough audit."""
    first = wal_bytes()
    sql("SELECT pg_switch_wal()")
    COUNTS["bytes to each standby"] += wal_bytes() - first

    audit()
    archived_row()


def test() -> None:
    install(TEMPLATE, 3, CountingHandler)
    writer = r"printf '%s\n' 'INSERT INTO rows VALUES (1) \watch 1' | psql -Xq"
    start("writer", SYNOD, "job", "exec", "shop-db", f"--task={primary()}", "--", "sh", "-c", writer)

    # Standbys archive the first segments a little later than the primary.
    time.sleep(10)

    # The first audit after the end of a segment is a thorough one, which five minutes would count twelve times.
    if record("audit"):
        audit()

    loss = watch()
    month = in_a_month(f"{MINUTES} minutes", DAYS * 24 * 60 / MINUTES)
    assert int(sql("SELECT count(*) FROM rows")) >= MINUTES * 50

    if "SEGMENT_INTERVALS" in TEMPLATE and MINUTES < 60:
        hourly_work()
        month += in_a_month("once an hour", DAYS * 24)
    overwritten = month["overwritten"]

    inside(primary(), *AS_POSTGRES, "pgbackrest", "backup", "--type=diff")
    synod("backup", "create", "--to", *TARGET)
    synod("backup", "prune", "--from", *TARGET, "--keep", "last=7")
    month += in_a_month("once a night", DAYS)

    print(f"a month: {dict(month)}\nthe largest loss: {loss:.0f} s")
    if "TEMPLATE" not in os.environ:
        assert month["requests"] <= REQUESTS_MAX and loss <= LOSS_MAX_S
        assert not overwritten


main(test)
