"""scenarios.teams.console_actions SYNOD PEERS [CASE...]: a team takes each action of the console over HTTP, on one node.

A viewer and another team send each request first. They are refused, and change nothing.
"""

## needs: peers/deb/busybox-static peers/deb/runc
## test: only_the_owning_team_takes_each_action_of_the_console

import base64
import http.client
import json
import os
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlencode

from scenarios.harness.base import SCALE, SYNOD, key_pair, main, start, start_cluster, synod, wait_for
from scenarios.harness.boxes import IDLE, after, box, check, push_box, serve
from scenarios.harness.cases import run_cases
from scenarios.harness.users import add_team, enable_passwords

NODE = "198.18.0.1"
OWNER, VIEWER, OTHER = "ann", "viv", "bob"
MARKER = "hunter2"
VALUE = f"password={MARKER} '$&=\"é"
REQUEST_ID = "0123456789ab"
TRACEBACK = "Traceback (most recent call last):\n  File \"/app/mail.py\", line 3, in send\nKeyError: 7"


class Request(NamedTuple):
    """A POST, which also needs the header `synod-action`."""

    action: str
    query: dict[str, str]
    value: str | None = None

    @property
    def path(self) -> str:
        return f"/synod/action/{self.action}?{urlencode(self.query)}"

    @property
    def body(self) -> str:
        return json.dumps({"value": self.value})


SHOP, WEB = {"name": "shop"}, {"name": "shop-web"}
VOLUME = SHOP | {"volume": "shop_data/0"}
#: A request for each action that the team of `shop` may take.
REQUESTS = [
    *(Request(action, WEB) for action in ("stop", "start", "restart", "revert", "maintenance-on", "maintenance-off")),
    *(Request(f"{verb}-application", SHOP) for verb in ("stop", "start", "restart")),
    Request("scale", WEB | {"count": "2"}),
    Request("run-schedule", {"name": "shop-report"}),
    Request("rollback", {"name": "shop-web:1"}),
    Request("rollback-release", {"name": "shop:1"}),
    Request("cancel-release", SHOP),
    Request("set-variable", WEB | {"key": "MODE"}, VALUE),
    Request("unset-variable", WEB | {"key": "MODE"}),
    Request("set-secret", SHOP | {"key": "token"}, VALUE),
    Request("unset-secret", SHOP | {"key": "token"}),
    *(Request(action, {"name": "shop-db", "id": "00000000"}) for action in ("ignore-error", "unignore-error")),
    Request("backup", SHOP),
    Request("list-backups", VOLUME),
    Request("plan-restore", VOLUME | {"backup": "none"}),
    Request("restore", VOLUME | {"backup": "none", "confirm": "shop"}),
]
#: A request for each action that no team may take.
CLUSTER_REQUESTS = [Request(action, {"name": "n1"}) for action in ("drain", "undrain", "lead", "save-panel", "save-dashboard", "edit-dashboard", "remove-dashboard")]
#: The actions that do not change the application. All others must leave an entry in its history.
UNRECORDED = {"ignore-error", "unignore-error", "list-backups", "plan-restore"}
TAKEN: set[str] = set()


def fetch(user: str, path: str, body: str | None = None) -> tuple[int, str]:
    connection = http.client.HTTPConnection(NODE, 2379, timeout=30 * SCALE)
    login = base64.b64encode(f"{user}:{user}".encode()).decode()
    connection.request("GET" if body is None else "POST", path, body, {"Authorization": f"Basic {login}", "synod-action": "1"})
    response = connection.getresponse()
    text = response.read().decode()
    assert MARKER not in text, (path, text)
    return response.status, text


def read(path: str, query: dict[str, str] | None = None, user: str = OWNER) -> Any:
    status, text = fetch(user, f"/synod/{path}?{urlencode(query or {})}")
    assert status == 200, (path, query, status, text)
    return json.loads(text)


def state(user: str = OWNER) -> Any:
    return read("applications/state", SHOP, user)


def history() -> list[Any]:
    return list(reversed(json.loads(fetch(VIEWER, "/synod/v1/job/history", "{}")[1])["entries"]))


def overview() -> Any:
    return read("applications", SHOP)[0]


