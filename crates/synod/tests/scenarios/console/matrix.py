"""Each action on the public host: refused to everybody else, and then taken by its owner with the same request."""

import base64
import json
import traceback
from typing import Any
from urllib.parse import urlencode

from scenarios.console.stage import CONSOLE, GIFT_CARD, ORIGIN, OTHER_TEAM, OWNER, ROOT, SHOP, VIEWER, Stage
from scenarios.console.tab import Tab
from scenarios.harness.base import wait_for
from scenarios.harness.booted import phase

OWN_PAGE = {"synod-console": "1", "synod-action": "1", "origin": ORIGIN, "sec-fetch-site": "same-origin"}
#: Each of these alone must make the host refuse the owner's cookie.
FOREIGN_PAGES = {
    "a sibling's Origin": OWN_PAGE | {"origin": f"https://{SHOP}"},
    "a sibling's Sec-Fetch-Site": OWN_PAGE | {"sec-fetch-site": "same-site"},
    "no mark of the console": {},
}
#: What a page of the shop can send with the browser's cookies: a request like a form's, and one like the console's.
FROM_SIBLING = """async (url, body) => {
  const send = (how) => fetch(url, { method: "POST", credentials: "include", body, ...how }).then(({ type }) => type, () => "blocked");
  return [await send({ mode: "no-cors" }), await send({ headers: { "synod-console": "1", "synod-action": "1" } })];
}"""
WEB, WORKER, VOLUME = "shop-web", "shop-worker", "shop_orders/0"


