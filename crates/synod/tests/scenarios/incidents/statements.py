"""statements.py SYNOD PEERS: a service sends planted values to PostgreSQL, MariaDB and Redis. Synod must count and quote the
statements, and keep the values out of its series, verdicts and logs."""

## needs: nft peers/deb/runc
## test: statements_are_listed_and_quoted_without_their_values

import json
import re
import sys
import time
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from scenarios.harness.base import get, main, run, start_cluster, synod, wait_for
from scenarios.harness.judge import REFERENCE, build_images

ARCHIVES = build_images("app", "postgres", "mariadb", "redis")
PLANTED = re.compile("xyzzy|31415926|78797a7a79", re.IGNORECASE)
# The audit log has the command lines of `job exec`, so this is not a planted value.
PASSWORD = "not-a-secret"
# A page reads one item. After the release, it reads many, and writes to a database that has become read-only.
# It then causes an error whose message repeats a value.
WEB = """
import http.server, os, psycopg, traceback
db = psycopg.connect("host=db user=postgres password=not-a-secret", autocommit=True)
class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        status = 200
        for number in range(int(os.environ["ITEMS"])):
            db.execute(f"SELECT relname FROM pg_class WHERE oid = {31415926 + number} AND relname <> 'xyzzy'")
        try:
            db.execute("INSERT INTO notes VALUES (%s)", ["xyzzy"])
        except psycopg.Error:
            status = 500
            try:
                db.execute("SELECT 'xyzzy'::date")
            except psycopg.Error:
                traceback.print_exc()
        self.send_response(status)
        self.end_headers()
    def log_message(self, *args):
        pass
db.execute("CREATE TABLE IF NOT EXISTS notes (body text)")
http.server.HTTPServer(("", 8000), Page).serve_forever()
"""
CLIENT = "import time, urllib.request\nwhile True:\n    time.sleep(0.1)\n    try: urllib.request.urlopen('http://web:8000')\n    except OSError: pass"
POSTGRES = r"""
SELECT 'xyzzy', E'\'xyzzy', $a$ $$ xyzzy $a$, U&'xyzzy', N'xyzzy', x'78797a7a79', 31415926, -0.31415926e3 /* xyzzy */;
SELECT length('xyzzy{filler}');
SET application_name = xyzzy;
CREATE ROLE xyzzy PASSWORD 'xyzzy';
SET standard_conforming_strings = off;
SET escape_string_warning = off;
SELECT upper('a\' xyzzy \'b');
SELECT pg_sleep(0.5);
SELECT 'xyzzy'::int;
"""
MARIA = r"""
SELECT "xyzzy", 'xyzzy', _latin1'xyzzy', 0x78797a7a79, 31415926 FROM mysql.db;
SELECT lower('a\' xyzzy \'b');
CREATE USER xyzzy IDENTIFIED BY 'xyzzy';
SELECT a FROM mysql.missing WHERE b = 'xyzzy';
SELECT 1 xyzzy xyzzy;
"""
REDIS = "AUTH xyzzy\nSET xyzzy xyzzy\nLPUSH xyzzy 31415926\nxyzzy\nCONFIG GET xyzzy\n"
EXPECTED = {
    ("shop-db", "SELECT ?", ""),
    ("shop-db", "SELECT length( …", ""),
    ("shop-db", "SELECT upper( …", ""),
    ("shop-db", "SET application_name …", ""),
    ("shop-db", "CREATE ROLE …", ""),
    ("shop-maria", "SELECT ? FROM mysql.db", ""),
    ("shop-maria", "CREATE USER …", ""),
    ("shop-maria", "SELECT a FROM mysql.missing WHERE b = ?", "1146"),
    ("shop-maria", "SELECT …", "1064"),
    ("shop-redis", "AUTH", "ERR"),
    ("shop-redis", "LPUSH", "WRONGTYPE"),
    ("shop-redis", "(unknown)", "ERR"),
    ("shop-redis", "CONFIG GET", ""),
}


def deploy(items: int) -> None:
    services: dict[str, dict[str, Any]] = {
        "db": {"image": "reference/postgres:1", "environment": {"POSTGRES_PASSWORD": PASSWORD}},
        "maria": {"image": "reference/mariadb:1", "environment": {"MARIADB_ROOT_PASSWORD": PASSWORD}},
        "redis": {"image": "reference/redis:1", "command": ["redis-server", "--protected-mode", "no"]},
        "web": {"image": "reference/app:1", "command": ["python3", "-c", WEB], "environment": {"ITEMS": str(items)}},
        "client": {"image": "reference/app:1", "command": ["python3", "-c", CLIENT]},
    }
    for image in ("postgres", "mariadb", "redis"):
        services[f"{image}-shell"] = {"image": f"reference/{image}:1", "entrypoint": ["sleep", "9999"]}
    common = {"pull_policy": "never", "restart": "always"}
    Path("compose.yaml").write_text(json.dumps({"name": "shop", "services": {name: one | common for name, one in services.items()}}))
    synod("deploy", "compose.yaml", "--min-healthy-time=1s")


