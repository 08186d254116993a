"""record.py DIR: records real clients' conversations with real servers, for `it/captures.rs`.

It needs throwaway servers on loopback without TLS, whose ports are in POSTGRES_PORT, MARIADB_PORT, MYSQL_PORT and REDIS_PORT.
The SQL servers have the user `app` with the password PLANTED, and an empty database `app`. The clients are psql, pgbench,
mariadb, mysql and redis-cli, and PyPI's psycopg, asyncpg, mysql-connector-python and redis. The format is that of `fuzz/src/calls.rs`.
"""

import asyncio
import contextlib
import importlib
import multiprocessing
import os
import select
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path

HOST = "127.0.0.1"
PLANTED = "xyzzy"
psycopg, asyncpg, connector, redis = map(importlib.import_module, ("psycopg", "asyncpg", "mysql.connector", "redis"))


def record(name: str, server: str, client: Callable[[int], object]) -> None:
    """Runs a client through a relay, and saves the longest of its connections."""
    conversations: list[bytearray] = []

    def carry(near: socket.socket) -> None:
        conversations.append(turns := bytearray())
        with near, socket.create_connection((HOST, int(os.environ[f"{server}_PORT"]))) as far, contextlib.suppress(OSError):
            while data := (source := select.select([near, far], [], [])[0][0]).recv(0x4000):
                # redis-cli begins by fetching the manual of all commands, which is too long to keep.
                if source is near and b"DOCS" in turns[:30]:
                    turns.clear()
                turns += (len(data) | (source is far) << 15).to_bytes(2, "big") + data
                (near if source is far else far).sendall(data)

    def accept() -> None:
        while True:
            threading.Thread(target=carry, args=listener.accept()[:1], daemon=True).start()

    listener = socket.create_server((HOST, 0))
    threading.Thread(target=accept, daemon=True).start()
    # Some drivers block without releasing the interpreter's lock, which the relay needs.
    process = multiprocessing.get_context("fork").Process(target=client, args=listener.getsockname()[1:], daemon=True)
    process.start()
    process.join(20)
    (Path(sys.argv[1]) / name).write_bytes(max(conversations, key=len))


def run(script: str, *command: str) -> None:
    subprocess.run(command, input=script.encode(), env=os.environ | {"PGPASSWORD": PLANTED}, stdout=subprocess.DEVNULL, check=False)


def psql(port: int) -> None:
    script = r"""
        CREATE TABLE notes (id int PRIMARY KEY, body text DEFAULT 'xyzzy');
        INSERT INTO notes VALUES (1, 'xyzzy'), (2, E'\'xyzzy'), (3, $a$ $$xyzzy $a$), (4, U&'xyzzy');
        INSERT INTO notes VALUES (1, 'xyzzy');
        SELECT 1 \; SELECT body FROM notes \; SELECT 1 / 0;
        COPY notes FROM STDIN;
5	xyzzy
\.
        COPY notes TO STDOUT;
        LISTEN xyzzy;
        NOTIFY xyzzy, 'xyzzy';
        SET application_name = xyzzy;
        ALTER ROLE app PASSWORD 'xyzzy';
        SELECT id FROM notes WHERE body = "xyzzy";
        SELECT id FROM notes WHERE body = 'a' xyzzy 'b';
        SELECT pg_terminate_backend(pg_backend_pid());
    """
    run(script, "psql", "-X", f"host={HOST} port={port} user=app")


def pgbench(mode: str, port: int) -> None:
    script = "\\set id random(1, 5)\nSELECT body FROM notes WHERE id = :id;\n"
    script += "\\startpipeline\nUPDATE notes SET body = 'xyzzy' WHERE id = :id;\nSELECT count(*) FROM notes;\n\\endpipeline\n"
    run(script, "pgbench", "-n", "-f-", "-t10", f"-M{mode}", f"host={HOST} port={port} user=app")


def with_psycopg(port: int) -> None:
    with psycopg.connect(host=HOST, port=port, user="app", password=PLANTED, autocommit=True) as db:
        # From the sixth on, it prepares the statement under a name.
        for _ in range(8):
            db.execute("SELECT id FROM notes WHERE body = %s", [PLANTED])
        db.cursor().executemany("INSERT INTO notes VALUES (%s, %s)", [(i, PLANTED) for i in range(10, 30)])
        # The server skips the third.
        with contextlib.suppress(psycopg.Error):
            db.cursor().executemany("INSERT INTO notes (id) VALUES (%s)", [(30,), (10,), (31,)])
        with db.transaction(), db.transaction(), db.cursor(PLANTED) as cursor:
            cursor.execute("SELECT body FROM notes WHERE id > %s", [1]).fetchmany(2)
        # A `COPY` in the extended protocol has two `Sync` messages and one response to them.
        db.pgconn.nonblocking = 0
        db.pgconn.exec_params(b"COPY notes FROM STDIN", [])
        db.pgconn.put_copy_data(b"40\txyzzy\n")
        db.pgconn.put_copy_end()
        while db.pgconn.get_result():
            pass
        db.execute("SET statement_timeout = 50")
        with contextlib.suppress(psycopg.Error):
            db.execute("SELECT pg_sleep(%s)", [5])


