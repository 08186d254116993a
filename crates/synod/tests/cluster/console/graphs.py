"""Uses the time control, zooming, completion and the import of dashboards as a person does: with keys, a mouse and a finger.

The node keeps samples for 40 days, and accepts old ones."""

import json
import re
import tempfile
import time
import urllib.parse
from collections.abc import Callable
from pathlib import Path
from typing import Any

import sample_series
from browser import Browser, synod, wait_for
from panel_probe import show
from two_teams import add_user

DAY_S = 86_400
KEY_CODES = {"Tab": 9, "Enter": 13, "Escape": 27, "ArrowLeft": 37, "ArrowUp": 38, "ArrowDown": 40}
FUNCTIONS = Path(__file__).parents[4] / "monitoring/promql/src/functions.rs"
BOARD: dict[str, Any] = {
    "__inputs": [
        {"name": "DS", "type": "datasource", "pluginId": "prometheus"},
        {"name": "LOGS", "type": "datasource", "pluginId": "influxdb"},
        {"name": "VAR_N", "type": "constant", "value": "42"},
    ],
    "title": "Café / Überblick 1",
    "templating": {"list": [{"name": "n", "type": "constant", "query": "${VAR_N}"}]},
    "panels": [
        {"type": "stat", "datasource": "${DS}", "targets": [{"expr": "vector($n)"}]},
        {"type": "row", "panels": [{"type": "stat", "datasource": "${LOGS}", "targets": [{"expr": "vector(1)"}]}]},
    ],
}
NAME = "caf-berblick-1"


def press(page: Browser, *keys: str) -> None:
    for key in keys:
        event = {"key": key, "windowsVirtualKeyCode": KEY_CODES[key]}
        page.call("Input.dispatchKeyEvent", type="keyDown", text="\r" if key == "Enter" else "", **event)
        page.call("Input.dispatchKeyEvent", type="keyUp", **event)


def focus(page: Browser, selector: str) -> None:
    page.expect(selector)
    page.run(f"document.querySelector({json.dumps(selector)}).focus()")


def type_into(page: Browser, selector: str, text: str) -> None:
    focus(page, selector)
    page.run("document.activeElement.select()")
    page.call("Input.insertText", text=text)


def time_in(url: str) -> tuple[int | None, int]:
    params = dict(urllib.parse.parse_qsl(url.partition("?")[2]))
    return int(params["at"]) if "at" in params else None, int(params["range"])


def expect_time(page: Browser, at: int | None, range_s: int, error_s: float = 0) -> None:
    """Waits until the URL has this time, and the first graph shows it."""

    def is_shown() -> bool:
        end, length = time_in(page.run("location.hash"))
        edges = page.run("({...document.querySelector('svg[data-from]')?.dataset})")
        is_drawn = edges and int(edges["to"]) - int(edges["from"]) == length * 1000 and (end is None or abs(int(edges["to"]) - end) < 1000)
        is_near = end == at or (end is not None and at is not None and abs(end - at) <= error_s * 1000)
        return bool(is_drawn) and is_near and abs(length - range_s) <= error_s

    wait_for(f"at={at} and range={range_s}", is_shown, state=lambda: str(page.run("location.hash + document.body.innerText")))


def drag(page: Browser, start: float, end: float, by_finger: bool = False, cancel: bool = False) -> None:
    """Drags across the first graph, between two shares of its width."""
    box = page.run("{const graph = document.querySelector('svg[data-from]'); graph.scrollIntoView({block: 'center'}); graph.getBoundingClientRect().toJSON()}")
    points = [{"x": box["x"] + box["width"] * (start + (end - start) * i / 4), "y": box["y"] + box["height"] / 2} for i in range(5)]
    if by_finger:
        for i, point in enumerate(points):
            page.call("Input.dispatchTouchEvent", type="touchMove" if i else "touchStart", touchPoints=[point])
        page.call("Input.dispatchTouchEvent", type="touchEnd", touchPoints=[])
        return
    for i, point in enumerate(points):
        page.call("Input.dispatchMouseEvent", type="mouseMoved" if i else "mousePressed", button="left", buttons=1, **point)
    if cancel:
        page.expect(".selection", " to ")
        press(page, "Escape")
    page.call("Input.dispatchMouseEvent", type="mouseReleased", button="left", **points[-1])