def part(service: str) -> Any:
    return next(one for one in overview()["parts"] if one["job"] == f"shop-{service}")


def request_for(action: str, **query: str) -> Request:
    request = next(one for one in REQUESTS if one.action == action)
    return request._replace(query=request.query | query)


def refused(request: Request, expected: int, reason: str, user: str = OWNER) -> None:
    status, text = fetch(user, request.path, request.body)
    assert status == expected and reason in text and "etcdserver" not in text, (user, request.path, status, text)


def submit(action: str, **query: str) -> Any:
    request = request_for(action, **query)
    for user in (VIEWER, OTHER):
        refused(request, 403, "You may not", user)
    status, text = fetch(OWNER, request.path, request.body)
    print(request.path, status, text.strip())
    assert status == 200
    return json.loads(text).get("follow")


def plan(action: str, **query: str) -> Any:
    """Returns the plan of an action, which only those get who may take it."""
    request = request_for(action, **query)._replace(action=f"plan/{action}")
    for user in (VIEWER, OTHER):
        refused(request, 403, "You may not", user)
    newest = overview()["newest_release"]
    status, text = fetch(OWNER, request.path, request.body)
    assert status == 200 and overview()["newest_release"] == newest, (request.path, status, text)
    return json.loads(text)["plan"]


def follow(query: dict[str, str], expected: str = "done") -> list[str]:
    def ended() -> Any:
        progress = read("applications/progress", query)
        assert progress["state"] != "running", progress
        return progress

    progress = wait_for("the end of the work", ended, 90)
    assert progress["state"] == expected, progress
    assert fetch(OTHER, f"/synod/applications/progress?{urlencode(query)}")[0] != 200
    return list(progress["lines"])


def act(action: str, **query: str) -> list[str]:
    """Takes an action, and returns its steps or its output once it is done."""
    known = len(history())
    work = submit(action, **query)
    lines = follow(work) if work else []

    # A repetition may change nothing.
    if action not in TAKEN and action not in UNRECORDED:
        assert OWNER in [entry["by"] for entry in history()[known:]], f"{action} has left no entry in the history"
    TAKEN.add(action)
    return lines


def shell(service: str, script: str) -> str:
    return synod("job", "exec", f"shop-{service}", "--", "sh", "-c", script, input="").strip()


def refusals() -> None:
    def changeable() -> object:
        parts = [(one["job"], one["state"], one["version"], one["wanted"], one["runs"]) for one in overview()["parts"]]
        return parts, state()

    own = [one.action for one in REQUESTS]
    assert sorted(read("rights", user="root")["everywhere"]) == sorted(own + [one.action for one in CLUSTER_REQUESTS])
    rights = read("rights")
    assert not rights["everywhere"] and sorted(rights["applications"]["shop"]) == sorted(own), rights
    assert read("rights", user=VIEWER) == {"user": VIEWER, "everywhere": [], "applications": {"shop": []}, "may_silence": False}
    assert read("rights", user=OTHER)["may_silence"]
    assert "shop" not in read("rights", user=OTHER)["applications"]
    before = changeable()
    for request in REQUESTS + CLUSTER_REQUESTS:
        for user in (VIEWER, OTHER) if request in REQUESTS else (VIEWER, OTHER, OWNER):
            refused(request, 403, "You may not", user)
    refused(request_for("restore", name="blog", confirm="blog"), 409, "has no volume", OTHER)
    assert changeable() == before, (before, changeable())
    assert fetch(OTHER, "/synod/applications/state?name=shop")[0] == 403
    assert fetch(OTHER, "/synod/applications/diff?name=shop&from=1&to=1")[0] != 200
    assert state(VIEWER)["secrets"] is None and list(state(VIEWER)["unknown"]) == ["secrets"], state(VIEWER)
    assert read("incident-records", {"id": "none"}) == []


def secrets() -> None:
    act("set-secret")
    assert synod("file", "get", "shop/secrets/token").strip() == VALUE
    assert state()["secrets"] == [{"name": "password", "used_by": ["shop-db"]}, {"name": "token", "used_by": []}], state()
    refused(request_for("unset-secret", key="password"), 409, "could not start again")
    refused(request_for("set-secret", key="../token"), 400, "name")
    refused(request_for("set-secret")._replace(value=MARKER * 50_000), 400, "KiB")
    assert fetch(OWNER, request_for("set-secret").path, json.dumps(MARKER))[0] == 400
    act("unset-secret")
    assert "token" not in synod("secret", "list", "-p", "shop")


