"""Follows a bad release from the chat to its rollback, as the member of a team: `release.py BALANCER DIRECTORY PAGES DNS`."""

import atexit
import base64
import http.server
import json
import os
import subprocess
import sys
import threading
import urllib.error
import urllib.request
from pathlib import Path

from browser import NODE, Browser, synod, wait_for
from shop import get, start_load
from two_teams import SECRETS, add_user, add_users
from two_teams import deploy as deploy_other

balancer, directory, pages, dns = sys.argv[1:]
FLAG = Path(directory, "gift-cards")
PROGRAM = ["--cores", "0.05", "--memory", "128MiB", "--command", sys.executable, "-u", str(Path(__file__).with_name("storefront.py").resolve())]
ROOT, ANN = "--user=root:root", "--user=ann:ann"
EXCEPTION = "KeyError: 'gift-card'"
messages: list[str] = []


class Chat(http.server.BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        messages.append(json.loads(self.rfile.read(int(self.headers["Content-Length"])))["text"])
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"ok")

    def log_message(self, *_: object) -> None:
        pass


def fetch(user: str, path: str, method: str = "GET") -> tuple[int, str]:
    login = {"Authorization": "Basic " + base64.b64encode(f"{user}:{user}".encode()).decode()} if user else {}
    try:
        with urllib.request.urlopen(urllib.request.Request(NODE + path, headers={**login, "synod-action": "1"}, method=method)) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


def deploy(name: str, flags: str, *arguments: str) -> None:
    synod("deploy", name, "--application=shop", "--min-healthy-time=1s", ANN, *flags.split(), *PROGRAM, name, *arguments)


def set_up() -> None:
    add_user("root")
    add_users()
    synod("auth", "enable")
    proxy = subprocess.Popen([os.environ["SYNOD"], "proxy", "--listen", balancer, "--pages", pages, "--dns", dns, ROOT], stdout=subprocess.DEVNULL)
    atexit.register(proxy.terminate)
    for job in ("shop-web", "shop-mailer", "shop-thumbnails", "shop-report", "shop-store", "shop-importer", "blog-web"):
        atexit.register(synod, "job", "stop", job, ROOT, check=False)
    chat = http.server.HTTPServer(("127.0.0.1", 0), Chat)
    threading.Thread(target=chat.serve_forever, daemon=True).start()
    synod("notify", "add", "team", f"http://127.0.0.1:{chat.server_port}/", "--format=slack", "--application=shop", ROOT)
    deploy("web", "--count=2 --check-path=/up", "1", str(FLAG))
    synod("route", "set", "shop.example", "shop-web", ROOT)
    start_load(balancer, "shop-web", 3)
    deploy_other("blog", Path(directory), 1, "--user=bob:bob")
    deploy("mailer", "--no-port")
    deploy("thumbnails", "--no-port")
    synod("job", "run", "--name=report", "--application=shop", "--schedule=@every 20s", "--reruns=0", ANN, *PROGRAM, "report")
    deploy("web", "--count=2 --check-path=/up", "2", str(FLAG))


def first_page_lists_everything(page: Browser) -> None:
    page.open("")
    page.expect(".title", "1 application: 1 service, 2 workers, 1 schedule")
    page.expect(".parts li", "2 of 2 healthy")
    FLAG.touch()
    page.expect(".parts li", "of requests fail, although 2 of 2 healthy", 60)
    assert "blog" not in page.expect("#page")


def chat_leads_to_the_exception_and_the_rollback(page: Browser) -> None:
    def links() -> list[str]:
        records = json.loads(fetch("ann", "/synod/incident-records")[1])
        ids = tuple(one["id"] for one in records if one["service"] == "shop-web" and one["state"] == "open")
        return [text.split()[-1] for text in messages if text.endswith(ids)]

    [link, *_] = wait_for("the message", links, 180, lambda: f"{messages} {synod('explain', ROOT, check=False)}")
    assert link.startswith(f"{NODE}/console#incidents/"), link
    look_around(page)
    page.open(link.removeprefix(f"{NODE}/console"))
    page.expect(".incident-status", "Ongoing")
    trace = page.expect(".trace", EXCEPTION)
    assert "Traceback" in trace and "in price_of" in trace, trace
    page.expect(".releases li", "Release 5")
    page.check_layouts("incident")
    expect_on_first_screen(page, "[data-action=rollback-release]", ".errors a")
    page.click("[data-action=rollback-release]")
    page.expect("#prompt", "Roll back shop to release 4?")
    page.expect(".plan", "shop-web: update")
    page.click("#do:enabled")
    page.expect(".in-progress", "release 6")
    assert "no failed request since" in page.expect(".incident-status", "Recovering", 90)
    # A plan with notices keeps its dialog open.
    page.expect("#question:not([open]), #outcome .good", seconds=60)
    page.click("#cancel")
    assert [get(balancer, "shop-web") for _ in range(10)] == [200] * 10
    assert not page.texts("[data-action^=rollback], [data-action=revert]"), "the page offers the bad release"
    page.check_layouts("recovering")
    page.expect(".incident-status", "Resolved", 180)
    assert link not in links() and page.run("location.href") == link
    page.open("#services/shop-web?tab=errors")
    error = page.expect(".errors li", EXCEPTION)
    assert "first in release 5" in error and "in release 6" not in error and not error.startswith("new"), error


def expect_on_first_screen(page: Browser, *selectors: str) -> None:
    page.resize(390, 844)
    for selector in selectors:
        page.expect(selector)
        bottom = page.run(f"document.querySelector({json.dumps(selector)}).getBoundingClientRect().bottom + scrollY")
        assert bottom <= 844, f"{selector} ends at {bottom} pixels"


