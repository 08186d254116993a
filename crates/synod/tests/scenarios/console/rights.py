"""Opens every page of the console as four users, with a password and with a certificate, and compares what they see with `rights.txt`.

`SYNOD_REWRITE=1` regenerates that file.
"""

## needs: certutil chromium openssl
## test: console_rights_match_golden_file_with_a_password_and_with_a_certificate

import json
import os
import re
import sys
import tempfile
import time
from pathlib import Path

from cluster.console.browser import Browser, wait_for
from cluster.console.two_teams import SECRETS, add_user, add_users, deploy

from scenarios.harness.base import SCALE, STOP_AT_EXIT, SYNOD, main, run, start, synod

GOLDEN = Path(__file__).resolve().with_name("rights.txt")
REWRITES = "SYNOD_REWRITE" in os.environ
URL = "https://127.0.0.1:2379"
USERS = ["root", "ann", "mon", "new"]
#: Pages that the navigation does not always list.
DETAILS = [
    *("alerts", "applications", "dashboards", "explore", "incidents", "logs", "machines", "now", "query"),
    *("cells", "consul", "jobs", "keys", "nodes", "objects", "services", "sessions", "workers", "zookeeper"),
    *(f"{page}/{application}" for page in ("applications", "logs") for application in ("shop", "blog")),
    *(f"{page}/{job}" for page in ("services", "jobs") for job in ("shop-web", "blog-web")),
    "dashboards/stored",
    "keys/greeting",
    "query?find=synod_task_threads",
]
#: Text that shows whose data a page has.
MARKERS = {
    "shop": "shop-web",
    "blog": "blog-web",
    "shop's log": f"connected to {SECRETS['shop']}",
    "blog's log": f"connected to {SECRETS['blog']}",
    "the key": "greeting",
    "the dashboard": "Stored board",
}
#: Notes the requests in flight, and when the last one ended. Pages poll, so only a first request counts as loading.
TRACK_REQUESTS = """{
  const original = fetch;
  window.reset = () => Object.assign(window, {seen: new Set(), in_flight: new Set(), last_ms: performance.now()});
  reset();
  window.fetch = (path, how) => {
    const name = `${path} ${how?.body}`.replace(/(start|end|time|since_ms)=[\\d.]+/g, "");
    if (seen.has(name)) return original(path, how);
    seen.add(name);
    in_flight.add(name);
    return original(path, how).finally(() => { in_flight.delete(name); last_ms = performance.now(); });
  };
}"""
IS_SETTLED = """window.in_flight?.size === 0 && performance.now() - last_ms > 400 && !document.querySelector('p.waits')
  && ![...document.querySelectorAll('#page .quiet')].some((part) => part.textContent === '…')"""


def describe(browser: Browser, page: str) -> str:
    """Returns the data that a page shows and the permissions that it asks for."""
    read = "document.getElementById('page').innerText"
    wait_for(f"{page} to load", lambda: browser.run(IS_SETTLED), state=lambda: str(browser.run(f"[...in_flight] + {read}")))
    text = browser.run(read)
    assert "HTTP status 40" not in text.replace("HTTP status 404", ""), (page, text)
    # A page repeats the name in its address, even if it shows nothing about it.
    shown = [name for name, marker in MARKERS.items() if marker in text and marker not in page]
    if page == "now":
        # It lists only the latest events, which depend on the machine's load.
        shown = ["the cluster"] if "nodes answer" in text else []
    needed = sorted(set(re.findall(r"You need a permission to see this: (.*?)(?:, or .*?)?\.(?:\s|$)", text)))
    parts = [f"shows {', '.join(shown)}"] if shown else []
    return "; ".join(parts + [f"needs {permission}" for permission in needed]) or "opens"


def visit_all(browser: Browser, user: str, expected: dict[str, str]) -> dict[str, str]:
    browser.call("Page.enable")
    browser.call("Page.addScriptToEvaluateOnNewDocument", source=TRACK_REQUESTS)
    # This page calls only etcd's gateway, which does not ask for a password by itself.
    browser.open("#keys")
    browser.expect("nav a")
    listed = browser.run("[...document.querySelectorAll('nav a')].map((link) => link.hash.slice(1))")
    rows = {}
    for page in sorted({*listed, *DETAILS}):
        browser.run(f"reset(); location.hash = {json.dumps(page)}")
        row, deadline = f"{user} {page}", time.monotonic() + 10 * SCALE
        rows[row] = describe(browser, page)
        while rows[row] != expected.get(row, rows[row]) and time.monotonic() < deadline:
            time.sleep(0.25)
            rows[row] = describe(browser, page)
        if rows[row] != expected.get(row, rows[row]):
            print(row, browser.texts("#page"), file=sys.stderr)
    return rows


