"""Uses the console as the owner of an application would: `application.py BALANCER DIRECTORY`."""

import atexit
import json
import secrets
import socket
import sys
import threading
import time
import urllib.request
from pathlib import Path
from typing import Any

from browser import NODE, Browser, synod, wait_for
from shop import deploy_arguments, start_load

balancer, flags = sys.argv[1:]
supplier = socket.create_server(("127.0.0.1", 0))
supplier_port = supplier.getsockname()[1]
Path(flags, "supplier").write_text(str(supplier_port))


def deploy(name: str, count: int, release: str, *callees: str) -> None:
    synod(*deploy_arguments(name, count, release, balancer, flags, *callees))


def send_traces() -> None:
    """Reports calls between two programs that Synod does not run."""
    while True:
        trace, client, now = secrets.token_hex(16), secrets.token_hex(8), time.time_ns()
        times = {"startTimeUnixNano": str(now - 20_000_000), "endTimeUnixNano": str(now)}
        spans = {
            "billing": {"kind": 3, "spanId": client},
            "mailer": {"kind": 2, "spanId": secrets.token_hex(8), "parentSpanId": client},
        }
        resources = [
            {
                "resource": {"attributes": [{"key": "service.name", "value": {"stringValue": name}}]},
                "scopeSpans": [{"spans": [{"traceId": trace, "name": "send", **times, **span}]}],
            }
            for name, span in spans.items()
        ]
        body = json.dumps({"resourceSpans": resources}).encode()
        headers = {"Content-Type": "application/json"}
        urllib.request.urlopen(urllib.request.Request(f"{NODE}/v1/traces", body, headers)).close()
        time.sleep(1)


def map_leads_to_the_service(page: Browser) -> None:
    page.open("")
    page.expect("nav [aria-current]", "Applications")
    for call in (" shop", "shop cart", "shop stock", "cart stock", "billing mailer"):
        page.expect(f'.service-map [data-call="{call}"]')
    page.expect(f'.service-map .declared[data-call="stock localhost:{supplier_port}"]')
    page.expect(f'[data-service="localhost:{supplier_port}"]', "outside host")
    page.expect('[data-service="shop"]', "3 of 3 healthy")
    page.check_layouts("services")
    page.run("location = document.querySelector('a:has([data-service=shop])').href.baseVal")


def slow_instance_is_obvious(page: Browser) -> None:
    page.expect(".usage .slow")
    page.expect("[data-tile=Health]:is([data-state=warn], [data-state=bad])")
    page.expect(".logs .entry", "shop 2.0 is listening")
    page.check_layouts("service")
    page.click("[data-tile=Latency]")
    page.expect(".charts")
    first = page.expect(".usage tbody tr:first-child", "times slower")
    assert first.startswith("0@") and len(page.texts(".usage .slow")) == 1, first
    for width in (390, 1440):
        page.resize(width, 800)
        bottom = page.run("document.querySelector('.slow').getBoundingClientRect().bottom")
        assert bottom < 800, f"it is below the fold at {width} pixels"
    colors = page.run(
        "[...document.querySelectorAll('.usage tbody tr')]"
        ".map((row) => getComputedStyle(row).backgroundColor)"
    )
    assert colors[0] != colors[1] == colors[2], colors
    page.fill("#range", "300")
    page.expect(".charts .release", "release 2")
    page.expect("td", "shop → cart")
    assert " of " in page.expect(".usage tr", "open files")
    page.check_layouts("service-metrics")


def confirm(page: Browser) -> None:
    page.click("#do:enabled")
    done = "!document.querySelector('#question').open || document.querySelector('#outcome').textContent.includes('Done')"
    wait_for("the end of the action", lambda: page.run(done), 90, lambda: page.expect("#question"))
    page.click("#cancel")


def buttons_scale_and_roll_back(page: Browser) -> None:
    page.open("#jobs/shop?range=300")
    page.click("[data-action=scale]")
    page.fill("#inputs [name=count]", "2")
    confirm(page)
    page.expect("[data-tile=Health]", "2 of 2 healthy")
    page.click(".title [data-action=revert]")
    page.expect("#prompt", "shop to release 1")
    page.expect(".plan", "shop: update")
    confirm(page)
    page.expect(".logs .entry:last-child", "shop 1.0 is listening")
    page.expect("[data-tile=Release]", "Release 3")
    assert not page.texts("[data-action=revert]"), "the page offers the release that was just undone"
    page.click("[data-tile=Release]")
    for release in (1, 2):
        page.expect(".releases [data-action=revert]", f"Roll back to {release}")


