"""Opens every page of the console as four users, with a password and with a certificate, and compares what they see with `rights.txt`.

    rights.py PEER_ADDRESS WORKER_ADDRESS JOB_OFFER
"""

import json
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from browser import NODE, TIME_SCALE, Browser, synod, wait_for
from two_teams import SECRETS, add_user, add_users, deploy

GOLDEN = Path(__file__).with_name("rights.txt")
URL = NODE.replace("http:", "https:")
USERS = ["root", "ann", "mon", "new"]
#: Pages that the navigation does not always list.
DETAILS = [
    *("alerts", "applications", "dashboards", "incidents", "logs", "machines", "now", "query"),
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
        row, deadline = f"{user} {page}", time.monotonic() + 10 * TIME_SCALE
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
        subprocess.run(line.split(), check=True, stdout=subprocess.DEVNULL)
    return home.resolve()


@contextmanager
def running(line: str) -> Iterator[None]:
    env = {name: value for name, value in os.environ.items() if not name.startswith("SYNOD")}
    with Path("log").open("a") as log, subprocess.Popen([os.environ["SYNOD"], *line.split()], stderr=log, env=env) as process:
        try:
            yield
        finally:
            process.terminate()


def create_users() -> None:
    wait_for("the node", lambda: "root" in synod("user", "list", check=False).split(), state=Path("log").read_text)
    add_user("root", "passwd")
    add_users()
    for user in USERS:
        synod("certificate", user, "--hosts", "127.0.0.1")


def create_data() -> None:
    wait_for("the worker", lambda: "ready" in synod("job", "nodes", check=False), state=Path("log").read_text)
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
    lines = [] if "SYNOD_REWRITE" in os.environ else GOLDEN.read_text().splitlines()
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


with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as temporary:
    os.chdir(temporary)
    synod("cluster-file", "cluster.pem")
    os.environ.update(SYNOD_CONSOLE=URL, SYNOD_ENDPOINTS=URL, SYNOD_CLUSTER_FILE="cluster.pem")
    peer = f"https://{sys.argv[1]}"
    server = f"""server --data-dir data --cluster-file cluster.pem --bcrypt-cost 4 --listen-http-urls= --monitor-shipped-rules=false
        --listen-client-urls {URL} --listen-peer-urls {peer} --initial-cluster default={peer}"""
    worker = f"""worker --name w --data-dir worker --listen {sys.argv[2]} --job-offer {sys.argv[3]}
        --endpoints {URL} --cacert ca.pem --cert root.pem --key root.key --task-user root"""
    with running(server):
        create_users()
        with running(worker):
            try:
                create_data()
                check_rights()
            finally:
                for name in SECRETS:
                    synod("job", "stop", f"{name}-web", check=False)
