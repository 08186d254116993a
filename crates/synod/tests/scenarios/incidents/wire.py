"""wire.py SYNOD PEERS [lookup,refuse,drop,fcgi,pg,maria,sqlite]: breaks quiet sites at once, and reads their causes in `synod explain`.

Each site is an application of its own, gets a request every ten seconds, and logs nothing."""

## needs: nft peers/deb/runc
## test: verdicts_name_failed_lookups_and_connections_and_the_holders_of_locks

import contextlib
import http.client
import json
import re
import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from scenarios.harness.base import SYNOD, get, main, run, start, start_cluster, synod, wait_for
from scenarios.harness.judge import OUTSIDE, REFERENCE, build_images
from scenarios.incidents.silent_site import SITE

ARCHIVES = build_images("app", "postgres", "mariadb", "nginx")
BALANCER, PASSWORD = "198.18.0.1:8080", "not-a-secret"
PORTS = {"lookup": 7002, "refuse": 7003, "drop": 7004}
BROKEN = threading.Event()
WORK = {name: f"socket.create_connection(('{name}.test', {port}), 4).close()" for name, port in PORTS.items()}
WORK["sqlite"] = "sqlite3.connect('/tmp/site.db', 3).execute('BEGIN IMMEDIATE').connection.close()"
CONNECT = f"psycopg.connect('host=db user=postgres password={PASSWORD} sslmode=disable')"
WORK["pg"] = f"import psycopg\nwith {CONNECT} as db: db.execute('SET lock_timeout = 7000'); db.execute('SELECT a FROM notes')"
# The image has no driver for MariaDB.
WORK["maria"] = r"""
with socket.create_connection(("db", 3306)) as db:
    db.recv(999)
    for number, body in (1, struct.pack("<IIB23x", 0x8201, 1 << 20, 33) + b"ann\0\0"), (0, b"\3DELETE FROM shop.notes"):
        db.sendall(bytes([len(body), 0, 0, number]) + body)
        assert db.recv(999)[4] == 0
    db.sendall(b"\1\0\0\0\1")
"""
RESPONDER = r"""
import os, socketserver, struct, time
class Call(socketserver.StreamRequestHandler):
    def handle(self):
        kind, seen = 0, b""
        while kind != 5:
            kind, size, padding = struct.unpack(">xBxxHBx", self.rfile.read(8))
            seen += self.rfile.read(size + padding)
        records = [(6, b"Content-Length: 0\r\n\r\n")]
        if b"/buy" in seen and os.path.exists("/tmp/broken"):
            time.sleep(12)
            records = [(7, b"late"), (6, b"Status: 500 No\r\nContent-Length: 0\r\n\r\n")]
        self.wfile.write(b"".join(struct.pack(">BBHHxx", 1, kind, 1, len(body)) + body for kind, body in records + [(3, bytes(8))]))
socketserver.ThreadingTCPServer(("", 9000), Call).serve_forever()
"""
NGINX = """user nginx; daemon off; error_log /dev/null; events {} http { access_log off; server { listen 8000;
location / { return 200; } location /buy { fastcgi_param SCRIPT_NAME /buy; fastcgi_pass php:9000; } } }"""
MARIADB = ["mariadb", "-uroot", f"-p{PASSWORD}", "-e"]
SCHEMAS = {
    "pg": ["psql", "-U", "postgres", "-c", "CREATE TABLE IF NOT EXISTS notes (a int)"],
    "maria": [*MARIADB, "CREATE OR REPLACE DATABASE shop; CREATE TABLE shop.notes (a int); CREATE OR REPLACE USER ann; GRANT ALL ON shop.* TO ann; SET GLOBAL lock_wait_timeout = 7"],
}
#: The service in which a command causes the fault, and that command.
FAULTS = {
    "fcgi": ("php", ["touch", "/tmp/broken"]),
    "pg": ("cron", ["python3", "-c", f"import psycopg, time; db = {CONNECT}; db.execute('LOCK TABLE notes'); time.sleep(200)"]),
    "maria": ("db", [*MARIADB, "LOCK TABLES shop.notes WRITE; SELECT sleep(200)"]),
    "sqlite": ("web", ["python3", "-c", "import sqlite3, time; db = sqlite3.connect('/tmp/site.db'); db.execute('BEGIN IMMEDIATE'); time.sleep(200)"]),
}
#: The origin, and the patterns of the evidence.
EXPECTED = {
    "lookup": ["lookup.test:7002", "look-ups of lookup.test by lookup-web found no such name"],
    "refuse": ["refuse.test:7003", "connect to refuse.test:7003 were refused"],
    "drop": ["drop.test:7004", "connect to drop.test:7004 got no answer"],
    "fcgi": ["fcgi-php", "FastCGI requests? waiting for fcgi-php", "output on stderr"],
    "pg": ["pg-db", r"of pg-cron \(LOCK TABLE notes\) is in a transaction .* statements of pg-web have waited"],
    "maria": ["maria-db", "the program mariadb inside maria-db .* statements of maria-web have waited"],
    "sqlite": ["sqlite-web", "python3 inside sqlite-web has held a lock on the file site.db"],
}


def serve_names(server: socket.socket) -> None:
    while True:
        query, client = server.recvfrom(512)
        question = query[12 : query.index(0, 12) + 5]
        is_known = b"\4test\0" in question and not (BROKEN.is_set() and b"lookup" in question)
        count = int(is_known and question.endswith(b"\0\1\0\1"))
        answer = bytes.fromhex("c00c 0001 0001 00000001 0004") + socket.inet_aton(OUTSIDE)
        head = bytes([0x81, 0x80 if is_known else 0x83, 0, 1, 0, count, 0, 0, 0, 0])
        server.sendto(query[:2] + head + question + count * answer, client)


