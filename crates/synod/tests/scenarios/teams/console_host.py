"""scenarios.teams.console_host SYNOD PEERS [CASE...]: the console's host name, its links and its sessions."""

## needs: curl openssl peers/deb/pebble
## test: console_host_serves_only_sessions_that_a_link_has_begun

import base64
import json
import os
import re
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from scenarios.harness.base import LOGS, STOP_AT_EXIT, SYNOD, main, run, start, start_cluster, synod, wait_for
from scenarios.harness.cases import attempt, run_cases
from scenarios.harness.console_host import (
    BALANCER,
    COOKIE,
    HOST,
    SIBLING,
    Visitor,
    add_user,
    new_link,
    sign_in,
    start_balancer,
    start_console,
    token_of,
)
from scenarios.harness.users import enable_passwords
from scenarios.teams.routes import issue, refuses

SHOP = "--user=shop"
SESSIONS = "synod/keyring/console/session/"
MESSAGES: list[str] = []


class Mock(BaseHTTPRequestHandler):
    """A chat, and an application that shows its requests' headers."""

    def do_POST(self) -> None:
        MESSAGES.append(self.rfile.read(int(self.headers["Content-Length"])).decode())
        self.answer("ok")

    def do_GET(self) -> None:
        self.answer(f"the application got {self.headers}")

    def answer(self, text: str) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_: Any) -> None:
        pass


@cache
def tls() -> ssl.SSLContext:
    return start_console("--cors=*", "--bcrypt-cost=4")


def sessions(*options: str) -> list[Any]:
    return [json.loads(line) for line in synod("console", "session", "list", "-ojson", *options).splitlines()]


def without_tls(host: str, cookie: str) -> str:
    return run("curl", "-q", "-sSi", "-H", f"Host: {host}", "-H", f"Cookie: {cookie}", f"http://{BALANCER}/synod/login")


def key(name: str) -> dict[str, object]:
    return {"key": base64.b64encode(name.encode()).decode(), "serializable": True}


def surface() -> None:
    root, stranger = sign_in(tls()), Visitor(tls())
    page = stranger.ask("/console", synod_console="", sec_fetch_site="cross-site")
    assert page.status == 200 and "<title>" in page.text, page
    assert page.headers["referrer-policy"] == "no-referrer" and "max-age" in page.headers["strict-transport-security"]
    assert stranger.ask("/").headers["location"] == f"https://{HOST}/console"
    assert f"location: https://{HOST}/" in without_tls(HOST, root.cookie)
    for path in ("/synod/applications", "/synod/diagnosis", "/api/v1/query?query=1", "/synod/job/lines", "/synod/rights"):
        assert (root.ask(path).status, stranger.ask(path).status) == (200, 401), (path, root.ask(path))
    others = "/v3/kv/put /v3/auth/authenticate /etcdserverpb.KV/Range /synod/job/exec-ticket /metrics /synod/backup"
    for path in [*others.split(), "/synod/console/link", "/synod/join/credentials", "/console/../metrics"]:
        assert (root.ask(path).status, root.ask(path, {}).status) == (404, 404), path
    assert root.ask("/v3/kv/range", key("ready")).json()["kvs"]
    assert root.ask("/v3/kv/range", key("synod/s3/access")).status == 400
    assert root.ask("/v3/kv/range", "x" * (129 << 10)).status == 413


def links() -> None:
    link, phone = new_link("incidents"), Visitor(tls())
    assert re.fullmatch(rf"https://{HOST}/console#sign-in/\w{{40}}/incidents", link), link
    assert Visitor(tls(), cookie=f"{COOKIE}={token_of(link)}").user() is None
    assert phone.ask("/synod/console/sign-in", {"token": token_of(link), "dry_run": True}).json() == {"user": "root"}
    with ThreadPoolExecutor(4) as pool:
        answers = sorted(pool.map(lambda _: phone.redeem(link), range(4)), key=lambda one: one.status)
    assert [one.status for one in answers] == [200, 410, 410, 410], answers
    phone.cookie, *attributes = answers[0].headers["set-cookie"].split("; ")
    assert {"Secure", "HttpOnly", "Path=/", "SameSite=Lax"} < set(attributes) and phone.user() == "root"
    session = answers[0].json()["id"]
    record = synod("get", SESSIONS + session)
    written = record + "".join(log.read_text() for log in LOGS)
    assert "hash" in record and "ConsoleSignIn" in written
    assert token_of(link) not in written and phone.cookie.split("=")[1] not in written
    wide = add_user("wide")
    synod("role", "grant-permission", "wide", "readwrite", "synod/", "--prefix")
    assert "hash" not in synod("get", SESSIONS, "--prefix", wide)
    for command in (["get", SESSIONS + session], ["put", SESSIONS + "x", "{}"], ["del", SESSIONS + session]):
        assert not attempt(*command, wide)[0], command
    refuses("no such session", "console", "session", "end", session, wide)
    assert Visitor(tls(), cookie=f"{COOKIE}={session}").user() is None and phone.user() == "root"