def old_data_is_reached_by_keyboard(page: Browser) -> None:
    sample_series.write([{"__name__": "old_orders"}], age_s=30 * DAY_S)
    then = (int(time.time()) - 30 * DAY_S) // 60 * 60
    page.call("Emulation.setTimezoneOverride", timezoneId="Asia/Kolkata")
    page.open("#query?find=max_over_time(old_orders[6h])&range=3600")
    page.expect("#page", "No data")
    page.expect("#range option:last-child", "40 days")
    page.fill("#range", str(40 * DAY_S))
    page.expect("h1 + p", "1 line")
    expect_time(page, None, 40 * DAY_S)
    page.check_layouts("time-40-days")

    focus(page, "#moment")
    press(page, "Enter")
    page.expect("#period p", "kept for up to 40 days")
    assert page.run("document.activeElement.id") == "period-from"
    start, end = (time.strftime("%Y-%m-%dT%H:%M", time.gmtime(at + 5.5 * 3600)) for at in (then - 1200, then))
    page.fill("#period-from", end)
    page.fill("#period-to", start)
    press(page, "Enter")
    page.expect("#period .bad", "before the end")
    page.fill("#period-from", start)
    page.fill("#period-to", end)
    page.check_layouts("time-period")
    press(page, "Enter")
    expect_time(page, then * 1000, 1200)
    page.expect("h1 + p", "1 line")
    assert page.run("document.activeElement.id") == "moment"
    for button, at, range_s in [("earlier", then - 600, 1200), ("wider", then, 2400), ("later", then + 1200, 2400)]:
        focus(page, f"#{button}")
        press(page, "Enter")
        expect_time(page, at * 1000, range_s)
    page.check_layouts("time-past")
    focus(page, "#live")
    press(page, "Enter")
    wait_for("the present", lambda: page.run("document.activeElement.id") == "range")
    assert time_in(page.run("location.hash")) == (None, 2400)
    page.run("history.back()")
    expect_time(page, (then + 1200) * 1000, 2400)
    for nonsense in ("at=1e30&range=1e30", "at=-1&range=0.2", "at=x&range=Infinity"):
        page.open(f"#query?find=vector(1)&{nonsense}")
        page.expect("#moment", "until now")
        page.expect("h1", "Query")


def dragging_zooms(page: Browser) -> None:
    at = (int(time.time()) - DAY_S) * 1000
    page.open(f"#query?find=time()&at={at}&range=1000")
    expect_time(page, at, 1000)
    drag(page, 0.2, 0.8, cancel=True)
    drag(page, 0.5, 0.501)
    assert time_in(page.run("location.hash")) == (at, 1000)
    drag(page, 0.6, 0.2)
    expect_time(page, at - 400_000, 400, error_s=2)
    page.run("history.back()")
    expect_time(page, at, 1000)
    page.resize(390, 800)
    page.call("Emulation.setTouchEmulationEnabled", enabled=True)
    drag(page, 0.25, 0.75, by_finger=True)
    expect_time(page, at - 250_000, 500, error_s=4)
    page.call("Emulation.setTouchEmulationEnabled", enabled=False)
    page.resize(1440, 900)
    # A dashboard, and the lanes of states.
    for fragment in ("#dashboards/synod-cluster", "#now"):
        page.open(f"{fragment}?range=20")
        page.expect("svg[data-from]")
        drag(page, 0.2, 0.8)
        wait_for("the zoom", lambda: time_in(page.run("location.hash"))[1] == 12)


def copied_link_has_the_absolute_time(page: Browser) -> None:
    page.open("#query?find=time()&range=300")
    expect_time(page, None, 300)
    page.call("Emulation.setFocusEmulationEnabled", enabled=True)
    before = time.time() * 1000
    focus(page, "#share")
    press(page, "Enter")
    page.expect("#shared", "Copied")
    page.check_layouts("time-link")
    type_into(page, ".search input", "")
    page.call("Input.dispatchKeyEvent", type="keyDown", commands=["paste"])
    link = wait_for("the clipboard", lambda: re.fullmatch("http.*", page.run("document.activeElement.value")))[0]
    at, _ = time_in(link)
    assert at and before - 1 <= at <= time.time() * 1000, link
    page.open("#" + link.partition("#")[2])
    expect_time(page, at, 300)