class Matrix:
    def __init__(self, stage: Stage, tab: Tab) -> None:
        self.stage, self.tab = stage, tab
        self.cookies: dict[str, str] = {}
        self.taken: set[str] = set()
        for user in (VIEWER, OTHER_TEAM, OWNER, ROOT):
            stage.sign_in(tab, user)
            [cookie] = tab.call("Network.getCookies", urls=[ORIGIN])["cookies"]
            self.cookies[user] = f"{cookie['name']}={cookie['value']}"
        # The browser keeps the session of root, who may take every action.
        tab.visit(f"https://{SHOP}/")
        tab.see("h1")
        assert not tab.run("document.cookie")
        tab.call("Network.enable")

    def send(self, user: str, path: str, body: str | None = None, page: dict[str, str] = OWN_PAGE) -> tuple[int, str]:
        return self.stage.request(CONSOLE, path, page | ({"cookie": self.cookies[user]} if user else {}), body)

    def read(self, path: str, user: str = OWNER) -> Any:
        status, text = self.send(user, path)
        assert status == 200, (path, status, text)
        return json.loads(text)

    def state(self) -> Any:
        return self.read("/synod/applications/state?name=shop")

    def parts(self) -> dict[str, Any]:
        return {part["job"]: part for part in self.read("/synod/applications?name=shop")[0]["parts"]}

    def settings(self) -> list[object]:
        """Returns what only an action changes."""
        state = self.state()
        sizes = {job: (part["version"], part["wanted"], part["state"].startswith("stop")) for job, part in self.parts().items()}
        return [sizes, state["releases"][0]["number"], state["addresses"], state["variables"], state["secrets"]]

    def refuse(self, path: str, body: str, owner: str = OWNER) -> None:
        before = self.settings()
        answers = {"signed out": self.send("", path, body)}
        answers |= {user: self.send(user, path, body) for user in (VIEWER, OTHER_TEAM, OWNER) if user != owner}
        answers |= {name: self.send(owner, path, body, page) for name, page in FOREIGN_PAGES.items()}
        for who, (status, text) in answers.items():
            if status != (401 if who == "signed out" else 403):
                self.tab.note(f"{path}, {who}: {status} {text}")
        self.tab.statuses.clear()
        _, marked = self.tab.apply(FROM_SIBLING, ORIGIN + path, body)
        self.tab.pause(100)
        # The host answers a preflight with 404.
        statuses = {status for request, status in self.tab.statuses.items() if self.tab.urls.get(request) == ORIGIN + path} - {404}
        if marked != "blocked" or statuses != {403}:
            self.tab.note(f"{path}, from the shop's page: {marked}, {statuses}")
        if (after := self.settings()) != before:
            self.tab.note(f"refusals of {path} have changed {before} to {after}")

    def take(self, path: str, body: str, owner: str = OWNER) -> Any:
        status, text = self.send(owner, path, body)
        assert status == 200, f"{path}, as its owner: {status} {text}"
        self.taken.add(path.removeprefix("/synod/action/").partition("?")[0])
        return json.loads(text)

    def check(self, action: str, name: str, owner: str = OWNER, value: str | None = None, **params: object) -> list[str]:
        """Checks one row, waits for the action's success, and returns its output."""
        phase(f"  {action}")
        path, body = f"/synod/action/{action}?{urlencode({'name': name, **params})}", json.dumps({"value": value})
        self.refuse(path, body, owner)
        if not (query := self.take(path, body, owner).get("follow")):
            return []

        def ended() -> Any:
            progress = self.read(f"/synod/applications/progress?{urlencode(query)}")
            assert progress["state"] != "running", progress
            return progress

        progress = wait_for(f"the end of {action}", ended, 90)
        assert progress["state"] == "done", progress
        return list(progress["lines"])

    def expect_shop(self, status: int, path: str = "/") -> None:
        wait_for(f"status {status} from the shop", lambda: self.stage.request(SHOP, path)[0] == status)

    def services(self) -> None:
        self.check("stop", WORKER)
        assert self.parts()[WORKER]["state"] == "stopped"
        self.check("start", WORKER)
        self.check("restart", WORKER)
        self.check("run-schedule", "shop-report")

    def secrets(self) -> None:
        self.check("set-secret", "shop", key="spare", value="second-key")
        assert "spare" in self.stage.run(OWNER, "synod secret list")
        self.check("unset-secret", "shop", key="spare")
        assert "spare" not in self.stage.run(OWNER, "synod secret list")

    def backups(self) -> None:
        self.check("backup", "shop")
        copies = [json.loads(line) for line in self.check("list-backups", "shop", volume=VOLUME) if line.startswith("{")]
        self.stage.run(OWNER, "synod exec -T worker /bin/touch /orders/late")
        self.check("plan-restore", "shop", volume=VOLUME, backup=copies[-1]["backup"])
        self.check("restore", "shop", volume=VOLUME, backup=copies[-1]["backup"], confirm="shop")
        assert wait_for("the worker", lambda: self.stage.run(OWNER, "synod exec -T worker /bin/ls /orders")).split() == ["shipped"]

    def errors(self) -> None:
        def records() -> list[Any]:
            return [one for one in self.read("/synod/error-records") if one["service"] == WEB]

        error = wait_for("the error's record", records, 120)[0]["id"]
        for action, expected in (("ignore-error", [error]), ("unignore-error", [])):
            self.check(action, WEB, id=error)
            assert [one["id"] for one in records() if one["state"] == "ignored"] == expected

    def releases(self) -> None:
        self.check("rollback-release", "shop:1")
        self.expect_shop(200, GIFT_CARD)
        plain = self.parts()[WEB]["version"]
        self.check("set-variable", WEB, key="GREETING", value="Hello")
        wait_for("the new greeting", lambda: "Hello" in self.stage.request(SHOP, "/")[1])
        self.check("unset-variable", WEB, key="GREETING")
        self.check("revert", WEB)
        self.check("rollback", f"{WEB}:{plain}")
        wait_for("the old greeting", lambda: "Welcome" in self.stage.request(SHOP, "/")[1])

    def maintenance(self) -> None:
        self.check("maintenance-on", WEB)
        self.expect_shop(503)
        self.check("maintenance-off", WEB)
        self.expect_shop(200)

    def application(self) -> None:
        for verb in ("restart", "stop", "start"):
            self.check(f"{verb}-application", "shop")
        self.check("scale", WEB, count=2)
        assert self.parts()[WEB]["wanted"] == 2
        self.expect_shop(200)

    def silences(self) -> None:
        body = json.dumps({"matchers": {"application": "shop"}, "duration_s": 600, "comment": "", "author": "console"})
        self.refuse("/synod/silences/add", body)
        self.take("/synod/silences/add", body)
        [silence] = self.read("/synod/silences")
        body = json.dumps({"id": silence["id"]})
        self.refuse("/synod/silences/remove", body)
        self.take("/synod/silences/remove", body)

    def revision(self, dashboard: str) -> str:
        key = base64.b64encode(f"synod/dashboard/index/{dashboard}".encode()).decode()
        _, text = self.send(ROOT, "/v3/kv/range", json.dumps({"key": key}))
        return str(json.loads(text)["kvs"][0]["mod_revision"])

    def cluster(self) -> None:
        self.check("save-panel", "orders", ROOT, title="Threads", query="synod_task_threads", unit="short")
        self.check("save-dashboard", "draft", ROOT, json.dumps({"panels": []}), seen=0)
        self.check("edit-dashboard", "draft", ROOT, json.dumps({"kind": "retitle", "title": "Draft"}), seen=self.revision("draft"))
        self.check("remove-dashboard", "draft", ROOT, seen=self.revision("draft"))
        status, text = self.send(ROOT, "/synod/action/drain?name=a&volumes=refuse", "{}")
        assert status == 409 and VOLUME in text, (status, text)
        self.check("drain", "a", ROOT, volumes="leave")
        for action in ("undrain", "lead"):
            self.check(action, "a", ROOT)

    def cancelling(self) -> None:
        path = "/synod/action/cancel-release?name=shop"
        # A release would be over before all refusals are.
        self.refuse(path, "")
        self.take(f"/synod/action/set-variable?name={WEB}&key=SPARE", json.dumps({"value": "1"}))
        self.take(path, "")
        wait_for("the cancellation", lambda: self.state()["releases"][0]["state"] == "cancelled")


def matrix(stage: Stage) -> None:
    stage.deploy_bad_release()
    with stage.browser() as tab:
        rows = Matrix(stage, tab)
        groups = [rows.services, rows.secrets, rows.backups, rows.errors, rows.releases, rows.maintenance]
        for group in (*groups, rows.application, rows.silences, rows.cluster, rows.cancelling):
            try:
                group()
            except Exception as error:
                traceback.print_exc()
                tab.note(f"{group.__name__}: {error!r}")
        actions = set(rows.read("/synod/rights", ROOT)["everywhere"])
        assert actions and actions <= rows.taken, f"nobody has taken {actions - rows.taken}"