def origins() -> None:
    root, link = sign_in(tls()), new_link()
    session = root.ask("/synod/login").json()["session"]
    foreign = {"origin": f"https://{SIBLING}", "sec_fetch_site": ""}
    for changes in (foreign, {"origin": "", "sec_fetch_site": "same-site"}, {"synod_console": ""}):
        asked = [root.ask("/synod/jobs", None, **changes), root.ask("/synod/console/end", session, **changes)]
        for answer in [*asked, root.redeem(link, **changes)]:
            assert answer.status == 403 and "access-control-allow-origin" not in answer.headers, (changes, answer)
    assert root.ask("/synod/jobs", None, "OPTIONS", **foreign).status == 404
    assert root.user() == "root" and Visitor(tls()).redeem(link).status == 200


def claims() -> None:
    refuses("root role", "console", "host", "other.site.example", SHOP)
    start("agent", SYNOD, "service", "register", "shop-echo", "--address=127.0.0.1:8099")
    for route in (SIBLING, "*.site.example"):
        synod("route", "set", route, "shop-echo", SHOP)
    refuses("cannot share", "console", "host", SIBLING)
    for route in (HOST, f"{HOST}/console", f"tls:{HOST}", "tls:*.site.example"):
        refuses("cannot share", "route", "set", route, "shop-echo")
        assert not attempt("route", "set", route, "shop-echo", SHOP)[0], route
    refuses("cannot share", "route", "set", f"{HOST}/console", "shop-echo", SHOP)
    for host in (HOST, "*.site.example"):
        refuses("covers the console", "route", "set", host, "shop-echo", SHOP, *issue("team", host))
    root = sign_in(tls())
    wait_for("the application", lambda: "the application got" in without_tls(SIBLING, "a=1"))
    seen = without_tls(SIBLING, f"a=1; {root.cookie}")
    assert "a=1" in seen and COOKIE not in seen, seen
    assert root.user() == "root" and root.ask("/cart").status == 404


def rights() -> None:
    root, ann = sign_in(tls()), sign_in(tls(), add_user("ann"))
    assert ann.user() == "ann" and ann.ask("/synod/applications").status == 403
    assert ann.ask("/synod/action/stop?name=shop-web", {}).status == 403
    synod("role", "grant-application", "ann", "wiki")
    assert ann.ask("/synod/applications").status == 200
    assert [one["user"] for one in ann.ask("/synod/console").json()["sessions"]] == ["ann"]
    assert ann.ask("/synod/console/end", root.ask("/synod/login").json()["session"]).status == 400
    later = [sign_in(tls(), "--user=ann") for _ in range(10)]
    listed = sessions("--user=ann")
    assert len(listed) == 10 and ann.user() is None, listed
    synod("console", "session", "end", listed[0]["id"])
    later[1].ask("/synod/console/end", listed[1]["id"]).json()
    assert [one.user() for one in (*later[:3], root)] == [None, None, "ann", "root"]


def endings() -> None:
    bob = add_user("bob")
    lasting, brief = (json.loads(synod("credential", "create", "a", "--for=bob", f"--ttl={ttl}", "-ojson")) for ttl in ("1d", "20s"))
    expiring, revoked = (sign_in(tls(), credential=one["credential"]) for one in (brief, lasting))
    unused, other = new_link(credential=lasting["credential"]), sign_in(tls(), bob)
    synod("credential", "revoke", lasting["id"])
    assert revoked.ask("/synod/job/lines").status == 401 and revoked.redeem(unused).status == 410
    wait_for("the credential's expiry", lambda: expiring.user() is None)
    assert other.user() == "bob"
    synod("user", "delete", "bob")
    synod("user", "add", "bob", "--no-password")
    assert other.user() is None


