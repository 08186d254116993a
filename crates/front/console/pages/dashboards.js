// @ts-check
// The list of dashboards, and one dashboard.

import { error_message, fetch_json } from "./api.js";
import { bad, link_to, make, make_with, plural, quiet, search, section, table, title, warn } from "./base.js";
import { import_button, remove_button } from "./dashboard_dialogs.js";
import { PANELS_MAX, read_stored, stored } from "./dashboard_store.js";
import { read_released_dashboard, released_dashboards } from "./documents.js";
import { COLUMNS, read_rows, text, with_inputs } from "./grafana.js";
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
/** How long a dashboard and the options of its variables are reused. */
const RELOAD_MS = 60_000;

/**
 * Returns a function that reuses its last result while the key stays the same.
 * @template T
 */
function last_result() {
  /** @type {{key: string, at: number, result: Promise<T>} | undefined} */
  let last;
  addEventListener("hashchange", () => (last = undefined));
  return (/** @type {string} */ key, /** @type {() => Promise<T>} */ get) => {
    if (last?.key !== key || performance.now() - last.at > RELOAD_MS) {
      last = { key, at: performance.now(), result: get() };
      last.result.catch(() => (last = undefined));
    }
    return last.result;
  };
}

/** @type {ReturnType<typeof last_result<Awaited<ReturnType<typeof load_dashboard>>>>} */
const last_dashboard = last_result();
/** @type {ReturnType<typeof last_result<Map<string, import("./variables.js").Variable>>>} */
const last_variables = last_result();
/** @type {ReturnType<typeof last_result<Summary[]>>} */
const last_builtin = last_result();
const builtin = () => last_builtin("", () => fetch_json("/console/dashboards.json"));

/** @param {string} name */
async function load_dashboard(name) {
  if (name.includes("/")) return read_released_dashboard(name).then(with_inputs).then((json) => ({ json, rows: read_rows(json), is_builtin: true }));
  const is_builtin = (await builtin()).some((one) => one.name === name);
  const json = with_inputs(await (is_builtin ? fetch_json(`/console/dashboards/${name}.json`) : read_stored(name)));
  return { json, rows: read_rows(json), is_builtin };
}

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
 * @param {import("./grafana.js").Row[]} rows
 * @param {Scope} variables
 * @param {Route} route
 */
function draw_rows(rows, variables, route) {
  const all = rows.flatMap((row) => copies(row.repeat, variables).map((scope) => ({ ...row, scope })));
  const param = route.params.get("rows") ?? "";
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
    return make("div.stack", toggle, shown.length ? make("div.panels", ...shown.map((one) => draw_panel(one.panel, one.scope, route))) : "", cut);
  });
}

/** @param {Route} route */
async function one_dashboard(route) {
  const name = route.subject;
  const { json, rows, is_builtin } = await last_dashboard(name, () => load_dashboard(name));
  const selection = [...route.params].filter(([key]) => key.startsWith("var-"));
  const variables = await last_variables(JSON.stringify([name, selection, route.at, route.range_s]), () => load_variables(json, route));
  const controls = [...variables.values()].filter(({ hidden }) => !hidden).map(variable_control);
  const failed = [...variables.values()].filter(({ error }) => error).map(({ label, error }) => make("p", bad(`The variable ${label} failed: ${error}`)));
  const panels = rows.flatMap((row) => row.panels);
  const unsupported = panels.filter(problem_of).map((panel) => make("li", `${panel.title || "Untitled"}: ${problem_of(panel)}`));
  const summary = make("summary", warn(`${unsupported.length} of ${plural(panels.length, "panel")} cannot be drawn`));
  const open_all = route.params.get("rows") !== "all" && rows.some(({ collapsed }) => collapsed) ? make_with("button", { type: "button", "data-param": "rows", value: "all" }, "Open all rows") : "";
  return [
    title(text(json.title) || name, "", open_all, is_builtin ? "" : remove_button(name)),
    controls.length ? make("div.variables", ...controls) : "",
    ...failed,
    unsupported.length ? make("details.unsupported", summary, make("ul", ...unsupported)) : "",
    ...draw_rows(rows, variables, route),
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
    const hint = make("p.quiet", "Import one from Grafana with ", make("code", "synod monitor dashboard import"), ", or save a query from the ", link_to("query", "", "Query"), " page.");
    return [title("Dashboards", "", import_button()), search(route, "Search by title"), section("Your dashboards", ...(typeof own === "string" ? [make("p.quiet", own.startsWith("You need a permission") ? own : bad(own))] : [list(own), hint])), released_dashboards(find), section("Built in", list(shipped))];
  },
};
