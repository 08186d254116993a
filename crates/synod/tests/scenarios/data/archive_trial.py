"""scenarios.data.archive_trial SYNOD PEERS [CASE...]: the open segment of a single replica is restored, and trials replay it."""

## needs: peers/deb/runc
## test: trials_and_restores_replay_the_open_segment

import re
import time
from typing import Any

from scenarios.data.protected_archive import archived_row, install
from scenarios.data.protected_bucket import FILES, TARGET, Handler, record
from scenarios.data.replicas import VOLUME, sql
from scenarios.harness.base import ROOT, main, synod
from scenarios.harness.cases import paste, run_cases

RESTORE = ["volume", "restore", VOLUME, "--from", *TARGET]
SEGMENT = "SELECT pg_walfile_name(pg_current_wal_insert_lsn())"


def in_the_open_segment(statement: str) -> str:
    """Returns a moment after a statement that is in no whole segment."""
    for _ in range(5):
        segment = sql(SEGMENT)
        sql(statement)
        moment = archived_row()
        if sql(SEGMENT) == segment:
            return moment
    raise AssertionError("each report has ended the segment")


def replay() -> Any:
    print(synod("backup", "trial", "--from", *TARGET, check=False))
    [found] = (volume["last"] for volume in record("trials")["volumes"] if volume["kind"] == "wal")
    return found


def trial() -> None:
    """The service's own check passes only with a row that is younger than the backup."""
    in_the_open_segment("INSERT INTO rows VALUES (42)")
    passed = replay()
    assert passed["outcome"] == "passed" and "was replayed to" in passed["notes"][0], passed

    [dump] = (volume["last"] for volume in record("trials")["volumes"] if volume["kind"] == "dump")
    assert dump["outcome"] == "partial" and "without its failover manager" in dump["notes"][0], dump

    listed = synod("backup", "list", "--from", *TARGET, check=False)
    assert "(wal): base backup" in listed and "without a WAL archive" not in listed, listed


def damage() -> None:
    """Only pgBackRest knows that the base backup needs this file."""
    name = max(name for name in list(FILES) if name.endswith("F/bundle/1"))
    content = FILES.pop(name)
    try:
        failed = replay()
    finally:
        FILES[name] = content
    assert failed["outcome"] == "failed" and "exited" in failed["notes"][0], failed


def rows() -> None:
    """The manual's command brings back deleted rows, and leaves newer ones and their sequence alone."""
    sql("CREATE TABLE orders (id serial PRIMARY KEY, n int); INSERT INTO orders (n) SELECT generate_series(1, 500)")
    moment = in_the_open_segment("UPDATE orders SET n = id")
    sql("DELETE FROM orders WHERE id <= 137; INSERT INTO orders (n) VALUES (0)")
    synod(*RESTORE, "--time", moment)

    copy = "db-at-" + moment[11:19].replace(":", "")
    manual = (ROOT / "docs/guides/restore.md").read_text().replace("\\\n", "")
    [command] = re.findall(r"\n    (synod exec .*pg_dump.*)", manual)
    assert paste(f"`{command}`".replace("db-at-140530", copy).replace(" -T ", " -T -p shop ")) == 1

    synod("job", "stop", f"shop-{copy}")
    assert sql("INSERT INTO orders (n) VALUES (0); SELECT count(*), max(id) FROM orders") == "502|502"


def replace() -> None:
    moment = in_the_open_segment("INSERT INTO rows VALUES (2)")
    count = sql("SELECT count(*) FROM rows")
    sql("DROP TABLE rows")

    synod(*RESTORE, "--time", moment, "--replace")
    assert sql("SELECT count(*) FROM rows") == count


def test() -> None:
    # Only a replay leaves the file `reached`.
    check = "[ ! -e /var/lib/postgresql/data/reached ] || psql -Atc 'SELECT id FROM rows' | grep -x 42"
    template = (ROOT / "deploy/postgres.yaml").read_text().replace("INTERVAL = 60", "INTERVAL = 6")
    template = template.replace("synchronous_mode: quorum", "synchronous_mode: false")
    template = template.replace("synchronous_mode_strict: true", "synchronous_mode_strict: false")
    template = template.replace("PGBACKREST_STANZA: db", f'PGBACKREST_STANZA: db\n      SYNOD_BACKUP_CHECK: "{check}"')
    install(template, 1, Handler)

    # The end of a base backup is rounded up.
    time.sleep(1)
    synod("backup", "create", "--to", *TARGET)
    run_cases(trial, damage, rows, replace)


main(test)