def maintenance() -> None:
    def status() -> int:
        connection = http.client.HTTPConnection("127.0.0.1:80", timeout=10 * SCALE)
        connection.request("GET", "/", headers={"Host": "shop.test"})
        return connection.getresponse().status

    wait_for("the site", lambda: status() == 200)
    act("maintenance-on")
    [address] = state()["addresses"]
    assert address["url"] == "http://shop.test" and address["is_in_maintenance"] and address["may_change"], address
    wait_for("the maintenance page", lambda: status() == 503)
    assert overview()["is_in_maintenance"]
    act("maintenance-off")
    assert not overview()["is_in_maintenance"]
    wait_for("the site again", lambda: status() == 200)


def releases() -> None:
    planned = plan("set-variable")
    [step] = planned["steps"]
    assert step["job"] == "shop-web" and [line.split(":")[0] for line in step["settings"]] == ["env.MODE"], planned
    refused(request_for("stop")._replace(action="plan/stop"), 404, "unknown action")
    act("set-variable", seen=str(planned["seen"]))
    refused(request_for("unset-variable", seen=str(planned["seen"])), 409, "has moved on")
    for action in ("unset-variable", "revert", "rollback-release"):
        assert [step["job"] for step in plan(action)["steps"]] == ["shop-web"], action
    assert shell("web", 'echo "$MODE"') == VALUE
    [variables] = [one for one in state()["variables"] if one["job"] == "shop-web"]
    assert variables["values"][variables["names"].index("MODE")] == "(hidden)", variables
    seen, goal = (str(overview()[field]) for field in ("newest_release", "rollback_release"))
    diff = read("applications/diff", SHOP | {"from": goal, "to": seen})
    assert diff == [{"setting": "shop-web: env.MODE", "old": "first", "new": "(hidden)"}], diff
    work = submit("rollback-release", name=f"shop:{goal}", seen=seen)
    for _ in ("while it runs", "afterwards"):
        assert overview()["rollback_release"] is None and not overview()["rollback"], overview()
        assert submit("rollback-release", name=f"shop:{goal}", seen=seen) == work
        follow(work)
    assert shell("web", 'echo "$MODE"') == "first" and part("web")["previous_version"] is None
    act("unset-variable")
    refused(request_for("rollback-release", name=f"shop:{goal}", seen=seen), 409, "has moved on")
    assert shell("web", 'echo "${MODE-unset}"') == "unset"
    web = part("web")
    for _ in range(2):
        act("rollback", name=f"shop-web:{web['previous_version']}", seen=str(web["version"]))
    assert shell("web", 'echo "$MODE"') == "first" and part("web")["version"] == web["version"] + 1


def cancellation() -> None:
    version = part("web")["version"]
    work = submit("set-variable", key="HANG")
    wait_for("the update", lambda: part("web")["version"] > version)
    refused(request_for("cancel-release", seen="1"), 409, "has moved on")
    act("cancel-release", seen=work["release"])
    follow(work, "failed")
    assert state()["releases"][0]["state"] == "cancelled"
    act("revert")
    assert part("web")["version"] == version


def lifecycle() -> None:
    act("run-schedule")
    assert [run["state"] for run in part("report")["runs"]] == ["done"]
    act("stop")
    assert part("web")["state"] == "stopped"
    refused(request_for("scale"), 409, "is stopped")
    act("start")
    for action in ("restart", "restart-application"):
        shell("web", "touch /www/old")
        act(action, request=REQUEST_ID)
        wait_for("a new container", lambda: shell("web", "ls /www") == "index.html", 10)
    version = part("web")["version"]
    act("restart-application", request=REQUEST_ID)
    assert part("web")["version"] == version
    act("stop-application")
    assert {one["state"] for one in overview()["parts"]} == {"stopped"}, overview()
    act("start-application")
    assert [part(name)["state"] for name in ("db", "web", "report")] == ["runs", "runs", "scheduled"]
    assert "2 of 2 on release" in act("scale")[0]
    assert part("web")["healthy"] == 2