def suggestions(page: Browser, typed: str, first: str) -> list[str]:
    type_into(page, ".search input", typed)

    def listed() -> list[str]:
        names = page.texts(".suggestions:not([hidden]) li > :first-child")
        return names if names[:1] == [first] else []

    return wait_for(f"{first} after {typed}", listed, state=lambda: str(page.texts(".suggestions")))


def queries_are_completed(page: Browser) -> None:
    orders = [{"__name__": "shop_orders", "city": city, "kind": kind} for city, kind in [("Bonn", "new"), ('St. "P"', "new"), ("Oslo", "old")]]
    sample_series.write(orders + [{"__name__": "shop_items", "sku": f"s{n:04}"} for n in range(2100)], samples=1)
    page.open("#query")
    for typed, offered, completed in [
        ("sum(shop_o", ["shop_orders"], "sum(shop_orders"),
        ("1 + histogram_quantiles", ["histogram_quantiles"], "1 + histogram_quantiles("),
        ("shop_orders{", ["city", "kind"], "shop_orders{city"),
        ("sum by (kind, cit", ["city"], "sum by (kind, city"),
        ('shop_orders{kind="new", city=', ["Bonn", 'St. "P"'], 'shop_orders{kind="new", city="Bonn"'),
        ('shop_items{sku="s2099', ["s2099"], 'shop_items{sku="s2099"'),
        ('shop_orders{city=~"Oslo|st', ['St. "P"'], r'shop_orders{city=~"Oslo|St\\. \"P\""'),
    ]:
        assert suggestions(page, typed, offered[0]) == offered, typed
        press(page, "Tab")
        assert page.run("document.activeElement.value") == completed
    page.call("Input.insertText", text="}")
    press(page, "Enter")
    page.expect("h1 + p", "2 lines")
    assert len(suggestions(page, "shop_items{sku=", "s0000")) == 50
    press(page, "ArrowDown", "ArrowDown", "Enter")
    assert page.run("document.activeElement.value") == 'shop_items{sku="s0001"'
    suggestions(page, "sum(rate", "rate")
    press(page, "ArrowDown")
    page.check_layouts("completion")
    press(page, "Escape")
    assert page.run("[document.activeElement.value, document.activeElement.ariaExpanded]") == ["sum(rate", "false"]
    script = page.run("fetch('/console/completion.js').then((response) => response.text())")
    assert sorted(script.split("FUNCTIONS = `")[1].split("`")[0].split()) == sorted(re.findall(r'\bf\("(\w+)"', FUNCTIONS.read_text()))


def import_in_browser(page: Browser, source: bytes | str, name: str = "") -> None:
    """Bytes are chosen as a file, and text is pasted."""
    page.open("#dashboards")
    page.click("#import-dashboard")
    if isinstance(source, str):
        type_into(page, "dialog textarea", source)
    else:
        file = Path(page.profile.name, "dashboard.json")
        file.write_bytes(source)
        field = page.call("Runtime.evaluate", expression="document.querySelector('[type=file]')")["result"]["objectId"]
        page.call("DOM.setFileInputFiles", files=[str(file)], objectId=field)
    type_into(page, "dialog [name=name]", name)
    press(page, "Enter")


def open_imported(page: Browser, shown: str = "42") -> None:
    page.expect("dialog .warn", "1 panel cannot be drawn")
    page.click("dialog.dashboard .buttons :last-child")
    page.expect(".panel", shown)


