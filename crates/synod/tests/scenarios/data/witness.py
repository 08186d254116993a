"""witness.py FILE: commits rows on every replica that takes them, and records each acknowledgement.

It runs on every machine, so it also reaches a primary that is cut off. A line has the row's key, the
timeline of the server that committed it, and the times of the request and of the answer.
"""

import os
import sys
import threading
import time
import uuid

import psycopg

INSERT = "INSERT INTO witness VALUES (%s) RETURNING left(pg_walfile_name(pg_current_wal_lsn()), 8)"


def write_to(host: str) -> None:
    address = f"host={host} user=postgres password={os.environ['DB_PASSWORD']} connect_timeout=3"
    while True:
        try:
            with psycopg.connect(address, autocommit=True) as connection:
                while True:
                    time.sleep(0.2)
                    if connection.execute("SELECT pg_is_in_recovery()").fetchone()[0]:
                        continue
                    key, started = uuid.uuid4().hex, time.time()
                    [timeline] = connection.execute(INSERT, [key]).fetchone()
                    with open(sys.argv[1], "a") as file:
                        file.write(f"{key} {int(timeline, 16)} {started} {time.time()}\n")
        except psycopg.Error:
            time.sleep(0.5)


for number in range(3):
    threading.Thread(target=write_to, args=[f"shop-db-{number}"]).start()