def shell(service: str, script: str, text: str = "") -> str:
    return synod("job", "exec", f"shop-{service}", "--", "sh", "-c", script, input=text, check=False)


def plant() -> None:
    local = f"mariadb -uroot -p{PASSWORD}"
    wait_for("MariaDB", lambda: "done" in shell("maria", local, f"GRANT ALL ON *.* TO ann IDENTIFIED BY '{PASSWORD}'; SELECT 'do' 'ne'"), 60)
    wait_for("PostgreSQL", lambda: "notes" in shell("db", "psql -U postgres -c '\\d'"), 60)
    shell("postgres-shell", f"PGPASSWORD={PASSWORD} psql -h db -U postgres", POSTGRES.format(filler=" xyzzy" * 4000))
    shell("mariadb-shell", f"mariadb -h maria -uann -p{PASSWORD} --force", MARIA)
    shell("redis-shell", "redis-cli -h redis", REDIS)


def test() -> None:
    [machine] = start_cluster(1, "--jobs", "--job-offer=cores=4,memory=8GiB", is_apart=True)
    run(sys.executable, REFERENCE / "push.py", f"{machine.address}:9000", *ARCHIVES, input=synod("object", "key", "--output=json"))

    def series(selector: str) -> Any:
        return json.loads(get(f"{machine.address}:2379", "/api/v1/series?" + urlencode({"match[]": selector})))["data"]

    def has_all_shapes() -> bool:
        found = {(one["service"], one["statement"], one.get("code", "")) for one in series('{statement!=""}')}
        assert found >= EXPECTED, (EXPECTED - found, found)
        return True

    def explain(service: str) -> Any:
        return json.loads(synod("explain", "service", service, "--output=json"))

    def evidence() -> str:
        text = "\n".join((explain("shop-web")["verdict"] or {}).get("evidence", []))
        assert re.search(r"of shop-web \(INSERT INTO notes VALUES \(\?\)\) fails in shop-db with 25006 \(\d+ times, new\)", text), text
        assert re.search(r"\(SELECT relname FROM pg_class WHERE oid = \? AND relname <> \?\) is sent to shop-db \d+ times per request", text), text
        return text

    deploy(items=1)
    plant()
    wait_for("the shapes", has_all_shapes)
    # Requests and statements arrive in separate reports.
    wait_for("the requests", lambda: series('synod_service_requests_total{protocol="mysql", code_class="4xx"}'))
    statements = explain("shop-db")["usage"]["statements"]
    assert any(one["statement"] == "SELECT pg_sleep(?)" and one["mean_seconds"] >= 0.5 for one in statements["slowest"]), statements

    # A verdict compares with the time up to a minute before its incident.
    time.sleep(70)
    frequent = explain("shop-web")["usage"]["statements"]["most_frequent"][0]
    assert 0.8 < frequent["calls_per_request"] < 1.2, frequent
    deploy(items=40)
    shell("db", "psql -U postgres -c 'ALTER SYSTEM SET default_transaction_read_only = on' -c 'SELECT pg_reload_conf()'")
    wait_for("the evidence", evidence, 120)

    shown = [synod("explain", "service", f"shop-{name}") for name in ("web", "db", "maria", "redis")]
    print(*shown, sep="\n")
    assert "Slowest statements" in shown[0] and "WRONGTYPE: 1" in shown[3]
    assert "invalid input syntax for type date: ?" in shown[0]
    counts = [file.read_text() for file in Path().glob("n1.synod/jobs/*/*/*/statements.json")]
    assert counts
    places = {
        "series": json.dumps(series('{__name__=~".+"}')),
        "verdicts": "".join(shown) + synod("explain", "--output=json", check=False),
        "the node's log": Path("n1.log").read_text(),
        "the relays' counts": "".join(counts),
    }
    leaks = {name: re.findall(f".{{0,150}}(?:{PLANTED.pattern})", text, re.IGNORECASE) for name, text in places.items() if PLANTED.search(text)}
    assert not leaks, leaks


main(test)
