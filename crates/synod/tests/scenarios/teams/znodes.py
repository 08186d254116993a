"""A znode with an ACL is open only through ZooKeeper's API, without users and with them."""

## needs: peers/deb/etcd-client peers/kazoo
## test: znode_with_an_acl_has_no_second_door

import base64
import json
import subprocess
import time
from typing import Any

from scenarios.harness.base import PEERS, main, packaged, run, start, start_cluster, synod, wait_for
from scenarios.harness.cases import attempt
from scenarios.harness.users import add_team, enable_passwords

ETCDCTL = [str(packaged("etcd-client", "usr/bin/etcdctl")), "--endpoints=127.0.0.1:2379"]
ALL = {"key": "AA==", "range_end": "AA=="}
HOLDER = """
import time
from kazoo.client import KazooClient
from kazoo.security import make_digest_acl

client = KazooClient("127.0.0.1:2181", auth_data=[("digest", "kafka:password")], timeout=40)
client.start()
acl = [make_digest_acl("kafka", "password", all=True)]
client.create("/private", b"planted-data", acl=acl)
client.create("/private/planted-name", b"planted-data", acl=acl, ephemeral=True)
print("session", client.client_id[0], flush=True)
time.sleep(600)
"""


def encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def call(user: str, path: str, request: object) -> Any:
    login = ["-u", user] if user else []
    return json.loads(run("curl", "-q", "-s", *login, "-d", json.dumps(request), f"http://127.0.0.1:2379{path}"))


def keys(response: Any) -> list[str]:
    return [base64.b64decode(kv["key"]).decode() for kv in response.get("kvs", [])]


def check_reads(user: str) -> None:
    whole = call(user, "/v3/kv/range", ALL)
    visible = keys(whole)
    assert visible[0] == "a" and visible[-1] == "z" and int(whole["count"]) == len(visible), whole
    assert not any(key.startswith("synod/znode/") for key in visible), visible

    paged: list[str] = []
    while True:
        page = call(user, "/v3/kv/range", ALL | {"key": encoded(paged[-1] + "\0" if paged else "\0"), "limit": 1})
        paged += keys(page)
        if not page.get("more"):
            break
    assert paged == visible, paged

    newest = ALL | {"sort_target": "MOD", "sort_order": "DESCEND", "limit": 1}
    by_value = ALL | {"sort_target": "VALUE", "keys_only": True}
    inside = {"key": encoded("synod/znode/n/"), "range_end": encoded("synod/znode/n0"), "count_only": True}
    one = {"key": encoded("synod/znode/a//private")}
    assert keys(call(user, "/v3/kv/range", newest)) == ["z"]
    for request in (inside, one):
        assert call(user, "/v3/kv/range", request).keys() == {"header"}, request

    for request in (ALL, newest, inside, one):
        direct = call(user, "/v3/kv/range", request)
        nested = {"request_txn": {"success": [{"request_range": request}]}}
        for write in ([], [{"request_delete_range": {"key": encoded("absent")}}]):
            first, second, *_ = call(user, "/v3/kv/txn", {"success": [{"request_range": request}, nested, *write]})["responses"]
            for found in (first["response_range"], second["response_txn"]["responses"][0]["response_range"]):
                assert (keys(found), found.get("count")) == (keys(direct), direct.get("count")), (request, found)
    if not user:
        assert sorted(keys(call(user, "/v3/kv/range", by_value))) == visible

    for target in (one | {"target": "VERSION", "version": 1}, ALL | {"target": "VALUE", "value": encoded("p")}):
        assert "message" in call(user, "/v3/kv/txn", {"compare": [target]}), target


def check_other_doors(user: str, session: int) -> None:
    login = [f"--user={user}"] if user else []
    history = run("timeout", "2", *ETCDCTL, *login, "watch", "", "--prefix", "--rev=1", check=False, errors="replace")
    assert "before" in history and "after" in history and "synod/znode" not in history, history

    key = "synod/znode/a//private"
    for command in (["put", key, ""], ["del", key], ["del", "synod/y", "synod0"], ["lease", "revoke", f"{session:x}"]):
        assert subprocess.run([*ETCDCTL, *login, *command], capture_output=True, check=False).returncode != 0, command
    assert "message" in call(user, "/synod/v1/session/close", {"session": str(session)})
    assert "keys" not in call(user, "/v3/lease/timetolive", {"ID": str(session), "keys": True})

    basic, token = (["-u", user], ["-H", f"X-Consul-Token: {user}"]) if user else ([], [])
    page = run("curl", "-q", "-s", *basic, "http://127.0.0.1:2379/synod/zookeeper?path=/private")
    assert json.loads(page)["children"] == 1 and "planted" not in page, page
    for path in ("?recurse", "../../znode/?recurse", "%2e%2e/%2e%2e/znode/?recurse"):
        assert "private" not in run("curl", "-q", "-s", "--path-as-is", *token, f"http://127.0.0.1:8500/v1/kv/{path}")


def test() -> None:
    start_cluster(1, "--listen-zookeeper-urls=http://127.0.0.1:2181", "--listen-consul-urls=http://127.0.0.1:8500")
    synod("put", "a", "before")
    watch = start("watch", *ETCDCTL, "watch", "", "--prefix")
    time.sleep(1)

    holder = subprocess.Popen([PEERS / "kazoo/bin/python", "-c", HOLDER], stdout=subprocess.PIPE, text=True)
    assert holder.stdout
    session = int(holder.stdout.readline().split()[1])
    synod("put", "z", "after")
    with open("watch.log", errors="replace") as log:
        assert wait_for("the last event", log.read).split() == ["PUT", "z", "after"]
    watch.terminate()

    check_reads("")
    check_other_doors("", session)
    synod("keyspace", "snapshot", "save", "whole.db")
    with open("whole.db", "rb") as snapshot:
        assert b"planted-data" in snapshot.read()

    enable_passwords()
    add_team("wide")
    run(*ETCDCTL, "--user=root:root", "role", "grant-permission", "wide", "readwrite", "", "--prefix")
    synod("put", "z", "after")
    check_reads("wide:wide")
    check_other_doors("wide:wide", session)

    assert attempt("keyspace", "lease", "revoke", f"{session:x}")[0]
    holder.kill()


main(test)
