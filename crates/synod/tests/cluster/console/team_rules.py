"""Two teams store the same rules. Each sees only its own data and alerts, and a name's next team inherits nothing."""

import base64
import json
import os
import subprocess
import tempfile
import urllib.request
from pathlib import Path
from typing import Any

from browser import NODE, Browser, synod, wait_for
from two_teams import SECRETS, add_user, add_users, deploy

QUEUES = {"shop": 3, "blog": 40}
SERIES: list[dict[str, object]] = [
    {"record": "queue:sum", "expr": "max(queue_length)", "labels": {"service": "web"}},
    {"record": "forged", "expr": "vector(1)", "labels": {"service": "blog-web"}},
    {"alert": "Queue", "expr": "sum(queue:sum)", "annotations": {"summary": '{{ $value }} {{ query "count(up)" | first | value }}'}},
    {"alert": "Forged", "expr": "vector(1)", "labels": {"service": "blog-web", "application": "blog"}},
]
LINES: list[dict[str, object]] = [{"alert": "Place", "expr": 'sum by (place) (count_over_time({kind="log"} | regexp "connected to (?P<place>.+)" [5m]))'}]


def attempt(user: str, *args: str, rules: list[dict[str, object]] | None = None) -> subprocess.CompletedProcess[str]:
    text = json.dumps({"groups": [{"name": "a", "interval": "5s", "rules": rules}]})
    return subprocess.run([os.environ["SYNOD"], *args, f"--user={user}:{user}"], input=text, text=True, capture_output=True, check=False)


def get(user: str, path: str, body: object = None) -> Any:
    """With a body, the request is a POST."""
    data = None if body is None else json.dumps(body).encode()
    login = base64.b64encode(f"{user}:{user}".encode()).decode()
    with urllib.request.urlopen(urllib.request.Request(NODE + path, data, headers={"Authorization": f"Basic {login}"})) as response:
        return json.load(response)


def problems(user: str) -> dict[str, Any]:
    return {one["cause"]: one for one in get(user, "/synod/problems")["problems"]}


def check_dashboard() -> None:
    """Even for root, a release's dashboard shows only its application."""
    dashboard = {"title": "Sales", "panels": [{"type": "stat", "title": "Queue", "targets": [{"expr": "100 * max(queue_length)"}]}]}
    deployment = {"monitoring": {"documents": {"dashboard/sales": json.dumps(dashboard)}}}
    get("ann", "/synod/v1/job/release", {"application": "shop", "id": 7, "intent": {"deploy": deployment}})
    wait_for("the dashboard", lambda: "sales" in json.dumps(get("ann", "/synod/monitor/documents")), 90)
    assert "sales" not in json.dumps(get("bob", "/synod/monitor/documents"))

    with Browser(password=("root", "root")) as browser:
        browser.open("#dashboards")
        browser.click("a[href*=sales]")
        browser.expect(".panels", "300")


def check(directory: Path) -> None:
    for user, application in (("ann", "shop"), ("bob", "blog")):
        for flags, rules in (([], SERIES if user == "ann" else SERIES[::2]), (["--logql"], LINES)):
            done = attempt(user, "rules", "set", "a", "-", f"--application={application}", *flags, rules=rules)
            assert done.returncode == 0, done.stderr

    for refused in (["set", "b", "-"], ["set", "b", "-", "--application=blog"], ["show", "a", "--application=blog"], ["history"]):
        assert "permission denied" in attempt("ann", "rules", *refused, rules=SERIES).stderr, refused
    assert "permission denied" in attempt("mon", "rules", "remove", "a", "--application=shop").stderr
    assert "Synod" in attempt("ann", "rules", "set", "b", "-", "--application=shop", rules=[{"alert": "SynodNodeDown", "expr": "1"}]).stderr

    for user, application, other in (("ann", "shop", "blog"), ("bob", "blog", "shop")):

        def has_both(user: str = user) -> bool:
            return {"Queue", "Place"} <= set(problems(user))

        wait_for("both alerts", has_both, 90)
        own = problems(user)
        assert own["Queue"]["title"] == f"{QUEUES[application]} 1", own
        assert own["Place"]["labels"]["place"] == SECRETS[application], own
        for path in ("/synod/problems", "/api/v1/alerts?nodes=all", "/api/v1/rules", "/synod/monitor/documents"):
            seen = json.dumps(get(user, path))
            assert SECRETS[other] not in seen and f"{other}/" not in seen and "synod.yml" not in seen, (path, seen)

    assert problems("ann")["Forged"]["matchers"] == {"application": "shop", "service": None, "machine": None, "alert": "Forged"}
    assert "Forged" not in problems("bob") and "Forged" not in json.dumps(get("bob", "/api/v1/alerts"))
    assert get("mon", "/api/v1/query?query=forged")["data"]["result"] == []
    assert [one["value"][1] for one in get("mon", "/api/v1/query?query=queue:sum&for_application=shop")["data"]["result"]] == ["3"]

    lines = "/synod/event/query?query=%7Bkind%3D%22log%22%7D&for_application="
    for user, application, expected in (("root", "shop", [True, False]), ("root", "blog", [False, True]), ("ann", "blog", [False, False])):
        seen = json.dumps(get(user, lines + application))
        assert [SECRETS[name] in seen for name in ("shop", "blog")] == expected, (user, application)
    check_dashboard()

    synod("application", "remove", "shop", "--volumes", "--yes")
    deploy("shop", directory, 1)
    assert {one["application"] for one in get("mon", "/synod/monitor/documents")["documents"]} == {"blog"}
    assert get("ann", "/synod/monitor/history?application=shop") == []
    wait_for("the end of the rules", lambda: "shop/" not in synod("rules", "list"))


with tempfile.TemporaryDirectory() as scratch:
    add_users()
    add_user("root")
    for name, queue in QUEUES.items():
        deploy(name, Path(scratch), queue)
    synod("auth", "enable")
    os.environ["SYNOD_USER"] = "root:root"
    try:
        check(Path(scratch))
    finally:
        for name in QUEUES:
            synod("stop", "-p", name, check=False)
