"""The tab Traffic shows a site to its team, and to no other. Only an administrator names the proxy in front."""

import json

from scenarios.console.stage import OTHER_TEAM, OWNER, ROOT, SHOP, VIEWER, Stage
from scenarios.console.tab import DESKTOP, Tab

PAGE = "#applications/shop?tab=traffic&range=300"
FETCH = "(path) => fetch(path, { headers: { 'synod-console': '1' } }).then((response) => response.text())"
#: What the tab loads, each with a part of the answer that its team gets.
SOURCES = {
    "/synod/job/lines?access=shop-web&tail=5": "status=",
    "/synod/applications/state?name=shop": "expires in",
    "/api/v1/query?query=synod_service_request_paths_total": "cgi-bin",
}
CHARTS_WIDTH = "document.querySelector('.charts').getBoundingClientRect().width"


def check_sources(tab: Tab, may_see: bool) -> None:
    for path, part in SOURCES.items():
        answer = tab.apply(FETCH, path)
        assert (part in answer) == may_see, (path, answer)


def check_page(tab: Tab) -> None:
    tab.resize(*DESKTOP)
    tab.go(PAGE)
    tab.see(".legend", "5xx")
    tab.see(".halves section:first-child td", "GET /cgi-bin/checkout")
    tab.see(".halves section:last-child td", "GET /cgi-bin/checkout")
    tab.see(".access-log td", f"GET {SHOP}/")
    tab.see("td", "expires in")
    tab.see(".canvas .release span", "release")
    assert tab.run(CHARTS_WIDTH) > 0.75 * DESKTOP[0]
    tab.inspect("traffic")

    tab.go(f"{PAGE}&status=5&find=checkout")
    tab.see(".access-log td", "500")
    statuses = tab.texts(".access-log td[data-head=Status]")
    assert all(status.endswith("500") for status in statuses), statuses

    tab.go("#applications/shop?tab=metrics&range=300")
    tab.see(".canvas .release span", "release")
    tab.inspect("metrics", [DESKTOP])


def traffic(stage: Stage) -> None:
    stage.machine.refuses(f"{stage.login(OWNER)} && synod route behind-proxy cloudflare", "only an administrator")
    assert json.loads(stage.run(ROOT, "synod route behind-proxy --output json"))["proxy"] is None

    stage.deploy_bad_release()
    try:
        with stage.browser() as tab:
            stage.sign_in(tab, VIEWER)
            check_page(tab)
            check_sources(tab, True)

            stage.sign_in(tab, OTHER_TEAM)
            check_sources(tab, False)
    finally:
        stage.run(OWNER, "synod rollback")
