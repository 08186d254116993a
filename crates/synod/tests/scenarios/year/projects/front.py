"""front.py redis|rabbitmq: a web service that keeps notes in Redis, or in a queue of RabbitMQ.

A POST stores its body, and is answered when both servers have it. `GET /notes` lists all notes.
"""

import random
import sys
import traceback
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pika
import redis


class Redis:
    def __init__(self) -> None:
        sentinels = redis.Sentinel([(f"sentinel{number}", 26379) for number in (1, 2, 3)], socket_timeout=4)
        self.master = sentinels.master_for("main")

    def add(self, note: bytes) -> None:
        commands = self.master.pipeline(transaction=False)
        commands.mset({f"page:{number}": note for number in range(100)})
        *_, replicas = commands.sadd("notes", note).wait(1, 3000).execute()
        if not replicas:
            raise ConnectionError("no replica has confirmed the write")

    def notes(self) -> list[bytes]:
        return list(self.master.smembers("notes"))


class RabbitMQ:
    def connect(self) -> Any:
        hosts = random.sample(["rabbit1", "rabbit2"], 2)
        return pika.BlockingConnection([pika.ConnectionParameters(host, blocked_connection_timeout=5) for host in hosts])

    def add(self, note: bytes) -> None:
        with self.connect() as connection:
            channel = connection.channel()
            channel.queue_declare("notes", durable=True, arguments={"x-queue-type": "quorum"})
            channel.confirm_delivery()
            channel.basic_publish("", "notes", note, mandatory=True)

    def notes(self) -> list[bytes]:
        """Acknowledges no message, so all return to the queue."""
        with self.connect() as connection:
            channel = connection.channel()
            return list(iter(lambda: channel.basic_get("notes")[2], None))


STORE = Redis() if sys.argv[1] == "redis" else RabbitMQ()


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.respond(lambda: b"\n".join(STORE.notes()) if self.path == "/notes" else b"Notes")

    def do_POST(self) -> None:
        self.respond(lambda: STORE.add(self.rfile.read(int(self.headers["Content-Length"]))))

    def respond(self, work: Callable[[], bytes | None]) -> None:
        try:
            status, body = 200, work() or b""
        except Exception as error:
            traceback.print_exc()
            status, body = 500, repr(error).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


ThreadingHTTPServer(("", 8000), Handler).serve_forever()
