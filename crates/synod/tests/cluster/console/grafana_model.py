"""A second implementation of Grafana's stacking and transformations, which shares nothing with the console's.

It checks the panels of public dashboards. Their queries are replaced by ones that give known values, with the labels
that the panel names. A panel that this model does not understand must say that it differs, or the check fails."""

import copy
import json
import re
from collections.abc import Callable
from dataclasses import dataclass
from statistics import mean
from typing import Any

from browser import Browser
from panel_probe import AT_S, RANGE_S, STEP_S, Drawn, constants, draw
from sample_series import walk

Json = dict[str, Any]
Series = tuple[dict[str, str], float]
GRAPHS = ("graph", "timeseries")
LINES_MAX, ROWS_MAX = 20, 100
PLACEHOLDER = re.compile(r"\{\{\s*(\w+)\s*\}\}")
REDUCERS: dict[str, Callable[[list[Any]], Any]] = {"sum": sum, "max": max, "min": min, "mean": mean, "last": lambda values: values[-1]}
REDUCERS["lastNotNull"] = REDUCERS["last"]


@dataclass
class Table:
    heads: list[str]
    rows: list[Json]


def steps_of(panel: Json) -> list[Json]:
    return [step for step in panel.get("transformations") or [] if not step.get("disabled")]


def is_subject(panel: Json) -> bool:
    """Returns whether a panel has stacking, mirrored series or transformations."""
    stacks = any(node.get("stack") or node.get("mode") in ("normal", "percent") for node in walk(panel))
    is_special = panel.get("type") in GRAPHS and (stacks or "negative-Y" in json.dumps(panel))
    return any(target.get("expr") for target in panel.get("targets") or []) and (is_special or bool(steps_of(panel)))


def is_instant(target: Json) -> bool:
    return bool(target.get("instant")) and not target.get("range")


def labels_of(panel: Json, target: Json) -> list[str]:
    """Returns the labels that a query's legend or the panel's transformations use."""
    names = set(PLACEHOLDER.findall(target.get("legendFormat") or ""))
    made = set()
    for options in (step.get("options", {}) for step in steps_of(panel)):
        names |= {name for key in ("fields", "indexByName", "excludeByName", "renameByName") for name in options.get(key, {})}
        names |= {options.get("byField", ""), *options.get("include", {}).get("names", [])}
        made |= set(options.get("renameByName", {}).values())
    return sorted(name for name in names - made if re.fullmatch(r"[a-z]\w*", name))


def invent(panel: Json, number: int, target: Json) -> list[Series]:
    """Returns up to three series. Labels repeat their values, so that there is something to group."""
    names = labels_of(panel, target)
    count = 1 if not names else 3 if steps_of(panel) else 2
    unique = {name for step in steps_of(panel) if (name := step.get("options", {}).get("byField"))} or set(names[-1:])
    series: list[Series] = [({name: f"v{(2 - i) if name in unique else i // 2}" for name in names}, 3 + (7 * number + 11 * i) % 40) for i in range(count)]
    # A range query sorts its series by their labels.
    return series if is_instant(target) and panel["type"] not in GRAPHS else sorted(series, key=lambda one: list(one[0].values()))


def probe_for(original: Json) -> tuple[Json, list[list[Series]]]:
    """Returns a copy of a panel with known queries and plainly formatted values, and each query's series."""
    panel = copy.deepcopy({key: value for key, value in original.items() if key not in ("repeat", "interval", "timeFrom")})
    targets = [target for target in panel["targets"] if not target.get("hide") and target.get("expr")]
    for target in targets:
        # The probes have no variables, so a label that one names gets its name.
        target["legendFormat"] = re.sub(r"\$\{?(\w+)\}?(?=\s*\}\})", r"\1", target.get("legendFormat") or "")
    data = [invent(panel, number, target) for number, target in enumerate(targets)]
    for number, (target, series) in enumerate(zip(targets, data, strict=True)):
        legend = target.get("legendFormat") or "__auto"
        target.update(expr=constants(list(series)), interval="", legendFormat=f"query {number}" if legend == "__auto" else legend)
    panel["targets"] = targets
    if panel["type"] not in GRAPHS:
        panel.update(fieldConfig={}, options={"reduceOptions": panel.get("options", {}).get("reduceOptions")})
    return panel, data


