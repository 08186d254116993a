"""surveys.py SYNOD PEERS: breaks sites through their databases, in ways that neither a log nor the wire explains."""

## needs: nft peers/deb/runc
## test: verdicts_quote_what_databases_know
##   alone

import contextlib
import http.client
import json
import re
import shlex
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from scenarios.harness.base import SYNOD, get, main, run, start, start_cluster, synod, wait_for
from scenarios.harness.judge import REFERENCE, build_images
from scenarios.incidents.silent_site import SITE

ARCHIVES = build_images("app", "postgres", "mariadb", "redis")
BALANCER = "198.18.0.1:8080"
PASSWORD = "not-a-secret"
#: A value in each fault's statement or command, which no verdict may contain.
VALUE = "xyzzy"


@dataclass
class Case:
    database: dict[str, Any]
    #: The code of the site's page.
    work: str
    #: Shell commands in the database's container.
    setup: str
    fault: str
    #: A pattern for the first fact.
    expected: str
    #: The start of the advised command, and the client that takes it.
    repair: str
    client: str


POSTGRES = Case(
    database={"image": "reference/postgres:1", "environment": {"POSTGRES_PASSWORD": PASSWORD}, "volumes": ["data:/var/lib/postgresql/data"]},
    work=f"""import psycopg
with psycopg.connect('host=db user=postgres password={PASSWORD}') as db:
    db.execute('SET lock_timeout = 4000')
    db.execute('SELECT pg_advisory_xact_lock(7)')""",
    setup="psql -U postgres -h 127.0.0.1 -l",
    fault=f"(echo \"SELECT pg_advisory_lock(7), '{VALUE}';\"; sleep 400) | psql -U postgres",
    expected=r"pg_advisory_lock\(\?\).* blocks \d+",
    repair="SELECT pg_terminate_backend",
    client="psql -U postgres",
)
MARIADB_CLIENT = f"mariadb -uroot -p{PASSWORD}"
MARIADB = Case(
    database={"image": "reference/mariadb:1", "environment": {"MARIADB_ROOT_PASSWORD": PASSWORD}, "volumes": ["data:/var/lib/mysql"]},
    # The image has no driver for MariaDB.
    work=r"""
with socket.create_connection(("db", 3306)) as db:
    db.recv(999)
    for number, body in (1, struct.pack("<IIB23x", 0x8201, 1 << 20, 33) + b"ann\0\0"), (0, b"\3UPDATE shop.stock SET sold = sold + 1"):
        db.sendall(bytes([len(body), 0, 0, number]) + body)
        assert db.recv(999)[4] == 0
    db.sendall(b"\1\0\0\0\1")
""",
    setup=f"""{MARIADB_CLIENT} -h 127.0.0.1 -e 'CREATE OR REPLACE DATABASE shop; CREATE TABLE shop.stock AS SELECT 0 AS sold;
        CREATE OR REPLACE USER ann; GRANT ALL ON shop.* TO ann; SET GLOBAL innodb_lock_wait_timeout = 4'""",
    fault=f"{MARIADB_CLIENT} -e \"UPDATE shop.stock SET sold = sleep(400) + length('{VALUE}')\"",
    expected=r"UPDATE shop.stock SET sold = sleep.* blocks \d+",
    repair="KILL",
    client=MARIADB_CLIENT,
)
SPIN = "local began = redis.call('TIME')[1] while redis.call('TIME')[1] - began < 1 do end"
REDIS = Case(
    database={"image": "reference/redis:1", "command": ["redis-server", "--protected-mode", "no"], "volumes": ["data:/data"]},
    work=r"""
with socket.create_connection(("db", 6379), 0.4) as db:
    db.sendall(b"*1\r\n$4\r\nPING\r\n")
    assert db.recv(99) == b"+PONG\r\n"
""",
    setup="redis-cli PING",
    fault=f'timeout 400 sh -c "while redis-cli -e EVAL \\"{SPIN}\\" 0 {VALUE}; do :; done"',
    expected=r"EVAL.* slow log",
    repair="ACL SETUSER",
    client="redis-cli",
)
SCRIPT = replace(REDIS, fault=f"redis-cli EVAL 'while true do end' 0 {VALUE}", expected="a script is still running", repair="SCRIPT KILL")
CASES = {"pg": POSTGRES, "maria": MARIADB, "redis": REDIS, "lua": SCRIPT}


