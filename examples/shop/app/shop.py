"""shop.py web|worker: POST / places an order, the worker ships it, and GET / lists the latest ones."""

import json
import logging
import signal
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import psycopg
from psycopg.rows import dict_row

# The lock keeps two processes that start together from both creating the table.
CREATE = """
    SELECT pg_advisory_xact_lock(1);
    CREATE TABLE IF NOT EXISTS orders (id bigserial PRIMARY KEY, shipped boolean NOT NULL DEFAULT false)
"""
# SKIP LOCKED gives each order to one of any number of workers.
SHIP = """
    UPDATE orders SET shipped = true
    WHERE id = (SELECT id FROM orders WHERE NOT shipped ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED)
    RETURNING id
"""


def query(statement: str) -> list[dict[str, Any]]:
    """Runs a transaction on a new connection, which after a failover leads to the new primary."""
    with psycopg.connect(connect_timeout=5, row_factory=dict_row) as connection:
        return list(connection.execute(statement))


class Orders(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.answer("SELECT * FROM orders ORDER BY id DESC LIMIT 100")

    def do_POST(self) -> None:
        self.answer("INSERT INTO orders DEFAULT VALUES RETURNING *")

    def answer(self, statement: str) -> None:
        if self.path != "/":
            return self.send_error(404)

        try:
            body = f"{json.dumps(query(statement))}\n".encode()
        except psycopg.Error:
            logging.exception("cannot answer the request")
            return self.send_error(503)

        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def web() -> None:
    ThreadingHTTPServer(("", 8000), Orders).serve_forever()


def worker() -> None:
    while True:
        try:
            while orders := query(SHIP):
                logging.info("shipped order %d", orders[0]["id"])
        except psycopg.Error:
            logging.exception("cannot ship orders")

        time.sleep(1)


# A container's first process ignores the signals for which it has no handler.
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
logging.basicConfig(level=logging.INFO)

query(CREATE)
{"web": web, "worker": worker}[sys.argv[1]]()
