"""A small web framework, with clients for HTTP, PostgreSQL and Redis."""

import http.client
import json
import logging
import os
import queue
import random
import re
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from scenarios.trial.programs import telemetry

VERSION = tuple(map(int, os.environ.get("APP_VERSION", "1.0").split(".")))
log = logging.getLogger("app")


@dataclass
class Request:
    path: str
    id: int
    query: dict[str, str]
    body: bytes


class HttpError(Exception):
    """Ends a request with a status, and is not logged."""

    def __init__(self, status: int) -> None:
        self.status = status


View = Callable[[Request], object]
routes: dict[tuple[str, str], View] = {}
workers = threading.Semaphore(int(os.environ.get("WEB_CONCURRENCY", "32")))


def route(method: str, pattern: str) -> Callable[[View], View]:
    def register(view: View) -> View:
        routes[method, pattern] = view
        return view

    return register


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    wbufsize = -1

    def dispatch(self) -> None:
        url = urlsplit(self.path)
        pattern = re.sub(r"\d+", "{id}", url.path)
        number = re.search(r"\d+", url.path)
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        request = Request(self.path, int(number[0]) if number else 0, dict(parse_qsl(url.query)), body)

        status, result = 404, None
        if view := routes.get((self.command, pattern)):
            attributes: dict[str, object] = {"http.request.method": self.command, "http.route": pattern, "url.path": url.path}
            with telemetry.span(f"{self.command} {pattern}", telemetry.SERVER, attributes, self.headers.get("traceparent", "")), workers:
                status, result = self.call(view, request)
                attributes["http.response.status_code"] = status

        payload = json.dumps(result, default=str).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(payload)))
        self.end_headers()
        self.wfile.write(payload)

    do_GET = do_POST = dispatch

    def call(self, view: View, request: Request) -> tuple[int, object]:
        # Healthy programs log warnings too.
        if random.random() < 0.01:
            log.warning("session %08x has expired, continuing as guest", random.getrandbits(32))
        try:
            return 200, view(request)
        except HttpError as error:
            return error.status, None
        except Exception:
            log.exception("Exception on %s [%s]", request.path, self.command)
            return 500, None

    def log_message(self, format: str, *args: Any) -> None:
        pass


class Server(ThreadingHTTPServer):
    request_queue_size = 128

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignores clients that have left."""


def set_up() -> None:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    telemetry.install()


def serve() -> None:
    set_up()
    server = Server((os.environ.get("HTTP_HOST", "0.0.0.0"), int(os.environ.get("HTTP_PORT", "8000"))), Handler)
    log.info("listening on port %d", server.server_port)
    server.serve_forever()


def fetch(url: str, timeout: float | None = 5) -> Any:
    parts = urlsplit(url)
    kind = http.client.HTTPSConnection if parts.scheme == "https" else http.client.HTTPConnection
    attributes: dict[str, object] = {"http.request.method": "GET", "url.full": url, "server.address": parts.hostname, "server.port": parts.port}
    with telemetry.span("GET", telemetry.CLIENT, attributes):
        connection = kind(parts.netloc, timeout=timeout)
        try:
            headers = {"traceparent": telemetry.traceparent()} if telemetry.traceparent() else {}
            connection.request("GET", url.split(parts.netloc, 1)[1], headers=headers)
            response = connection.getresponse()
            body = response.read()
        finally:
            connection.close()
        attributes["http.response.status_code"] = response.status

    if response.status != 200:
        raise HttpError(502)
    return json.loads(body)


def connect() -> Any:
    import psycopg2

    connection = psycopg2.connect(os.environ["DATABASE_URL"])
    connection.autocommit = True
    return connection


pool: queue.LifoQueue[Any] = queue.LifoQueue()
for _ in range(int(os.environ.get("DB_POOL", "8"))):
    pool.put(None)


@contextmanager
def pooled() -> Iterator[Any]:
    connection = pool.get()
    try:
        if connection is None or connection.closed:
            connection = connect()
        yield connection
    finally:
        pool.put(connection)


def query(statement: str, *values: object) -> list[Any]:
    server = urlsplit(os.environ["DATABASE_URL"])
    attributes: dict[str, object] = {"db.system": "postgresql", "db.statement": statement, "server.address": server.hostname, "server.port": server.port}
    with telemetry.span(statement.split()[0], telemetry.CLIENT, attributes), pooled() as connection, connection.cursor() as cursor:
        cursor.execute(statement, values or None)
        return list(cursor.fetchall()) if cursor.description else []


@cache
def redis_client() -> Any:
    from redis import Redis

    return Redis.from_url(os.environ["REDIS_URL"], decode_responses=True)


def redis(*command: object) -> Any:
    with telemetry.span(str(command[0]), telemetry.CLIENT, {"db.system": "redis", "db.statement": f"{command[0]} ?"}):
        return redis_client().execute_command(*command)


def enqueue(task: str, number: int) -> None:
    with telemetry.span("default publish", telemetry.PRODUCER, {"messaging.system": "redis", "messaging.destination.name": "default"}):
        redis("LPUSH", "queue:default", json.dumps([task, number, telemetry.traceparent()]))


def work(*tasks: Callable[[int], None]) -> None:
    """Runs queued tasks. One that a dead worker has left unfinished runs again."""
    by_name = {task.__name__: task for task in tasks}
    client = redis_client()

    def consume() -> None:
        while True:
            if not (message := client.brpoplpush("queue:default", "queue:active", 5)):
                continue
            name, number, parent = json.loads(message)
            attributes: dict[str, object] = {"messaging.system": "redis", "messaging.destination.name": "default"}
            with suppress(Exception), telemetry.span(name, telemetry.CONSUMER, attributes, parent):
                try:
                    by_name[name](number)
                except Exception:
                    log.exception("Task %s(%d) failed", name, number)
                    raise
            client.lrem("queue:active", 1, message)

    set_up()
    while client.lmove("queue:active", "queue:default", "LEFT", "RIGHT"):
        pass
    log.info("worker is ready")
    for _ in range(int(os.environ.get("CONCURRENCY", "1")) - 1):
        threading.Thread(target=consume, daemon=True).start()
    consume()