def shell(service: str, command: str) -> str:
    return synod("job", "exec", service, "--", "sh", "-c", command, input="")


def was_surveyed(service: str) -> bool:
    return "cmdstat_slowlog" in shell(service, "redis-cli INFO commandstats")


def visit(name: str) -> None:
    following = threading.Timer(1, visit, [name])
    following.daemon = True
    following.start()

    with contextlib.suppress(OSError, AssertionError, http.client.HTTPException):
        get(BALANCER, "/buy", f"{name}.example")


def serves(name: str) -> bool:
    for _ in range(5):
        get(BALANCER, "/buy", f"{name}.example")
        time.sleep(0.3)
    return True


def deploy(name: str) -> None:
    case = CASES[name]
    web = {"image": "reference/app:1", "command": ["python3", "-c", SITE], "environment": {"WORK": case.work}}
    services = {"web": web | {"x-synod": {"hosts": [f"{name}.example"], "port": 8000}}, "db": case.database}
    if case is REDIS:
        services["private"] = case.database | {"volumes": ["private:/data"], "environment": {"SYNOD_SURVEY_DATABASE": "off"}}

    common = {"pull_policy": "never", "restart": "always"}
    project = {"name": name, "services": {key: common | service for key, service in services.items()}, "volumes": {"data": {}, "private": {}}}
    Path(name).mkdir()
    Path(name, "compose.yaml").write_text(json.dumps(project))
    synod("deploy", "compose.yaml", "--min-healthy-time=1s", cwd=name)

    wait_for(f"the database of {name}", lambda: [shell(f"{name}-db", f"PGPASSWORD={PASSWORD} {case.setup}")], 90)
    wait_for(f"the site {name}", lambda: [get(BALANCER, "/buy", f"{name}.example")], 60)
    visit(name)


def test() -> None:
    [machine] = start_cluster(1, "--jobs", "--job-offer=cores=16,memory=32GiB", is_apart=True)
    start("balancer", *machine.enter, SYNOD, "proxy", f"--listen={BALANCER}")
    run(sys.executable, REFERENCE / "push.py", f"{machine.address}:9000", *ARCHIVES, input=synod("object", "key", "--output=json"))
    with ThreadPoolExecutor(len(CASES)) as pool:
        list(pool.map(deploy, CASES))

    # The diagnosis needs to know the usual requests.
    time.sleep(60)
    shell("redis-db", "redis-cli CONFIG RESETSTAT")
    time.sleep(20)
    assert not was_surveyed("redis-db"), synod("explain", check=False)

    for name, case in CASES.items():
        start(f"fault-{name}", SYNOD, "job", "exec", f"{name}-db", "--", "sh", "-c", case.fault)

    remedies: dict[str, str] = {}

    def are_all_explained() -> bool:
        time.sleep(3)
        text = synod("explain", "--output=json")
        assert VALUE not in text, text

        for incident in json.loads(text)["incidents"]:
            name = incident["node"].removesuffix("-db")
            if name in CASES and any(re.search(CASES[name].expected, fact) for fact in incident.get("top_facts", [])[:1]):
                remedies[name] = incident["remedy"]
        return len(remedies) == len(CASES)

    try:
        wait_for("the verdicts", are_all_explained, 150)
    finally:
        print(synod("explain", check=False))

    assert VALUE not in synod("explain", "--output=json")
    assert was_surveyed("redis-db") and not was_surveyed("redis-private")

    print(f"all are explained at {time.time():.0f}")
    for name, case in CASES.items():
        [command] = re.findall(f"`({case.repair}[^`]*)`", remedies[name])
        print(command, shell(f"{name}-db", f"echo {shlex.quote(command)} | {case.client}"))
        wait_for(f"the repair of {name}", partial(serves, name), 15)


main(test)