async def with_asyncpg(port: int) -> None:
    db = await asyncpg.connect(host=HOST, port=port, user="app", password=PLANTED)
    for _ in range(3):
        await db.fetchrow("SELECT id FROM notes WHERE body = $1", PLANTED)
    with contextlib.suppress(asyncpg.PostgresError):
        await db.fetch("SELECT missing FROM notes")
    await db.executemany("UPDATE notes SET body = $1", [(PLANTED,)] * 5)
    await db.close()


def sql_shell(program: str, port: int, *options: str) -> None:
    with tempfile.NamedTemporaryFile(buffering=0) as rows:
        rows.write(b"5\txyzzy\n")
        script = rf"""
            CREATE TABLE notes (id int PRIMARY KEY, body text);
            INSERT INTO notes VALUES (1, 'xyzzy'), (2, "xyzzy"), (3, _utf8mb4'xyzzy'), (4, 'a\'xyzzy');
            INSERT INTO notes VALUES (1, 'xyzzy');
            LOAD DATA LOCAL INFILE '{rows.name}' INTO TABLE notes;
            SELECT '', NULL, id FROM notes;
            SELECT id FROM notes WHERE body = 'a' xyzzy 'b';
            CREATE USER xyzzy IDENTIFIED BY 'xyzzy';
            DELIMITER //
            CREATE PROCEDURE twice() BEGIN SELECT 1; SELECT 2; END//
            DO 1; SELECT id FROM notes; SELECT missing//
            DELIMITER ;
            CALL twice();
        """
        login = ["--no-defaults", f"-h{HOST}", f"-P{port}", "-uapp", f"-p{PLANTED}"]
        run(script.replace("    ", ""), program, *login, "--force", "--local-infile", *options, "app")


def with_connector(port: int) -> None:
    with connector.connect(host=HOST, port=port, user="app", password=PLANTED, database="app", use_pure=True, ssl_disabled=True) as db:
        prepared, statement = db.cursor(prepared=True), "SELECT id, body FROM notes WHERE body = %s"
        for _ in range(3):
            prepared.execute(statement, [PLANTED])
            prepared.fetchall()
        prepared.execute("UPDATE notes SET body = %s", [PLANTED])
        with contextlib.suppress(connector.Error):
            prepared.execute("SELECT missing FROM notes WHERE id = %s", [1])
        cursor = db.cursor()
        for value in (PLANTED, 31415926, 0.5) if "MariaDB" not in db.server_info else ():
            cursor.add_attribute(f"{PLANTED}{value}", value)
        cursor.execute("DELETE FROM notes WHERE body = %s", [PLANTED])


def redis_cli(port: int) -> None:
    script = "set xyzzy xyzzy\nGET xyzzy\nLPUSH xyzzy 1\nxyzzy\nCONFIG GET xyzzy\nCONFIG xyzzy\nAUTH xyzzy\nBLPOP none 0.01\n"
    script += "EVAL \"return redis.error_reply('XYZZY a')\" 0\nCONFIG SET maxmemory 1\nSET a b\nCONFIG SET maxmemory 0\n"
    run(script, "redis-cli", "-h", HOST, "-p", str(port))


def with_redis(protocol: int, port: int) -> None:
    db = redis.Redis(connection_pool=redis.ConnectionPool(host=HOST, port=port, protocol=protocol))
    db.hset("hash", mapping={PLANTED: "-OOM \r\n" * 50, "b": ""})
    db.hgetall("hash")
    pipeline = db.pipeline(transaction=False)
    for i in range(50):
        pipeline.set(f"{PLANTED}{i}", PLANTED).mget(f"{PLANTED}{i}", "none")
    pipeline.execute()
    db.pipeline().incr("count").lpush("hash", PLANTED).execute(raise_on_error=False)
    if protocol == 3:
        # The server pushes an invalidation between two replies.
        db.execute_command("CLIENT", "TRACKING", "ON")
        db.get("count")
        db.delete("count")
    subscription = db.pubsub()
    subscription.subscribe("a", "b")
    subscription.get_message(timeout=1)
    subscription.close()


record("psql", "POSTGRES", psql)
for query_mode in ("extended", "prepared"):
    record(f"pgbench-{query_mode}", "POSTGRES", partial(pgbench, query_mode))
record("psycopg", "POSTGRES", with_psycopg)
record("asyncpg", "POSTGRES", lambda port: asyncio.run(with_asyncpg(port)))
for shell in ("mariadb", "mysql"):
    record(shell, shell.upper(), partial(sql_shell, shell))
    record(f"{shell}-connector", shell.upper(), with_connector)
record("mariadb-compressed", "MARIADB", lambda port: sql_shell("mariadb", port, "--compress", "-eSELECT 1"))
record("redis-cli", "REDIS", redis_cli)
for version in (2, 3):
    record(f"redis-py-resp{version}", "REDIS", partial(with_redis, version))