def open_tab(page: Browser, name: str) -> None:
    page.click(f".tabs a[href*='tab={name}']")
    page.expect(f".tabs a[href*='tab={name}'][aria-current]")


def look_around(page: Browser) -> None:
    page.open("")
    page.expect(".card.ill", "the last run failed with exit code 1")
    page.expect(".open-incidents a", "shop-web")
    page.check_layouts("applications")
    page.click(".card h2 a")
    page.expect("[data-tile=Health]", "Failing")
    page.expect(".open-incidents")
    expect_on_first_screen(page, ".title a[href*='//shop.example']", "[data-tile=Errors][data-state=bad] path[d^=M]", "[data-tile=Data]")
    page.check_layouts("application")
    open_tab(page, "errors")
    new = page.expect(".errors li", EXCEPTION)
    old = page.expect(".errors li", "the cache is cold")
    assert new.startswith("new") and "first in release 5" in new and "storefront.py" in new, new
    assert not old.startswith("new") and "first in release 1" in old and page.texts(".errors li")[-1] == old, old
    listed = {json.loads(line)["id"] for line in synod("errors", "shop", "-o", "json", ANN).splitlines()}
    assert listed == {group["id"] for group in json.loads(fetch("ann", "/synod/job/errors?application=shop")[1])["errors"]}
    for tab, selector, text in (
        ("releases", ".releases li", "by ann"),
        ("settings", ".rows li", "shop.example"),
        ("data", "section", "no volumes"),
        ("availability", "dl", "Last 30 days"),
        ("metrics", ".legend", "web"),
        ("logs", ".viewport .source", "web/"),
        ("schedules", ".schedules button", "Run now"),
    ):
        open_tab(page, tab)
        page.expect(selector, text)
    page.click(".schedules tbody tr:last-child td:last-child a")
    page.expect(".viewport .entry.error", "the warehouse does not answer")
    page.open("#jobs/shop-report")
    page.expect("td", "failed with exit code 1")
    page.check_layouts("schedule")
    page.open("#services/shop-web")
    page.expect("[data-tile=Health]", "of requests fail, although 2 of 2 healthy")
    page.expect(".errors", EXCEPTION)
    page.check_layouts("failing-service")
    page.click(".errors li:first-child a")
    assert "in price_of" in page.expect(".entry.selected", EXCEPTION)
    wait_for("the trace on the screen", lambda: page.run("((box) => box.top > 0 && box.bottom < innerHeight)(document.querySelector('.selected').getBoundingClientRect())"))
    page.open("#incidents")
    page.expect("section:has(.incidents)", "Ongoing incidents")
    assert len(page.texts(".incidents > li")) == 1, page.texts(".incidents > li")
    page.check_layouts("timeline")
    page.click(".incidents a[href^='#logs']")
    page.expect(".viewport .entry.error", EXCEPTION)
    page.open("#logs/shop")
    page.expect(".viewport .source", "mailer/0")
    page.check_layouts("logs")


def teams_see_only_their_own() -> None:
    secret = SECRETS["blog"]
    assert secret in fetch("bob", "/synod/job/lines")[1] and secret in fetch("root", "/synod/job/lines?application=blog")[1]
    for path in ("job/lines", "job/errors", "applications"):
        for query in ("", "application=blog&name=blog", "job=blog-web"):
            text = fetch("ann", f"/synod/{path}?{query}")[1]
            assert secret not in text and '"blog' not in text.replace('job "blog-web"', "").replace('events of application "blog"', ""), (path, query, text)
        assert fetch("mon", f"/synod/{path}")[0] == 403
    assert fetch("bob", "/synod/action/rollback?name=shop-web:2", "POST")[0] == 403
    own, other = (json.loads(fetch(user, "/synod/job/lines?job=" + job)[1])["entries"][0]["run"] for user, job in (("ann", "shop-web"), ("bob", "blog-web")))
    ticket = fetch("ann", f"/synod/job/ticket?task={own}")[1]
    statuses = [fetch("", f"/synod/job/output?task={run}&ticket={shown}")[0] for run, shown in ((own, ticket), (other, ticket), (own, "x"), (own, ""))]
    assert statuses == [200, 403, 403, 401], statuses


def administrator_sees_machines_and_only_what_users_did(page: Browser) -> None:
    synod("deploy", "store", "--application=shop", "--no-port", "--volume=data", "--detach", ROOT, *PROGRAM, "store")
    synod("deploy", "importer", "--application=shop", "--no-port", "--detach", ROOT, *PROGRAM, "report")
    page.open("#applications/shop")
    page.expect(".rows li", "keeps crashing: failed with exit code 1")
    page.click("[data-tile=Data]:is([data-state=warn], [data-state=bad])")
    page.expect(".volumes li", "data/0")
    wait_for("archived lines", lambda: "listening" in fetch("root", "/synod/job/archive?job=shop-web")[1])
    changes = fetch("root", "/synod/changes")[1]
    assert "shop-web" in changes and "synod-logs" not in changes and "shop-report." not in changes, changes
    for old in ("#nodes", "#workers"):
        page.open(old)
        page.expect(".title", "1 member, 1 worker")
    page.check_layouts("machines")
    assert "Keys" not in page.texts("nav a")
    page.click("nav a[href='#now']")
    page.expect("nav a", "Keys")
    page.expect("#page h1")
    page.check_layouts("cluster")
    assert not {"Objects", "ZooKeeper", "Consul"} & set(page.texts("nav a")), page.texts("nav a")


set_up()
with Browser(password=("ann", "ann")) as browser:
    first_page_lists_everything(browser)
    chat_leads_to_the_exception_and_the_rollback(browser)
teams_see_only_their_own()
with Browser(password=("root", "root")) as browser:
    administrator_sees_machines_and_only_what_users_did(browser)
print(*messages, sep="\n\n")