def matches(pattern: str, name: str) -> bool:
    slashed = re.fullmatch(r"/(.*)/(\w*)", pattern)
    return bool(re.search(slashed[1], name, re.I if "i" in slashed[2] else 0) if slashed else re.fullmatch(pattern, name))


def legacy_style(panel: Json, name: str) -> Json:
    style = {"stack": panel.get("stack"), "bars": bool(panel.get("bars")), "yaxis": 1}
    for rule in panel.get("seriesOverrides") or []:
        alias = rule.get("alias", "") if isinstance(rule, dict) else ""
        if alias == name or (alias.startswith("/") and matches(alias, name)):
            style |= rule
    mode = "none" if not style["stack"] else "percent" if panel.get("percentage") else "normal"
    stacking = {"mode": mode, "group": "A" if style["stack"] is True else style["stack"]}
    custom = {"stacking": stacking, "transform": style.get("transform"), "drawStyle": style["bars"], "axisPlacement": style["yaxis"]}
    return {f"custom.{key}": value for key, value in custom.items()} | {"custom.hideFrom": {"viz": style.get("hiddenSeries")}}


def style_of(panel: Json, name: str, query: str) -> Json:
    """Returns a series' options by the IDs that overrides use."""
    if panel["type"] == "graph":
        return legacy_style(panel, name)
    defaults = panel["fieldConfig"]["defaults"]
    style: Json = defaults | {f"custom.{key}": value for key, value in defaults.get("custom", {}).items()}
    for rule in panel["fieldConfig"].get("overrides", []):
        kind, options = rule["matcher"]["id"], rule["matcher"].get("options")
        if kind == "byNames":
            applies = (name in options["names"]) != (options.get("mode") == "exclude")
        elif kind == "byValue":
            # No probe is zero or missing.
            applies = {"allIsZero": False, "allIsNull": False}[options["reducer"]]
        else:
            applies = matches(options, name) if kind == "byRegexp" else {"byName": name, "byFrameRefID": query}[kind] == options
        if applies:
            style |= {one["id"]: one.get("value") for one in rule["properties"]}
    return style


def named_series(panel: Json, data: list[list[Series]]) -> list[tuple[str, str, float]]:
    """Returns each series' legend, query and value."""

    def legend(target: Json, labels: dict[str, str]) -> str:
        return PLACEHOLDER.sub(lambda found: labels[found[1]], target["legendFormat"]).strip()

    return [(legend(target, labels), target.get("refId", ""), value) for target, own in zip(panel["targets"], data, strict=True) for labels, value in own]


def expected_lines(panel: Json, data: list[list[Series]]) -> list[tuple[str, float]]:
    """Returns each line's name and height. Lines beyond the limit are summed by stack."""
    series = named_series(panel, data)
    for step in steps_of(panel):
        options = step["options"]
        if (step["id"], options.get("mode"), options.get("replaceFields")) != ("calculateField", "reduceRow", True):
            raise KeyError(step["id"])
        series = [(options["alias"], "", REDUCERS[options["reduce"]["reducer"]]([value for *_, value in series]))]
    lines: list[tuple[str, str, float]] = []
    sums: dict[str, float] = {}
    for number, (name, query, value) in enumerate(series):
        style = style_of(panel, name, query)
        if (style.get("custom.hideFrom") or {}).get("viz"):
            continue
        signed = -value if style.get("custom.transform") == "negative-Y" else value
        stacking = style.get("custom.stacking") or {"mode": "none"}
        shared = [style.get(key) for key in ("unit", "min", "max", "custom.axisPlacement", "custom.drawStyle", "custom.lineInterpolation")]
        key = f"none {number}" if stacking["mode"] == "none" else f"{stacking['mode']} {stacking.get('group', 'A')} {signed > 0} {shared}"
        sums[key] = sums.get(key, 0) + signed
        lines.append((style.get("displayName") or name, key, sums[key]))
    rest = [key for _, key, _ in lines[LINES_MAX:] if not key.startswith("none")]
    shown = lines[:LINES_MAX] + [(f"{rest.count(key)} more", key, sums[key]) for key in set(rest)]
    return [(name, top / abs(sums[key]) if key.startswith("percent") else top) for name, key, top in shown]