def chat() -> None:
    token, plain = synod("join-token", "create").strip(), {name: value for name, value in os.environ.items() if not name.startswith("SYNOD_")}
    STOP_AT_EXIT.insert(0, start("worker", SYNOD, "worker", "--name=w1", "--task-user=root", f"--join={token}", env=plain))
    wait_for("the worker", lambda: "w1" in synod("job", "nodes"))
    synod("notify", "add", "team", "http://127.0.0.1:8099/hook", "--format=slack", "--application=shop")
    schedule = ["--name=report", "--application=shop", "--schedule=0 0 1 1 *", "--memory=32MiB"]
    synod("job", "run", *schedule, "--command", "sh", "-c", "echo no rows >&2; exit 3")
    synod("job", "trigger", "shop-report", check=False)
    found = wait_for("a link", lambda: re.search(rf"https://{HOST}/console#incidents/(\w+)", "".join(MESSAGES)), 60)
    team = sign_in(tls(), SHOP)
    wait_for("its incident", lambda: found[1] in team.ask("/synod/incident-records").text)
    assert Visitor(tls()).ask("/synod/incident-records").status == 401


def removal() -> None:
    root = sign_in(tls())
    synod("console", "host", HOST)
    assert root.user() == "root"
    synod("put", f"synod/route/{HOST}", '{"console":true}')
    assert "no host name" in root.ask("/synod/login").text
    synod("console", "host", HOST)
    assert root.user() is None
    root, renamed, copy = sign_in(tls()), "ops.site.example", "synod/route/copy.site.example"
    synod("put", copy, '{"console":true}')
    refuses("a copy of the console's route", "console", "host", renamed)
    assert root.user() == "root"
    synod("del", copy)
    is_done, said = attempt("console", "host", renamed, "--wait=60s", *issue("renamed", renamed))
    assert is_done and "has not checked" in " ".join(said.split()), said
    moved = Visitor(ssl.create_default_context(cafile="renamed.pem"), host=renamed, cookie=root.cookie)
    assert moved.user() is None and moved.redeem(new_link()).status == 200
    assert HOST not in synod("route", "certificates")
    synod("console", "host", "--remove")
    assert json.loads(synod("console", "host", "-ojson"))["host"] is None and renamed not in synod("route", "certificates")
    refuses("no host name", "console", "link")


def restore() -> None:
    synod("keyspace", "snapshot", "save", "saved.db")
    member = ["--name=copy", "--data-dir=copy", "--initial-cluster=copy=http://127.0.0.9:2380"]
    synod("keyspace", "snapshot", "restore", "saved.db", *member)
    urls = ["--listen-client-urls=http://127.0.0.9:2379", "--listen-peer-urls=http://127.0.0.9:2380"]
    copy, there = start("copy", SYNOD, "server", *member, *urls, "--listen-http-urls="), "--endpoints=127.0.0.9:2379"
    assert HOST in wait_for("the copy", lambda: synod("console", "host", there))
    assert sessions() and not sessions(there)
    copy.kill()


def outage() -> None:
    """Has a cluster of its own, with passwords and the operator's certificate, so it must come last."""
    del os.environ["SYNOD_CLUSTER_FILE"]
    machines, files = start_cluster(3, "--bcrypt-cost=4", is_apart=True), issue("own", HOST)
    refuses("no users", "console", "host", HOST)
    enable_passwords()
    refuses("still waits for: a balancer", "console", "host", HOST, "--wait=1s", *files)
    start_balancer("127.0.1.2")
    wait_for("the console", lambda: synod("console", "host", HOST, "--wait=20s"))
    phone = Visitor(ssl.create_default_context(cafile="own.pem"), "127.0.1.2")
    assert phone.ask("/synod/login", authorization="Basic cm9vdDpyb290").status == 401
    phone.redeem(new_link()).json()
    synod("user", "passwd", "root", input="root\n")
    wait_for("the session's end", lambda: phone.user() is None)
    phone.redeem(new_link()).json()
    restore()
    metrics = run("curl", "-q", "-sSu", "root:root", f"http://{machines[2].address}:2379/metrics")
    assert "\nsynod_console_sessions 1\n" in metrics
    for machine in machines[:2]:
        machine.lose()
    wait_for("the diagnosis without a quorum", lambda: "no quorum" in phone.ask("/synod/diagnosis").text, 60)
    assert phone.user() == "root"


def test() -> None:
    threading.Thread(target=ThreadingHTTPServer(("127.0.0.1", 8099), Mock).serve_forever, daemon=True).start()
    tls()
    add_user("shop")
    synod("role", "grant-application", "shop", "shop", "--host=*.site.example")
    run_cases(surface, links, origins, claims, rights, endings, chat, removal, outage)


if __name__ == "__main__":
    main(test)
