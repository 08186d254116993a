"""Checks what two teams and a reader of metrics see through the APIs and the commands.

    teams.py SECOND_NODE
"""

import base64
import json
import sys
import tempfile
import time
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path
from typing import Any

import sample_series
from browser import NODE, synod, wait_for
from two_teams import SECRETS, add_user, add_users, deploy

NODES = [NODE, "http://" + sys.argv[1]]
ANY = '{__name__=~".+"}'
LOGS = "synod_service_log_lines_total"


def login(user: str) -> str:
    return f"--user={user}:{user}"


def fetch(user: str, path: str, node: str = NODE, method: str = "GET", **params: str) -> tuple[int, str]:
    query = urllib.parse.urlencode({"match[]" if k == "match" else k: v for k, v in params.items()})
    basic = base64.b64encode(f"{user}:{user}".encode()).decode()
    headers = {"Authorization": f"Basic {basic}", "synod-action": "1"}
    request = urllib.request.Request(f"{node}{path}?{query}", headers=headers, method=method)
    try:
        with urllib.request.urlopen(request) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


def get(user: str, path: str, node: str = NODE, **params: str) -> str:
    status, text = fetch(user, path, node, "GET", **params)
    assert status == 200 and "did not respond" not in text, (user, path, status, text)
    return text


def data(user: str, endpoint: str, node: str = NODE, **params: str) -> Any:
    return json.loads(get(user, f"/api/v1/{endpoint}", node, **params))["data"]


def values(user: str, query: str, node: str = NODE, **params: str) -> list[float]:
    return [float(one["value"][1]) for one in data(user, "query", node, query=query, **params)["result"]]


def wait_for_member_token(node: str) -> None:
    wait_for("the members' tokens", lambda: "did not respond" not in fetch("root", "/api/v1/labels", node)[1])


def series_are_apart(node: str) -> None:
    """Only the first node has the series `pushed`, so the second must limit what it fetches."""
    wait_for("both programs", lambda: values("root", "sum(queue_length)", node) == [1002], 90)
    # Each program's two series belong to its own service, whatever their labels claim.
    assert values("ann", "sum(queue_length)", node) == [2]
    assert values("bob", "sum(queue_length)", node) == [1000]
    for query in ('{service="blog-web"}', 'pushed{service=""}', 'max_over_time(pushed{colour="blue"}[5m:1m])'):
        assert values("root", query, node) and not values("ann", query, node), query
    assert not values("ann", "queue_length", node, for_job="blog-web")
    assert data("ann", "label/service/values", node) == ["shop-web"]
    assert data("ann", "label/colour/values", node) == ["red"]
    assert data("ann", "label/colour/values", node, match="pushed") == ["red"]
    assert data("mon", "label/colour/values", node) == ["blue", "green", "red"]
    names = data("ann", "labels", node)
    assert "colour" in names and "blog_only" not in names, names
    listed = data("ann", "series", node, match=ANY)
    assert {one["service"] for one in listed} == {"shop-web"}
    assert "pushed" in {one["__name__"] for one in listed}
    federated = get("ann", "/federate", node, match="pushed")
    assert "red" in federated and "blue" not in federated and "green" not in federated
    assert fetch("ann", "/synod/usage", node, service="blog-web")[0] == 403
    get("ann", "/synod/usage", node, service="shop-web")
    for endpoint in ("targets", "metadata", "metrics", "query_exemplars", "traces", "status/tsdb"):
        assert fetch("ann", f"/api/v1/{endpoint}", node)[0] == 403, endpoint
    assert json.loads(get("ann", "/api/v1/rules", node))["data"]["groups"] == []
    assert fetch("ann", "/api/v1/write", node, "POST")[0] == 403


def templates_need_the_job(node: str) -> None:
    def seen_by(user: str) -> set[str]:
        texts = [
            get(user, "/api/v1/query", node, query=LOGS),
            get(user, "/api/v1/series", node, match=ANY),
            get(user, "/api/v1/label/template/values", node),
            get(user, "/federate", node, match=LOGS),
            fetch(user, "/api/v1/status/tsdb", node, limit="100000")[1],
        ]
        return {name for name, secret in SECRETS.items() if any(secret in text for text in texts)}

    wait_for("the log templates", lambda: seen_by("root") == {"shop", "blog"}, 60)
    assert (seen_by("ann"), seen_by("mon")) == ({"shop"}, set())
    guess = '{template=~".*swordfish.*"}'
    assert data("root", "labels", node, match=guess) and not data("mon", "labels", node, match=guess)


