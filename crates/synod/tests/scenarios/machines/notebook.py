"""notebook.py rows|files: stores the path of each POST, in PostgreSQL or in a volume. A GET lists them."""

import os
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import psycopg


def rows(key: str | None) -> list[str]:
    with psycopg.connect("host=db user=postgres password=secret connect_timeout=3", autocommit=True) as connection:
        found = connection.execute("INSERT INTO notes VALUES (%s) RETURNING key", [key]) if key else connection.execute("TABLE notes")
        return [row[0] for row in found]


def files(key: str | None) -> list[str]:
    if key:
        os.mkdir(f"/data/{key}")
    return [key] if key else os.listdir("/data")


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        try:
            status, body = 200, " ".join({"rows": rows, "files": files}[sys.argv[1]](self.path[1:] if self.command == "POST" else None))
        except psycopg.errors.UndefinedTable as error:
            # The table is created after the first release, which a server error would fail.
            status, body = 404, str(error)
        except psycopg.Error as error:
            status, body = 500, str(error)
        self.send_response(status)
        self.send_header("Content-Length", str(len(body.encode())))
        self.end_headers()
        self.wfile.write(body.encode())

    do_POST = do_GET

    def log_message(self, *_: object) -> None:
        pass


ThreadingHTTPServer(("", 8000), Handler).serve_forever()