def stopped_service_stays_and_starts(page: Browser) -> None:
    synod("job", "stop", "cart")
    page.open("")
    page.expect(".parts li:has([href='#services/cart'])", "stopped")
    page.click(".card h2 a")
    page.click("[data-action=start][data-name=cart]")
    confirm(page)
    page.expect(".rows li:has([data-action=scale][data-name=cart])")


def good_news_needs_evidence(page: Browser) -> None:
    def call(module: str, function: str, *arguments: object) -> Any:
        return page.run(f"import('/console/{module}.js').then((it) => it.{function}(...{json.dumps(arguments)}))")

    assert call("service_health", "quiet_since", [10, 15, 20], [25, 30]) == 20
    for failures, successes in ([10, 15, 20], []), ([10, 80, 150], [200]), ([], [30]):
        assert call("service_health", "quiet_since", failures, successes) is None, (failures, successes)
    now_ms = time.time() * 1000
    tested = {"backup_ms": now_ms, "trial": {"outcome": "passed", "at_ms": now_ms}, "unknown": [], "warnings": []}
    changes: list[dict[str, object]] = [{}, {"trial": None}, {"backup_ms": 1}, {"backup_ms": None, "unknown": ["backup"]}, {"backup_ms": None}]
    assert [call("tab_data", "judge", {**tested, **change}, 86_400)["state"] for change in changes] == ["good", "warn", "warn", "warn", "bad"]
    assert call("tab_data", "judge", {**tested, "backup_ms": now_ms - 6 * 86_400_000}, 8 * 86_400)["state"] == "good"
    for state, ending, word in ("resolved", "recovered", "Resolved"), ("resolved", "removed", "Closed"), ("lapsed", "unobserved", "Closed"):
        assert call("incident", "incident_status", {"state": state, "ending": ending, "since_ms": 1, "until_ms": 2})["word"] == word
    tags = "['https://a.example', 'javascript:1', null].map((url) => it.address_link({route: 'a', url}).tagName)"
    assert page.run(f"import('/console/application_page.js').then((it) => {tags})") == ["A", "SPAN", "SPAN"]


def query_is_saved_as_a_panel(page: Browser) -> None:
    query = "sum by (service) (rate(synod_service_requests_total[30s]))"
    page.open(f"#query?find={query}")
    page.click("[data-action=save-panel]")
    page.fill("#inputs [name=name]", "synod-host")
    page.fill("#inputs [name=title]", "<b>Requests</b>")
    page.click("#do")
    page.expect("#outcome", "is built in")
    page.fill("#inputs [name=name]", "shop")
    page.click("#do")
    page.expect(".panel[data-state=drawn] h3", "<b>Requests</b>")
    page.expect(".panel .legend", "cart")
    [panel] = json.loads(synod("dashboard", "export", "shop"))["panels"]
    assert panel["targets"][0]["expr"] == query, panel


def every_page_loads(page: Browser) -> None:
    links = page.run("[...document.querySelectorAll('nav a')].map((link) => link.hash)")
    internals = ["#services", "#jobs", "#cells", "#keys", "#sessions", "#objects", "#zookeeper", "#consul"]
    for link in [*links, *internals, "#jobs/shop", "#nodes/n0", "#services/mailer", "#incidents/none"]:
        page.open(link)
        page.expect("#page h1")


for deployed in ("shop", "cart", "stock"):
    atexit.register(synod, "job", "stop", deployed, check=False)
wait_for("a node for jobs", lambda: synod("job", "nodes").strip())
threading.Thread(target=send_traces, daemon=True).start()
deploy("stock", 1, "1.0")
deploy("cart", 1, "1.0", "stock")
deploy("shop", 3, "1.0", "cart", "stock")
start_load(balancer, "shop", 4)
deploy("shop", 3, "2.0", "cart", "stock")
with Browser() as browser:
    map_leads_to_the_service(browser)
    slow_instance_is_obvious(browser)
    buttons_scale_and_roll_back(browser)
    good_news_needs_evidence(browser)
    query_is_saved_as_a_panel(browser)
    every_page_loads(browser)
    stopped_service_stays_and_starts(browser)
