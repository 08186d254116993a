"""Draws dashboards in the console.

    dashboards.py           checks the panels of `panels.json` and `grafana_rules.py`, and Synod's own dashboards
    dashboards.py FILE      draws FILE with invented series, compares it with `grafana_model.py`, and prints counts as JSON
"""

import json
import os
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import grafana_model
import grafana_rules
import sample_series
from browser import Browser, synod
from panel_probe import LOADED, show, store

PANELS = Path(__file__).with_name("panels.json")


def every_kind_of_panel_is_drawn(page: Browser) -> None:
    sample_series.write([{"__name__": "queue_jobs", "queue": name} for name in ("a.b", "mail")])
    synod("dashboard", "import", str(PANELS))
    show(page, "all-panels")
    for kind, title, text in [
        ("stat", "Size", "3 MiB"),
        ("stat", "Legacy state", "Up"),
        ("gauge", "Load", "93 %"),
        ("bargauge", "Jobs", "mail"),
        ("table", "Queues", "Queue nameJobsShare"),
        ("table", "Queues", "25 %"),
        ("timeseries", "Rate", "queue a.b"),
        ("timeseries", "Legacy graph", "250 ms"),
        ("stat", "Queue mail", "1"),
    ]:
        panels = page.texts(f".panel[data-kind={kind}][data-state=drawn]")
        assert any(one.startswith(title) and text in one for one in panels), (title, text, panels)
    assert page.run("document.querySelector('.gauge').style.getPropertyValue('--c')") == "#e0463a"
    page.expect(".unsupported", "Map: the panel type geomap is not supported")
    page.expect("[data-state=failed]", "Typo")
    page.check_layouts("dashboard")
    page.fill("[data-param=var-queue]", "a.b")
    page.expect("[data-kind=table]", "a.b")
    page.open("#dashboards/all-panels?var-queue=a.b")
    assert "mail" not in page.expect("[data-kind=table][data-state=drawn]")
    assert not any("Queue a.b" in title for title in page.texts(".panel h3")), "its row is closed"
    page.click("button.row")
    page.expect("[data-state=drawn]", "Queue a.b")


def value_for_all_may_name_a_variable(page: Browser) -> None:
    variables = [{"name": "a", "type": "constant", "query": "4"}, {"name": "b", "type": "custom", "query": "1,2", "includeAll": True, "allValue": "${a}2"}]
    store("nested", {"templating": {"list": variables}, "panels": [{"type": "stat", "targets": [{"expr": "vector($b)"}]}]})
    assert show(page, "nested")[0].values == ["42"]


def builtin_dashboards_are_drawn(page: Browser) -> None:
    listed = [json.loads(line) for line in synod("dashboard", "list", "-o", "json").splitlines()]
    builtin = [one for one in listed if one["builtin"]]
    assert len(builtin) == 5, listed
    for one in builtin:
        panels = show(page, one["name"])
        states = Counter(panel.state for panel in panels)
        assert not any(panel.marks for panel in panels), panels
        assert states["drawn"] and states["drawn"] + states["empty"] == one["panels"], panels
        if one["name"] == "synod-cluster":
            page.check_layouts(one["name"])


def thirty_panels_load_in_time(page: Browser) -> None:
    names = [f"metric_{number}_total" for number in range(30)]
    sample_series.write([{"__name__": name, "host": str(i)} for name in names for i in range(5)])
    targets = [[{"expr": f"rate({name}[$__rate_interval])"}] for name in names]
    store("thirty", {"panels": [{"type": "timeseries", "targets": one} for one in targets]})
    times = []
    for _ in range(3):
        page.open("#dashboards/thirty?range=900")
        page.expect("nav a")
        times.append(round(page.run(LOADED)))
        assert len(page.texts("[data-state=drawn] .line")) == 150
    print(f"30 panels with 5 series each loaded in {times} ms")
    # The time means something only on an idle machine.
    assert min(times) < 2000 or "SYNOD_IDLE" not in os.environ, times


def slow_regular_expressions_fail_alone(page: Browser) -> None:
    sample_series.write([{"__name__": "slow", "name": "a" * 60 + "!"}])
    slow, target = "/^(a+)+$/", {"expr": "slow", "legendFormat": "{{name}}"}
    variable = {"type": "query", "query": "label_values(slow, name)"}

    def panel(regex: str) -> dict[str, Any]:
        rename = {"id": "renameByRegex", "options": {"regex": regex, "renamePattern": "renamed$1"}}
        return {"type": "timeseries", "targets": [target], "transformations": [rename]}

    variables = [{**variable, "name": "slow", "regex": slow}, {**variable, "name": "fast", "regex": "/a(a!)/"}]
    store("slow", {"templating": {"list": variables}, "panels": [panel("/^(a|aa)+$/"), panel("/a+(!)/")]})
    page.open("#dashboards/slow?range=900")
    page.expect("#page", f"The variable slow failed: the regular expression {slow} takes more than")
    assert page.texts("[data-param=var-fast] option") == ["a!"]
    page.expect("[data-state=failed]", "takes more than")
    page.expect("[data-state=drawn]", "renamed!")


def count_panels(page: Browser, file: Path) -> None:
    named = json.loads(synod("dashboard", "import", str(file), "--name", "public", "-o", "json"))["unsupported"]
    dashboard = json.loads(synod("dashboard", "export", "public"))
    # Invented series would not satisfy the regular expression of a variable.
    for variable in dashboard.get("templating", {}).get("list", []):
        if variable.get("type") == "query" and variable.get("regex"):
            variable.update(type="constant", query=sample_series.SELECTED, includeAll=False)
    store("public", dashboard)
    sample_series.write(sample_series.label_sets(dashboard))
    panels = show(page, "public")
    for panel in panels:
        if panel.state != "drawn" or panel.marks:
            print(f"{file.name}: {panel.state}: {panel.title}: {'; '.join(panel.marks) or panel.text}", file=sys.stderr)
    page.check_layouts(file.stem)
    # The page lists a repeated panel once, as the import does.
    assert len(page.texts(".unsupported li")) <= len(named), named
    counts = {"panels": len(panels), "named": len(named), "marked": sum(bool(panel.marks) for panel in panels)}
    print(json.dumps(counts | Counter(panel.state for panel in panels) | grafana_model.check(page, dashboard)))


with Browser() as browser:
    if sys.argv[1:]:
        count_panels(browser, Path(sys.argv[1]))
    else:
        every_kind_of_panel_is_drawn(browser)
        value_for_all_may_name_a_variable(browser)
        grafana_rules.panels_follow_the_rules(browser)
        builtin_dashboards_are_drawn(browser)
        slow_regular_expressions_fail_alone(browser)
        thirty_panels_load_in_time(browser)