def select(table: Table, heads: list[str], names: Json) -> Table:
    renamed = {head: names.get(head) or head for head in heads}
    return Table(list(renamed.values()), [{new: row.get(old, "") for old, new in renamed.items()} for row in table.rows])


def group_by(table: Table, fields: Json) -> Table:
    keys = [head for head in table.heads if fields.get(head, {}).get("operation") == "groupby"]
    wanted = [(head, how) for head in table.heads if fields.get(head, {}).get("operation") == "aggregate" for how in fields[head]["aggregations"]]
    groups: dict[tuple[Any, ...], list[Json]] = {}
    for row in table.rows:
        groups.setdefault(tuple(row[key] for key in keys), []).append(row)
    rows = [own[0] | {f"{head} ({how})": REDUCERS[how]([row[head] for row in own]) for head, how in wanted} for own in groups.values()]
    return Table(keys + [f"{head} ({how})" for head, how in wanted], rows)


def join(tables: list[Table], key: str) -> Table:
    others = [head for table in tables for head in table.heads if head != key]
    heads, rows = [key], dict[Any, Json]()
    for number, table in enumerate(tables):
        before = [head for earlier in tables[:number] for head in earlier.heads]
        names = {head: f"{head} {before.count(head) + 1}" if others.count(head) > 1 else head for head in table.heads if head != key}
        heads += names.values()
        for row in table.rows:
            rows.setdefault(row[key], {key: row[key]}).update({new: row[old] for old, new in names.items()})
    return Table(heads, list(rows.values()))


def merge(tables: list[Table]) -> Table:
    """A row joins every earlier one that it does not contradict."""
    rows: list[Json] = []
    for row in (row for table in tables for row in table.rows):
        fitting = [other for other in rows if all(other.get(head, value) == value for head, value in row.items())]
        for other in fitting:
            other.update(row)
        rows += [] if fitting else [dict(row)]
    return Table(list(dict.fromkeys(head for table in tables for head in table.heads)), rows)


def apply(step: str, options: Json, table: Table) -> Table:
    if step == "organize":
        hidden = {name for name, is_hidden in options.get("excludeByName", {}).items() if is_hidden}
        heads = [head for head in table.heads if head not in hidden and re.sub(r" \d+$", "", head) not in hidden]
        heads.sort(key=lambda head: options.get("indexByName", {}).get(head, 1e9))
        return select(table, heads, options.get("renameByName", {}))
    if step == "filterFieldsByName":
        return select(table, [head for head in table.heads if head in options["include"]["names"]], {})
    if step == "groupBy":
        return group_by(table, options["fields"])
    if step == "sortBy":
        [order] = options["sort"]
        if order["field"] == "Time":
            # The rows are in the order of time already.
            return table
        return Table(table.heads, sorted(table.rows, key=lambda row: row.get(order["field"], 0), reverse=order.get("desc", False)))
    if step == "groupingToMatrix":
        down, across, value = (options[key] for key in ("rowField", "columnField", "valueField"))
        corner, rows = f"{down}\\{across}", dict[Any, Json]()
        for row in table.rows:
            rows.setdefault(row[down], {corner: row[down]})[row[across]] = row[value]
        return Table([corner, *dict.fromkeys(row[across] for row in table.rows)], list(rows.values()))
    # A table's labels are columns already.
    return {"labelsToFields": table}[step]


