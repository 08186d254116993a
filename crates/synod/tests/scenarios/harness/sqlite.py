"""A service whose SQLite database has its latest commits only in its write-ahead log."""

from collections.abc import Callable
from pathlib import Path

from scenarios.harness.base import wait_for
from scenarios.harness.boxes import IDLE

SQLITE = Path("/usr/bin/sqlite3")
CLIENT = "sqlite3 -cmd '.timeout 20000' /app/app.db"
#: The connection stays open, and is killed with the container, so nothing moves the log into the database.
HOLDER = (
    "(echo 'PRAGMA journal_mode=WAL; CREATE TABLE IF NOT EXISTS t(n); SELECT * FROM t;';"
    f" echo '.once /ready'; echo 'SELECT 1;'; sleep 900) | {CLIENT} & {IDLE}"
)


def query(execute: Callable[[str], str], statement: str = "") -> list[str]:
    """Runs a statement with a function that runs scripts in the container, and returns all rows."""
    wait_for("the database", lambda: execute("cat /ready"), 60)
    return execute(f"{CLIENT} '{statement}; SELECT n FROM t'").split()