def autoscaling_sees_its_application() -> None:
    def measured() -> bool:
        return '"shop-web":2.0' in synod("get", "synod/job/measured", login("root"), check=False)

    wait_for("the query's result", measured, 60, lambda: synod("job", "status", "shop-web", login("root")))


def verdicts_are_apart(directory: Path) -> None:
    (directory / "down").touch()

    def seen_by(user: str, at_ms: int | None = None) -> list[str]:
        paths = ["diagnosis", "incidents", "changes", "signals", "jobs", "services"]
        texts = [fetch(user, f"/synod/{path}", node)[1] for path in paths for node in NODES]
        for name in ("shop-web", "blog-web"):
            texts.append(fetch(user, "/synod/checks", service=name)[1])
            texts.append(fetch(user, "/synod/jobs", job=name)[1])
        if at_ms:
            texts.append(get(user, "/synod/diagnosis", at=str(at_ms)))
        texts.append(get(user, "/api/v1/alerts", nodes="all"))
        return [*texts, synod("explain", login(user)), synod("explain", "--all", login(user)), synod("explain", "--changes", login(user))]

    def is_reported() -> bool:
        signals = "".join(get("root", "/synod/signals", node) for node in NODES)
        texts = (get("root", "/synod/incidents"), signals)
        return all(secret in text for secret in SECRETS.values() for text in texts)

    wait_for("both incidents", is_reported, 90, lambda: synod("explain", login("root")))
    at_ms = int(time.time() * 1000)
    for text in seen_by("ann", at_ms):
        assert "blog" not in text and SECRETS["blog"] not in text, text
    for text in seen_by("mon", at_ms):
        assert not any(secret in text for secret in SECRETS.values()), text
    assert "The service blog-web has no healthy instance" in synod("explain", login("mon"))
    for words in (["explain"], ["explain", "service", "shop-web"]):
        own = synod(*words, login("ann"))
        assert "shop-web has no healthy instance" in own and SECRETS["shop"] in own, own
    assert "shop-web" in get("ann", "/synod/incidents") and "shop-web" in get("ann", "/synod/changes")
    assert "may read synod/api/metrics" in synod("explain", login("new"), check=False)


def buttons_work_on_own_jobs() -> None:
    def press(action: str, name: str) -> int:
        return fetch("bob", f"/synod/action/{action}", method="POST", name=name, count="2")[0]

    assert [press(action, "shop-web") for action in ("scale", "restart", "revert", "stop")] == [403] * 4
    assert press("drain", "n0") == 403
    assert [press(action, "blog-web") for action in ("scale", "stop")] == [200] * 2
    assert json.loads(get("ann", "/synod/jobs", job="shop-web"))["state"] == "runs"


with tempfile.TemporaryDirectory() as temporary:
    owners = [{"service": "shop-web", "colour": "red"}, {"colour": "green"}]
    owners.append({"service": "blog-web", "colour": "blue", "blog_only": "1"})
    wait_for("the monitor", lambda: fetch("", "/-/ready")[0] == 200)
    sample_series.write([{"__name__": "pushed", **labels} for labels in owners])
    add_user("root")
    add_users()
    synod("auth", "enable")
    for each in NODES:
        wait_for_member_token(each)
    scaling = ["--count", "1..2", "--query", "sum(queue_length)", "--target", "10"]
    deploy("shop", Path(temporary), 1, login("ann"), *scaling)
    deploy("blog", Path(temporary), 500, login("bob"))
    for each in NODES:
        series_are_apart(each)
        templates_need_the_job(each)
    assert "blog" not in synod("query", "queue_length{exported_service='shop-web'}", login("ann"))
    printed = synod("job", "logs", "shop-web", "--templates", login("ann"))
    assert "connected to" in printed and "\x1b" not in printed, printed
    autoscaling_sees_its_application()
    verdicts_are_apart(Path(temporary))
    buttons_work_on_own_jobs()
