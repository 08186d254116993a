"""Writes to two volumes without a pause, through SQLite and through a mapping."""

import mmap
import os
import sqlite3
import sys
import time
from pathlib import Path

PAGES = 2048
acknowledged = Path(sys.argv[1])
database = sqlite3.connect(Path(os.environ["SYNOD_VOLUME_ROWS"], "db"))
database.execute("CREATE TABLE IF NOT EXISTS rows (id INTEGER PRIMARY KEY, filler BLOB)")
with Path(os.environ["SYNOD_VOLUME_PAGES"], "map").open("a+b") as file:
    file.truncate(PAGES * mmap.PAGESIZE)
    pages = mmap.mmap(file.fileno(), 0)
while True:
    with database:
        row = database.execute("INSERT INTO rows VALUES (NULL, randomblob(500))").lastrowid or 0
    # At any moment, the first pages have this number, and the others the one before it.
    for page in range(PAGES):
        pages[page * mmap.PAGESIZE : page * mmap.PAGESIZE + 8] = row.to_bytes(8, "big")
    with acknowledged.open("a") as log:
        log.write(f"{row}\n")
    time.sleep(0.005)
