// @ts-check
// The list of dashboards, and one dashboard.

import { release_annotations } from "./annotations.js";
import { error_message } from "./api.js";
import { bad, link_to, make, make_with, plural, quiet, search, section, table, title, warn } from "./base.js";
import { list_buttons } from "./dashboard_dialogs.js";
import { editor_buttons, is_editing, panel_tools } from "./dashboard_editor.js";
import { PANELS_MAX, builtin, last_result, open_dashboard, stored } from "./dashboard_store.js";
import { released_dashboards } from "./documents.js";
import { COLUMNS, text } from "./grafana.js";
import { draw_panel, problem_of } from "./panels.js";
import { expand_text, load_variables, variable_control } from "./variables.js";

/**
 * @typedef {import("./base.js").Route} Route
 * @typedef {import("./variables.js").Scope} Scope
 * @typedef {import("./dashboard_store.js").Summary} Summary
 */

/** Maximum copies of a repeated panel or row. */
const COPIES_MAX = 24;
const COPIES_PER_LINE = 4;

/** @type {ReturnType<typeof last_result<Map<string, import("./variables.js").Variable>>>} */
const last_variables = last_result();

/**
 * Returns a scope for each copy of something that repeats over a variable.
 * @param {string} name of the variable; empty if it does not repeat
 * @param {Scope} scope
 * @returns {Scope[]}
 */
function copies(name, scope) {
  const variable = scope.get(name);
  if (!variable?.values.length) return [scope];
  return variable.values.slice(0, COPIES_MAX).map((value) => new Map(scope).set(name, { ...variable, values: [value], all_value: "" }));
}

/**
 * @param {import("./grafana.js").Panel} panel
 * @param {Scope} outer
 */
function repeat_panel(panel, outer) {
  const scopes = copies(panel.repeat, outer);
  if (scopes.length === 1) return scopes.map((scope) => ({ panel, scope }));
  const per_line = Math.min(COPIES_PER_LINE, scopes.length);
  const w = COLUMNS / per_line;
  return scopes.map((scope, i) => ({ panel: { ...panel, w, x: (i % per_line) * w }, scope }));
}

/**
 * Draws the rows. The parameter `rows` lists those that the user has opened or closed, or is `all`.
 * @param {import("./dashboard_editor.js").View} view
 * @param {import("./graph.js").Mark[]} marks
 */
function draw_rows(view, marks) {
  const { dashboard, scope: variables, route } = view;
  const editing = is_editing(view);
  const draw = (/** @type {{panel: import("./grafana.js").Panel, scope: Scope}} */ { panel, scope }) =>
    draw_panel(panel, scope, route, { marks, tools: editing ? panel_tools(dashboard, panel) : "" });

  const all = dashboard.rows.flatMap((row) => copies(row.repeat, variables).map((scope) => ({ ...row, scope })));
  // A panel that is added or moved must not vanish into a closed row.
  const param = route.params.get("rows") ?? (editing ? "all" : "");
  const toggled = param === "all" ? all.flatMap(({ collapsed }, i) => (collapsed ? [String(i)] : [])) : param.split(".").filter(Boolean);
  let room = PANELS_MAX;
  return all.map(({ title: heading, collapsed, panels, scope }, i) => {
    const is_toggled = toggled.includes(String(i));
    const is_open = collapsed === is_toggled;
    const next = is_toggled ? toggled.filter((other) => other !== String(i)) : [...toggled, String(i)];
    const attributes = { type: "button", "data-param": "rows", value: next.join("."), "aria-expanded": String(is_open) };
    const toggle = heading && make("h2", make_with("button.row", attributes, expand_text(heading, scope), is_open ? "" : make("span.sure", ` ${plural(panels.length, "panel")}`)));
    const wanted = is_open ? panels.flatMap((panel) => repeat_panel(panel, scope)) : [];
    const shown = wanted.slice(0, room);
    room -= shown.length;
    const cut = wanted.length > shown.length ? quiet(`At most ${PANELS_MAX} panels are drawn at a time. Close another row to see the rest.`) : "";
    return make("div.stack", toggle, shown.length ? make("div.panels", ...shown.map(draw)) : "", cut);
  });
}

/** @param {Route} route */
async function one_dashboard(route) {
  const name = route.subject;
  const dashboard = await open_dashboard(name);
  const { json, rows } = dashboard;
  const selection = [...route.params].filter(([key]) => key.startsWith("var-"));
  const variables = await last_variables(JSON.stringify([name, json.templating, selection, route.at, route.range_s]), () => load_variables(json, route));
  const controls = [...variables.values()].filter(({ hidden }) => !hidden).map(variable_control);
  const failed = [...variables.values()].filter(({ error }) => error).map(({ label, error }) => make("p", bad(`The variable ${label} failed: ${error}`)));
  const panels = rows.flatMap((row) => row.panels);
  const unsupported = panels.filter(problem_of).map((panel) => make("li", `${panel.title || "Untitled"}: ${problem_of(panel)}`));
  const summary = make("summary", warn(`${unsupported.length} of ${plural(panels.length, "panel")} cannot be drawn`));

  const view = { dashboard, scope: variables, route };
  const { marks, control, note } = release_annotations(route);
  const open_all = !is_editing(view) && route.params.get("rows") !== "all" && rows.some(({ collapsed }) => collapsed) ? make_with("button", { type: "button", "data-param": "rows", value: "all" }, "Open all rows") : "";
  return [
    title(text(json.title) || name, is_editing(view) ? "Each change is saved at once, for all users." : "", open_all, ...editor_buttons(view)),
    controls.length || control ? make("div.variables", ...controls, control) : "",
    note,
    ...failed,
    unsupported.length ? make("details.unsupported", summary, make("ul", ...unsupported)) : "",
    panels.length ? "" : section("", quiet("This dashboard has no panels yet.")),
    ...draw_rows(view, marks),
  ];
}

/** @type {import("./base.js").Page} */
export const dashboards = {
  title: "Dashboards",
  every_ms: 5000,
  past: true,
  async show(route) {
    if (route.subject) return one_dashboard(route);
    const [own, shipped] = await Promise.all([stored().catch(error_message), builtin()]);
    const find = (route.params.get("find") ?? "").toLowerCase();
    const list = (/** @type {Summary[]} */ all) => {
      const matching = all.filter((one) => `${one.name} ${one.title}`.toLowerCase().includes(find));
      const rows = matching.map((one) => [link_to("dashboards", one.name, one.title || one.name), one.name, String(one.panels)]);
      return table(["Dashboard", "Name", "Panels"], rows, find ? "No matches." : "None yet.");
    };
    const hint = make("p.quiet", "Create one, import one from Grafana, or save a query from the ", link_to("query", "", "Query"), " page.");
    return [title("Dashboards", "", ...list_buttons()), search(route, "Search by title"), section("Your dashboards", ...(typeof own === "string" ? [make("p.quiet", own.startsWith("You need a permission") ? own : bad(own))] : [list(own), hint])), released_dashboards(find), section("Built in", list(shipped))];
  },
};
