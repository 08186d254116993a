"""Builds and edits dashboards in the browser, as a new user does, on a node that takes jobs."""

import json
import tempfile
from pathlib import Path
from typing import Any

import sample_series
from browser import Browser, synod, wait_for
from graphs import focus, import_in_browser, press, type_into
from panel_probe import constants, draw, show, store
from two_teams import add_user

NAME = "shop-board"
MARKUP = "<b>订单</b>"
SAVE = "dialog.dashboard form > .buttons > :last-child"
WRITER = "while :; do echo 'level=error msg=<i>declined</i>'; sleep 0.5; done"
DRAG = """(from, to) => {
  const [panels, dataTransfer] = [document.querySelectorAll('#page .panel'), new DataTransfer()];
  const fire = (target, kind) => target.dispatchEvent(new DragEvent(kind, {bubbles: true, cancelable: true, dataTransfer}));
  fire(panels[from].querySelector('.grip'), 'dragstart');
  fire(panels[to], 'dragover');
  fire(panels[to], 'drop');
}"""


def exported() -> Any:
    return json.loads(synod("dashboard", "export", NAME))


def choose(page: Browser, name: str, value: str) -> None:
    focus(page, f"dialog [name={name}]")
    page.run(f"document.activeElement.value = {json.dumps(value)}; document.activeElement.dispatchEvent(new Event('input', {{bubbles: true}}))")


def expect_titles(page: Browser, *titles: str) -> None:
    def shown() -> list[str]:
        return page.texts("#page .panel h3")

    wait_for(str(titles), lambda: shown() == list(titles) and not page.texts("dialog[open]"), state=lambda: str(shown() + page.texts("dialog[open]")))


def tool(number: int, name: str) -> str:
    return f"#page .panel:nth-child({number}) [data-tool={name}]"


def add_panel(page: Browser, title: str, query: str, **choices: str) -> None:
    page.click("#add-panel")
    type_into(page, "dialog [name=title]", title)
    for name, value in choices.items():
        choose(page, name, value)
    type_into(page, "dialog [name=query-0]", query)
    focus(page, "dialog [name=title]")
    page.expect(".preview [data-state=drawn]", title, seconds=60)
    page.click(SAVE)
    page.expect("#page .panel[data-state=drawn] h3", title)


def dashboard_is_built(page: Browser) -> None:
    buckets = [{"__name__": "wait_seconds_bucket", "le": bound} for bound in ("0.01", "0.1", "+Inf")]
    sample_series.write([*buckets, {"__name__": "shop_orders", "city": "Bonn"}])
    synod("deploy", "till", "--no-port", "--min-healthy-time=1s", "--command", "sh", "-c", WRITER)
    synod("deploy", "web", "--application=shop", "--no-port", "--min-healthy-time=1s", "--command", "sleep", "600")

    page.open("#dashboards?range=900")
    page.click("#new-dashboard")
    type_into(page, "dialog [name=title]", "Shop board")
    press(page, "Enter")
    page.expect("#page", "no panels yet")
    page.fill("#range", "900")

    add_panel(page, MARKUP, "shop_orders")
    add_panel(page, "Waits", "sum by (le) (rate(wait_seconds_bucket[1m]))", type="heatmap", unit="s")
    add_panel(page, "Open", "shop_orders > bool 0", type="state-timeline", goodness="from")
    add_panel(page, "Errors", '{service="till"} |= "declined"', type="logs")
    add_panel(page, "Error rate", 'sum(count_over_time({service="till"} [$__auto]))', language="logql")

    page.expect("[data-kind=heatmap] .values", "> 100 ms≤ 100 ms≤ 10 ms")
    page.expect("[data-kind=state-timeline] .legend", "≥ 1")
    page.expect("[data-kind=logs] li", "<i>declined</i>")
    for kind in ("timeseries", "heatmap", "state-timeline"):
        page.expect(f"[data-kind={kind}] .release", "release 1 of shop")
    page.check_layouts("editing")

    page.fill("[data-param=releases]", "default")
    page.expect(".release", "till")
    page.fill("[data-param=releases]", "-")
    wait_for("no marks", lambda: not page.texts(".release"))