def deploy(name: str) -> None:
    services: dict[str, dict[str, Any]] = {"web": {"command": ["python3", "-c", SITE], "environment": {"WORK": WORK.get(name, "")}}}
    if name == "fcgi":
        script = f"echo '{NGINX}' >/tmp/nginx.conf; exec nginx -c /tmp/nginx.conf"
        services["web"] = {"image": "reference/nginx:1", "command": ["sh", "-c", script], "depends_on": ["php"]}
        services["php"] = {"command": ["python3", "-c", RESPONDER]}
    elif name == "pg":
        services["db"] = {"image": "reference/postgres:1", "environment": {"POSTGRES_PASSWORD": PASSWORD}}
        services["cron"] = {"command": ["sleep", "9999"]}
    elif name == "maria":
        services["db"] = {"image": "reference/mariadb:1", "environment": {"MARIADB_ROOT_PASSWORD": PASSWORD}}
    services["web"]["x-synod"] = {"hosts": [f"{name}.example"], "port": 8000}
    common = {"image": "reference/app:1", "pull_policy": "never", "restart": "always"}
    Path(name).mkdir()
    Path(name, "compose.yaml").write_text(json.dumps({"name": name, "services": {key: common | one for key, one in services.items()}}))
    synod("deploy", "compose.yaml", "--min-healthy-time=1s", cwd=name)
    if name in SCHEMAS:
        wait_for("the table", lambda: [synod("job", "exec", f"{name}-db", "--", *SCHEMAS[name], input="")], 60)
        time.sleep(3)
    wait_for(f"the route of {name}", lambda: [get(BALANCER, "/", f"{name}.example")])
    wait_for(f"the site {name}", lambda: [get(BALANCER, "/buy", f"{name}.example")], 10)
    # Failures during the start must not be a large share of the usual requests.
    for _ in range(20):
        get(BALANCER, "/buy", f"{name}.example")
        time.sleep(0.25)
    visit(name)
    print(f"{name}: deployed", flush=True)


def visit(name: str) -> None:
    following = threading.Timer(10, visit, [name])
    following.daemon = True
    following.start()
    with contextlib.suppress(OSError, AssertionError, http.client.HTTPException):
        get(BALANCER, "/buy", f"{name}.example")


def is_explained(name: str, incident: Any) -> bool:
    origin, *patterns = EXPECTED[name]
    return bool(incident["node"] == origin) and all(re.search(pattern, "\n".join(incident["evidence"])) for pattern in patterns)


def test() -> None:
    names = sys.argv[3].split(",") if len(sys.argv) > 3 else list(EXPECTED)
    Path("resolv.conf").write_text(f"nameserver {OUTSIDE}\n")
    # It may be a link into the empty /run of this mount namespace.
    target = Path("/etc/resolv.conf").resolve()
    if target.is_relative_to("/run"):
        target.parent.mkdir(parents=True, exist_ok=True)
        target.touch()
    run("mount", "--bind", "resolv.conf", target)
    [machine] = start_cluster(1, "--jobs", "--job-offer=cores=16,memory=32GiB", is_apart=True)
    name_server = socket.socket(type=socket.SOCK_DGRAM)
    name_server.bind((OUTSIDE, 53))
    threading.Thread(target=serve_names, args=[name_server], daemon=True).start()
    providers = {name: socket.create_server((OUTSIDE, port), backlog=1024) for name, port in PORTS.items()}
    start("balancer", *machine.enter, SYNOD, "proxy", f"--listen={BALANCER}")
    run(sys.executable, REFERENCE / "push.py", f"{machine.address}:9000", *ARCHIVES, input=synod("object", "key", "--output=json"))
    with ThreadPoolExecutor(len(names)) as pool:
        deployments = {name: pool.submit(deploy, name) for name in names}
    undeployed = {name: one.exception() for name, one in deployments.items() if one.exception()}
    waiting = set(names) - set(undeployed)
    time.sleep(20)

    print("breaking the sites", flush=True)
    BROKEN.set()
    providers["refuse"].close()
    run("nft", "-f", "-", input=f"table ip wire {{\nchain input {{\ntype filter hook input priority 0\ntcp dport {PORTS['drop']} drop\n}}\n}}\n")
    for name in waiting & set(FAULTS):
        service, command = FAULTS[name]
        start(f"fault-{name}", SYNOD, "job", "exec", f"{name}-{service}", "--", *command)

    def are_all_explained() -> bool:
        time.sleep(2)
        for incident in json.loads(synod("explain", "--output=json"))["incidents"]:
            for name in [name for name in waiting if is_explained(name, incident)]:
                print(f"{name}: passed", *incident["evidence"], sep="\n  ", flush=True)
                waiting.remove(name)
        return not waiting

    with contextlib.suppress(AssertionError):
        wait_for("the verdicts", are_all_explained, 120)
    print(synod("explain", check=False))
    if waiting:
        series = '{__name__=~"synod_task_(lookups|connects|fastcgi_calls)_total|synod_.*_hold_seconds|synod_service_requests_total"}'
        print(get(f"{machine.address}:2379", "/federate?" + urlencode({"match[]": series})))
    assert not waiting and not undeployed, (waiting, undeployed)


main(test)