def expected_table(panel: Json, data: list[list[Series]]) -> Table:
    if [(step["id"], step["options"].get("reducers")) for step in steps_of(panel)] == [("reduce", ["lastNotNull"])]:
        return Table(["Field", "Last *"], [{"Field": name, "Last *": value} for name, _, value in named_series(panel, data)])
    tables, steps = [], steps_of(panel)
    if steps[0]["id"] == "seriesToRows":
        samples = 1 if all(map(is_instant, panel["targets"])) else RANGE_S // STEP_S + 1
        table = Table(["Time", "Metric", "Value"], samples * [{"Time": ..., "Metric": name, "Value": value} for name, _, value in named_series(panel, data)])
        for step in steps[1:]:
            table = apply(step["id"], step["options"], table)
        return table

    has_trends = steps[0]["id"] == "timeSeriesTable"
    for target, series in zip(panel["targets"], data, strict=True):
        if has_trends:
            trends = [{**labels, f"Trend #{target['refId']}": value} for labels, value in series]
            tables.append(Table(list(trends[0]), trends))
            continue
        value_head = {"table": f"Value #{target['refId']}" if len(data) > 1 else "Value"}[target["format"]]
        times = [AT_S] if is_instant(target) else range(AT_S - RANGE_S, AT_S + 1, STEP_S)
        rows = [{"Time": ..., **labels, value_head: value} for _ in times for labels, value in series]
        tables.append(Table(list(rows[0]), rows))
    for step in steps[has_trends:]:
        if step["id"] in ("seriesToColumns", "joinByField"):
            tables = [join(tables, step["options"]["byField"])]
        elif step["id"] == "merge":
            tables = [merge(tables)]
        else:
            tables = [apply(step["id"], step["options"], table) for table in tables]
    [table] = tables
    return table


def compare(panel: Json, data: list[list[Series]], drawn: Drawn) -> tuple[bool, Any]:
    """Returns whether a panel is drawn as expected, and what was expected. `...` stands for a time."""
    if panel["type"] in GRAPHS:
        lines = expected_lines(panel, data)
        return drawn.has_lines(lines), lines
    table = expected_table(panel, data)
    if panel["type"] != "table":
        reduce = REDUCERS[panel["options"]["reduceOptions"]["calcs"][0]]
        values = [f"{reduce([row[head] for row in table.rows]):.3g}" for head in table.heads if head.startswith("Value")]
        return drawn.values == values, values
    rows = [table.heads, *([row.get(head, "") for head in table.heads] for row in table.rows[:ROWS_MAX])]
    cells = [pair for row, shown in zip(rows, drawn.rows, strict=False) for pair in zip(row, shown, strict=False)]
    has_shape = [len(row) for row in rows] == [len(row) for row in drawn.rows]
    return has_shape and all(cell is ... or str(cell) == shown for cell, shown in cells), rows


def check(page: Browser, dashboard: Json) -> dict[str, int]:
    """Checks every panel with stacking or transformations, and counts those that agree and those that are marked."""
    probes = [probe_for(panel) for panel in walk(dashboard) if is_subject(panel)]
    counts, wrong = {"agree": 0, "disagree but marked": 0}, []
    for (panel, data), drawn in zip(probes, draw(page, [panel for panel, _ in probes]) if probes else [], strict=True):
        try:
            agrees, expected = compare(panel, data, drawn)
        except KeyError as unknown:
            agrees, expected = False, f"the model does not know {unknown}"
        if agrees:
            counts["agree"] += 1
        elif drawn.marks or "Cannot be drawn" in drawn.text:
            counts["disagree but marked"] += 1
        else:
            wrong.append(f"expected {expected}\n  found {drawn}")
    assert not wrong, "\n".join(wrong)
    return counts