def dashboards_are_imported(page: Browser) -> None:
    saved = json.dumps(BOARD, indent=2, ensure_ascii=False).replace("\n", "\r\n")
    resource = json.dumps({"apiVersion": "dashboard.grafana.app/v1beta1", "kind": "Dashboard", "spec": BOARD})
    sources: list[bytes | str] = [resource, json.dumps({"dashboard": BOARD}), *(f"\ufeff{saved}".encode(one) for one in ("utf-8", "utf-16-le", "utf-16-be"))]
    for number, source in enumerate(sources):
        import_in_browser(page, source, f"board-{number}")
        open_imported(page)
        assert json.loads(synod("dashboard", "export", f"board-{number}")) == BOARD
    assert "the data source influxdb is not supported" in show(page, "board-0")[1].text

    refused: list[tuple[bytes | str, str, str]] = [
        ("", "", "Choose a file"),
        (saved[:-1], "", "not valid JSON"),
        ("null", "a", "it has no `panels`"),
        (saved.encode("latin-1"), "", "not valid UTF-8"),
        (saved.encode("utf-16-le"), "", "NUL bytes"),
        (json.dumps({"apiVersion": "dashboard.grafana.app/v2beta1", "spec": {"elements": {}, "layout": {}}}), "a", "schema v2"),
        (json.dumps({"panels": [{}] * 501}), "a", "501 panels; the limit is 500"),
        (json.dumps({"panels": [], "title": "x" * 2**20}).encode(), "a", "the limit is 1048576"),
        (saved, "../a", "lowercase letters"),
        (saved, "synod-host", "built in"),
    ]
    for source, name, why in refused:
        import_in_browser(page, source, name)
        page.expect("dialog.dashboard .bad", why)


def replacing_and_removing_ask_first(page: Browser) -> None:
    def entry() -> str:
        return synod("get", f"synod/dashboard/index/{NAME}")

    with tempfile.NamedTemporaryFile("w") as file:
        Path(file.name).write_text(json.dumps(BOARD))
        synod("dashboard", "import", file.name)
        by_command, changed = entry(), {**BOARD, "uid": "changed"}
        import_in_browser(page, json.dumps(changed))
        page.expect("dialog .warn", f"The dashboard {NAME} exists")
        page.check_layouts("import")
        press(page, "Enter")
        # Someone else replaces it while the question is open.
        synod("dashboard", "import", file.name, "--replace")
    page.click("dialog.dashboard .danger")
    page.expect("dialog.dashboard .bad", "changed concurrently")
    assert json.loads(synod("dashboard", "export", NAME)) == BOARD
    page.click("dialog.dashboard .buttons :last-child")
    page.click("dialog.dashboard .danger")
    open_imported(page)
    assert json.loads(synod("dashboard", "export", NAME)) == changed and entry() == by_command
    page.click("#edit-dashboard")
    page.click("#remove-dashboard")
    page.click("dialog.dashboard .danger")
    assert NAME not in page.expect("section", "board-0")
    assert all("not found" in synod("dashboard", command, NAME, check=False) for command in ("export", "remove"))


def rights_are_the_readers() -> None:
    for user, right in (("editor", "readwrite"), ("viewer", "read")):
        add_user(user)
        synod("role", "add", user)
        synod("role", "grant-permission", user, right, "synod/dashboard/", "--prefix")
        synod("user", "grant-role", user, user)
    add_user("root")
    synod("user", "grant-role", "root", "root", check=False)
    synod("auth", "enable")
    with Browser(password=("viewer", "viewer")) as page:
        for fragment in ("#dashboards", "#dashboards/board-0?edit=1"):
            page.open(fragment)
            page.expect("#page h1")
            wait_for("the rights", lambda: page.run("performance.getEntriesByName(`${origin}/synod/rights`).length"))
            page.run("new Promise((done) => setTimeout(done, 1000))")
            assert not page.texts("#new-dashboard, #import-dashboard, #copy-dashboard, #edit-dashboard, #remove-dashboard, .tools")
        page.open("#query")
        assert suggestions(page, "s", "scalar") and not any("shop" in one for one in page.texts(".suggestions li"))
        page.expect(".suggestions p", "READ on synod/api/series")
    with Browser(password=("editor", "editor")) as page:
        import_in_browser(page, json.dumps(BOARD))
        open_imported(page, "You need a permission")
        page.click("#edit-dashboard")
        page.click("#remove-dashboard")
        page.click("dialog.dashboard .danger")
        assert NAME not in page.expect("section", "board-0")


SCENARIOS: list[Callable[[Browser], None]] = [
    old_data_is_reached_by_keyboard,
    dragging_zooms,
    copied_link_has_the_absolute_time,
    queries_are_completed,
    dashboards_are_imported,
    replacing_and_removing_ask_first,
]

if __name__ == "__main__":
    with Browser() as browser:
        for scenario in SCENARIOS:
            scenario(browser)
    rights_are_the_readers()