def panels_are_moved_changed_and_removed(page: Browser) -> None:
    focus(page, tool(1, "later"))
    for titles in (("Waits", MARKUP, "Open"), ("Waits", "Open", MARKUP)):
        press(page, "Enter")
        expect_titles(page, *titles, "Errors", "Error rate")
    page.run(f"({DRAG})(3, 0)")
    expect_titles(page, "Errors", "Waits", "Open", MARKUP, "Error rate")

    page.click(tool(5, "remove"))
    page.click("dialog.dashboard .danger")
    expect_titles(page, "Errors", "Waits", "Open", MARKUP)

    page.click(tool(4, "change"))
    type_into(page, "dialog [name=title]", "Orders")
    choose(page, "width", "24")
    type_into(page, "dialog [name=query-0]", "2 * shop_o")
    page.expect("dialog .suggestions:not([hidden]) li", "shop_orders")
    page.check_layouts("panel-editor")
    press(page, "Tab")
    page.click(SAVE)
    expect_titles(page, "Errors", "Waits", "Open", "Orders")

    panels = exported()["panels"]
    assert panels[3]["targets"][0]["expr"] == "2 * shop_orders", panels[3]
    assert [[one["gridPos"][key] for key in "xyw"] for one in panels] == [[0, 0, 12], [12, 0, 12], [0, 8, 12], [0, 16, 24]], panels


def nobody_overwrites_another(page: Browser) -> None:
    def retitle_elsewhere(index: int, title: str) -> None:
        theirs = exported()
        theirs["panels"][index]["title"] = title
        store(NAME, theirs)

    for index, theirs, mine, advice in [(0, "Their logs", "My waits", "apply your change"), (1, "Their waits", "Mine", "as a new panel")]:
        page.click(tool(2, "change"))
        type_into(page, "dialog [name=title]", mine)
        retitle_elsewhere(index, theirs)
        page.click(SAVE)
        page.expect("dialog .bad", advice)
        assert mine not in json.dumps(exported())
        page.click(SAVE)
        wait_for("the dialog's end", lambda: not page.texts("dialog[open]"))
        page.expect("#page h3", mine)
    expect_titles(page, "Their logs", "Their waits", "Open", "Orders", "Mine")

    for opener in (tool(1, "remove"), "#remove-dashboard"):
        page.click(opener)
        retitle_elsewhere(0, opener)
        page.click("dialog.dashboard .danger")
        page.expect("dialog .bad", "Nothing was saved")
        press(page, "Escape")
        page.expect("#page h3", opener)
    assert len(exported()["panels"]) == 5


def legacy_panel_keeps_its_options(page: Browser) -> None:
    graph = {"type": "graph", "title": "Old", "span": 6, "yaxes": [{"format": "s"}], "links": ["kept"], "targets": [{"expr": "vector(${N})"}]}
    store(NAME, {"__inputs": [{"name": "N", "type": "constant", "value": "2048"}], "rows": [{"panels": [graph]}]})
    page.open(f"#dashboards/{NAME}?edit=1")
    page.click(tool(1, "change"))
    choose(page, "unit", "bytes")
    page.click(SAVE)
    page.expect("#page .legend", "2 KiB")
    [panel] = exported()["panels"]
    assert (panel["links"], panel["targets"]) == (graph["links"], graph["targets"]), panel

    page.open("#dashboards/synod-locks")
    page.click("#copy-dashboard")
    assert not page.texts("#edit-dashboard")
    page.click(SAVE)
    page.expect(".tools")


def typed_query_is_saved(page: Browser) -> None:
    page.open("#query?find=vector(1)")
    page.expect("h1 + p", "1 line")
    type_into(page, ".search input", "vector(2)")
    page.click("[data-action=save-panel]")
    page.fill("#inputs [name=name]", "typed")
    page.fill("#inputs [name=title]", "Two")
    page.click("#do")
    page.expect(".panel .legend", "vector(2) 2")


