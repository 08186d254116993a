"""The console's rows. Chromium opens each page once, and its requests are then replayed without the browser's load on the machine."""

import http.client
import queue
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from typing import Any

from cluster.console.browser import Browser

from scenarios.benchmarks.interfaces.site import Site
from scenarios.benchmarks.interfaces.stopwatch import CLUSTER, ONE, Stopwatch
from scenarios.benchmarks.interfaces.terminal import Terminal, read_until
from scenarios.console.tab import IS_LOADED

KIND = "page"
#: The row of the requests that every page makes, for the sign-in, the menu and the time picker.
FRAME = "the frame"
#: Each page's tabs are found on the page.
PAGES = {
    ONE: [
        *("applications/APP", "services/APP-web", "jobs/APP-report", "logs/APP", "incidents/INCIDENT", "explore/TRACE"),
        *('explore?find={application="APP"}', 'explore?find={application="APP",kind="request"}'),
    ],
    CLUSTER: [
        *("applications", "logs", "explore", "dashboards", "dashboards/synod-cluster", "query?find=synod_task_threads", "alerts", "incidents"),
        *("machines", "machines?tab=what-if", "nodes/n1", "workers/w1", "now", "services", "jobs", "cells", "cells/main", "keys", "sessions"),
        *("zookeeper", "consul", "objects", "objects/synod-logs", "rules", "account"),
    ],
}
RELAYS = {ONE: "127.0.0.1:7171", CLUSTER: "127.0.0.1:7172"}
#: As many as a browser opens.
CONNECTIONS = 6
#: Pages poll, so a request that differs from an earlier one only in its times is left out.
RECORD = """{
  Error.stackTraceLimit = 100;
  const original = fetch, seen = new Set();
  Object.assign(window, { requests: [], in_flight: 0, last_ms: performance.now() });
  window.fetch = (path, how = {}) => {
    const is_frame = /navigation\\.js|log_in|load_retention/.test(new Error().stack);
    const name = `${is_frame} ${path} ${how.body}`.replace(/\\d{10,}(\\.\\d+)?/g, "");
    if (seen.has(name)) return original(path, how);

    seen.add(name);
    requests.push({ is_frame, path, method: how.method ?? "GET", body: how.body, headers: how.headers ?? {} });
    in_flight++;
    return original(path, how).finally(() => { in_flight--; last_ms = performance.now(); });
  };
}"""
#: The pause is longer than the one after which a page draws a response, and may ask for more.
SETTLE = f"""new Promise((resolve) => setInterval(() => {{
  if (requests.length && !in_flight && performance.now() - last_ms > 250 && {IS_LOADED}) resolve(requests);
  if (performance.now() > 30000) resolve(null);
}}, 30))"""
TABS = "[...document.querySelectorAll('.tabs a:not([aria-current])')].map((link) => [link.textContent, link.hash.slice(1)])"

Request = dict[str, Any]


def connect(site: Site) -> http.client.HTTPSConnection:
    return http.client.HTTPSConnection(site.machine.address, 2379, timeout=60, context=site.tls)


def discover(site: Site) -> list[str]:
    with closing(connect(site)) as connection:
        connection.request("GET", "/console/console.js")
        source = connection.getresponse().read().decode()

    routes = re.search(r"^const PAGES = \{(.*?)^\};", source, re.DOTALL | re.MULTILINE)
    assert routes, "console.js has no table of pages"
    return re.findall(r"[{,]\s*(\w+)", routes[1])


def page_of(name: str) -> str:
    return re.split(r"[/?,]", name.removeprefix("#"))[0]


@contextmanager
def signed_in(terminal: Terminal, address: str) -> Iterator[Browser]:
    with terminal.background(f"console --no-browser --listen {address}") as relay, Browser() as browser:
        terminal.keep("LINK", r"(http://\S+)", read_until(relay, "http://"))
        browser.call("Page.enable")
        browser.call("Page.addScriptToEvaluateOnNewDocument", source=RECORD)
        browser.call("Page.navigate", url=terminal.names["LINK"])
        browser.expect("#page h1")
        yield browser


def record(site: Site, stopwatch: Stopwatch, scope: str) -> dict[tuple[str, str], list[Request]]:
    """Returns the requests of each row, by its name and scope. Each page is loaded afresh, because pages share a cache."""
    terminal = Terminal(site, stopwatch, site.observed)
    recorded: dict[tuple[str, str], list[Request]] = {}
    waiting = [(f"#{page}", terminal.expand(page), True) for page in PAGES[scope]]

    with signed_in(terminal, RELAYS[scope]) as browser:
        while waiting:
            name, fragment, has_new_tabs = waiting.pop(0)
            try:
                browser.call("Page.navigate", url="about:blank")
                browser.call("Page.navigate", url=f"http://{RELAYS[scope]}/console#{fragment}")
                requests = browser.run(SETTLE)
                assert requests, f"still loading: {browser.texts('#page')}"
                check_subject(browser)
            except AssertionError as error:
                stopwatch.fail(stopwatch.row(KIND, name, scope), error)
                continue

            recorded[name, scope] = [request for request in requests if not request["is_frame"]]
            recorded[FRAME, CLUSTER] = [request for request in requests if request["is_frame"]]
            if has_new_tabs:
                waiting += [(f"{name}, {title}", target, False) for title, target in browser.run(TABS)]
    return recorded


def check_subject(browser: Browser) -> None:
    """A page whose subject does not exist would be fast."""
    text = browser.run("document.querySelector('#page').innerText")
    assert not re.search(r"with this name|has this name|no such|HTTP status|You need a permission", text), text


def replay(pool: ThreadPoolExecutor, connections: queue.SimpleQueue[http.client.HTTPSConnection], requests: list[Request]) -> None:
    def send(request: Request) -> str:
        connection = connections.get()
        try:
            connection.request(request["method"], request["path"], request.get("body", "").encode() or None, request["headers"])
            response = connection.getresponse()
            body = response.read()
        finally:
            connections.put(connection)

        # The page of a ZooKeeper API that nobody uses expects this.
        is_unused = response.status == 404 and request["path"].startswith("/synod/zookeeper?")
        return "" if response.status == 200 or is_unused else f"{request['path'][:150]}: {response.status} {body[:150]!r}"

    failures = list(filter(None, pool.map(send, requests)))
    assert not failures, failures


def time_pages(site: Site, stopwatch: Stopwatch) -> None:
    with ThreadPoolExecutor(len(PAGES)) as browsers:
        recorded = {row: requests for part in browsers.map(partial(record, site, stopwatch), PAGES) for row, requests in part.items()}

    connections: queue.SimpleQueue[http.client.HTTPSConnection] = queue.SimpleQueue()
    for _ in range(CONNECTIONS):
        connection = connect(site)
        connection.connect()
        connections.put(connection)

    def load(name: str, scope: str) -> None:
        with stopwatch.time(KIND, name, scope):
            replay(pool, connections, recorded[name, scope])

    with ThreadPoolExecutor(CONNECTIONS) as pool:
        for name, scope in recorded:
            stopwatch.repeat(name, partial(load, name, scope))