def repetitions() -> None:
    request = os.urandom(6).hex()
    for action in ("run-schedule", "restart"):
        first = submit(action, request=request)
        follow(first)
        before = part("web")["version"], len(part("report")["runs"])

        assert submit(action, request=request) == first
        assert (part("web")["version"], len(part("report")["runs"])) == before

    act("restart", request=os.urandom(6).hex())
    assert part("web")["version"] > before[0]


def backups() -> None:
    shell("db", "echo first >/data/text")
    act("backup")
    shell("db", "echo second >/data/text")
    act("backup")
    [volume] = state()["volumes"]
    assert volume["jobs"] == ["shop-db"], volume
    assert volume["backup_ms"] and not volume["unknown"] and "copy its files" in volume["method"], volume
    backup = [json.loads(line)["backup"] for line in act("list-backups") if line.startswith("{")][-2]
    plan = act("plan-restore", backup=backup)
    print(plan)
    refused(request_for("restore", backup=backup, confirm="blog"), 400, "confirm")
    assert "shop_data" in " ".join(plan) and shell("db", "cat /data/text") == "second"
    act("restore", backup=backup, request=REQUEST_ID)
    assert shell("db", "cat /data/text") == "first"
    shell("db", "echo third >/data/text")
    act("restore", backup=backup, request=REQUEST_ID)
    refused(request_for("restore", backup="another", request=REQUEST_ID), 409, "has this ID")
    assert shell("db", "cat /data/text") == "third"
    assert state()["operations"][-1]["user"] == OWNER


def errors() -> None:
    def records() -> list[Any]:
        return [one for one in read("error-records") if one["service"] == "shop-db"]

    record = wait_for("the error's record", records, 90)[0]
    for action, expected in (("ignore-error", [record["id"]]), ("unignore-error", [])):
        act(action, id=record["id"])
        assert [one["id"] for one in records() if one["state"] == "ignored"] == expected


def deploy() -> None:
    script = f"mkdir /www; echo hello >/www/index.html; {serve('/www')}"
    web = box(script, environment={"MODE": "first"}, healthcheck=check('test -z "$$HANG"'), depends_on=after(db="started"))
    services = {
        "db": box(f"while sleep 3; do echo '{TRACEBACK}' >&2; done & {IDLE}", "data:/data", secrets=["password"]),
        "web": web | {"x-synod": {"port": 80, "hosts": ["shop.test"]}},
        "report": box("echo report") | {"x-synod": {"schedule": "0 0 29 2 *"}},
    }
    services = {name: one | {"image": "box:1", "pull_policy": "never"} for name, one in services.items()}
    Path("password").write_text(MARKER)
    file = {"name": "shop", "services": services, "volumes": {"data": {}}, "secrets": {"password": {"file": "password"}}}
    Path("shop.yaml").write_text(json.dumps(file))
    print(synod("deploy", "shop.yaml", "--min-healthy-time=1s", f"--user={OWNER}:{OWNER}"))


def test() -> None:
    synod("backup", "key", "backup.key")
    Path("backups").mkdir()
    target = [f"--backup-to={Path('backups').resolve()}", f"--backup-key-file={Path('backup.key').resolve()}", "--backup-schedule=@yearly"]
    # The node passes this login on to its operations.
    os.environ["SYNOD_USER"] = "root:root"
    start_cluster(1, "--jobs", "--job-offer=cores=4,memory=8GiB", "--bcrypt-cost=4", *target, is_apart=True)
    push_box(f"{NODE}:9000", key_pair())
    enable_passwords()
    for user, grant in ((OWNER, ["shop", "--image=box", "--host=shop.test"]), (VIEWER, ["shop", "--read-only"]), (OTHER, ["blog"])):
        add_team(user)
        synod("role", "grant-application", user, *grant)
    start("balancer", SYNOD, "proxy", "--public-listen=127.0.0.1:80")
    deploy()
    run_cases(refusals, secrets, maintenance, releases, backups, errors, lifecycle, repetitions, cancellation)
    assert MARKER not in Path("n1.log").read_text()


if __name__ == "__main__":
    main(test)