def new_kinds_show_their_numbers(page: Browser) -> None:
    histogram = constants([({"le": "+Inf"}, 10), ({"le": "10"}, 9), ({"le": "2"}, 3)])
    cities = constants([({"city": "Bonn"}, 4), ({"city": "Oslo"}, 7)])
    trend = [{"id": "timeSeriesTable"}, {"id": "joinByField", "options": {"byField": "city"}}]
    buckets, _, bars, table, wrong = draw(page, [
        {"type": "bargauge", "targets": [{"expr": histogram, "format": "heatmap"}]},
        {"type": "heatmap", "targets": [{"expr": histogram, "format": "heatmap"}]},
        {"type": "barchart", "targets": [{"expr": cities, "format": "table", "instant": True}]},
        {"type": "table", "targets": [{"expr": cities}, {"expr": f"2 * ({cities})"}], "transformations": trend},
        {"type": "logs", "targets": [{"expr": "vector(1)"}]},
    ])
    assert (buckets.values, bars.values) == (["3", "6", "1"], ["4", "7"]), (buckets, bars)
    page.expect(".heatmap title", "> 10: up to 1\n≤ 10: up to 6\n≤ 2: up to 3")
    assert table.rows == [["city", "Trend #A", "Trend #B"], ["Bonn", "4", "8"], ["Oslo", "7", "14"]], table
    assert wrong.state == "failed", wrong


def import_names_what_is_not_drawn(page: Browser) -> None:
    panels = [{"type": "geomap", "title": f"{MARKUP}\x1b[2J"}, {"type": "table", "datasource": {"type": "jaeger"}}, {"type": "text"}]
    expected = ["the panel type geomap is not supported", "the data source jaeger is not supported"]
    with tempfile.NamedTemporaryFile("w") as file:
        Path(file.name).write_text(json.dumps({"panels": panels}))
        printed = synod("dashboard", "import", file.name, "--name", "mixed")
    assert "2 of 3 panels cannot be drawn" in printed and "\x1b" not in printed and all(one in printed for one in expected), printed

    import_in_browser(page, json.dumps({"panels": panels}), "mixed-too")
    page.expect("dialog .warn", "2 panels cannot be drawn")
    named = page.texts("dialog li")
    page.check_layouts("imported")
    assert [panel.state for panel in show(page, "mixed-too")] == ["unsupported", "unsupported", "drawn"]
    assert named == page.texts(".unsupported li") and named[0].startswith(MARKUP), named


def team_sees_only_its_own_logs_and_releases() -> None:
    store("shared", {"panels": [{"type": "logs", "targets": [{"expr": "{}"}]}, {"type": "timeseries", "targets": [{"expr": "vector(1)"}]}]})
    for user in ("root", "ann"):
        add_user(user)
    synod("role", "grant-application", "shop", "shop")
    synod("role", "grant-permission", "shop", "read", "synod/dashboard/", "--prefix")
    synod("user", "grant-role", "ann", "shop")
    synod("auth", "enable")

    with Browser(password=("ann", "ann")) as page:
        assert [panel.state for panel in show(page, "shared")] == ["empty", "drawn"]
        page.expect(".release", "release 1 of shop")
        assert page.texts("[data-param=releases] option") == ["All", "shop", "None"]

        assert page.run("fetch('/synod/applications/machine?name=n1').then((response) => response.status)") == 403


with Browser() as browser:
    dashboard_is_built(browser)
    panels_are_moved_changed_and_removed(browser)
    nobody_overwrites_another(browser)
    legacy_panel_keeps_its_options(browser)
    typed_query_is_saved(browser)
    new_kinds_show_their_numbers(browser)
    import_names_what_is_not_drawn(browser)
team_sees_only_its_own_logs_and_releases()