def home_for(user: str, has_certificate: bool) -> Path:
    """Returns a home directory whose certificate store trusts the cluster, and may have the user's certificate."""
    home = Path(tempfile.mkdtemp(dir="."))
    (home / ".pki/nssdb").mkdir(parents=True)
    store = f"-d sql:{home}/.pki/nssdb"
    lines = [f"certutil {store} -N --empty-password", f"certutil {store} -A -n ca -t C,, -i ca.pem"]
    if has_certificate:
        lines.append(f"openssl pkcs12 -export -in {user}.pem -inkey {user}.key -out {home}/p12 -passout pass:x")
        lines.append(f"pk12util {store} -i {home}/p12 -W x")
    for line in lines:
        run(*line.split())
    return home.resolve()


def start_synod(line: str) -> None:
    """Starts a server without the variables that make commands root."""
    env = {name: value for name, value in os.environ.items() if not name.startswith("SYNOD")}
    words = line.split()
    STOP_AT_EXIT.append(start(words[0], SYNOD, *words, env=env))


def create_users() -> None:
    wait_for("the node", lambda: "root" in synod("user", "list", check=False).split())
    add_user("root", "passwd")
    add_users()
    for user in USERS:
        synod("certificate", user, "--hosts", "127.0.0.1")


def create_data() -> None:
    wait_for("the worker", lambda: "ready" in synod("job", "nodes", check=False))
    synod("put", "greeting", "hello")
    Path("stored.json").write_text(json.dumps({"title": "Stored board", "panels": []}))
    synod("dashboard", "import", "stored.json", "--name", "stored")
    # The timeline takes what it finds first as its baseline.
    baseline = Path("data/recorder/changes.json")
    wait_for("the baseline", lambda: baseline.exists() and "rollback" in baseline.read_text())
    for application in SECRETS:
        deploy(application, Path.cwd(), 1)
    query = ["query", "count(synod_task_threads offset 20s)", "--output", "json"]
    wait_for("the tasks' series", lambda: '"2"' in synod(*query), 60, lambda: synod(*query))


def scale_own_service(browser: Browser) -> None:
    browser.open("#jobs/shop-web")
    browser.click("[data-action=scale]")
    browser.fill("#inputs input", "2")
    browser.run("document.querySelector('#inputs input').dispatchEvent(new Event('input', {bubbles: true}))")
    browser.expect("#command", "synod scale shop/web=2")
    browser.click("#do")
    browser.expect("#outcome", "Done")
    wait_for("the second instance", lambda: len(browser.texts('td[data-head="Health"]')) == 2)


def check_rights() -> None:
    lines = [] if REWRITES else GOLDEN.read_text().splitlines()
    expected = {row: seen for row, _, seen in (line.partition(": ") for line in lines)}
    for has_certificate in (False, True):
        rows: dict[str, str] = {}
        for user in USERS:
            password = None if has_certificate else (user, user)
            with Browser(home_for(user, has_certificate), password) as browser:
                rows |= visit_all(browser, user, expected)
                assert browser.prompts == (0 if has_certificate else 1), browser.prompts
        if not expected:
            GOLDEN.write_text("".join(f"{row}: {seen}\n" for row, seen in rows.items()))
            expected = rows
        different = {row: rows.get(row) for row in rows | expected if rows.get(row) != expected.get(row)}
        assert not different, f"{has_certificate=}; run with SYNOD_REWRITE=1 and read the difference: {different}"
    with Browser(home_for("ann", False), ("ann", "ann")) as browser:
        scale_own_service(browser)


def test() -> None:
    synod("cluster-file", "cluster.pem")
    os.environ.update(SYNOD=str(SYNOD), SYNOD_CONSOLE=URL, SYNOD_ENDPOINTS=URL, SYNOD_CLUSTER_FILE="cluster.pem")
    peer = "https://127.0.0.1:2380"
    start_synod(f"""server --data-dir data --cluster-file cluster.pem --bcrypt-cost 4 --listen-http-urls= --monitor-shipped-rules=false
        --listen-client-urls {URL} --listen-peer-urls {peer} --initial-cluster default={peer}""")
    create_users()

    start_synod(f"""worker --name w --data-dir worker --listen 127.0.0.1:2390 --job-offer ports=21000-21011
        --endpoints {URL} --cacert ca.pem --cert root.pem --key root.key --task-user root""")
    create_data()
    check_rights()


main(test)
