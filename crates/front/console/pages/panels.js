// @ts-check
// Draws the panels of a dashboard.

import { cached, error_message } from "./api.js";
import { bad, link_to, make, make_with, quiet, styled, warn } from "./base.js";
import { color_of, display, range_of, shown_columns, thresholds_of } from "./fields.js";
import { calculation, highest_of, rows_of, time_of, to_frames } from "./frames.js";
import { finite, objects, pattern, text } from "./grafana.js";
import { POINTS, svg } from "./graph.js";
import { load, queries_of } from "./panel_data.js";
import { graph_panel } from "./panel_graph.js";
import { heatmap_panel } from "./panel_heatmap.js";
import { logs_panel } from "./panel_logs.js";
import { states_panel } from "./panel_states.js";
import { table_panel } from "./panel_table.js";
import { match, with_patterns } from "./patterns.js";
import { transform, transformation_problem } from "./transformations.js";
import { expand_text } from "./variables.js";

/**
 * @typedef {import("./base.js").Route} Route
 * @typedef {import("./grafana.js").Panel} Panel
 * @typedef {import("./grafana.js").Field} Field
 * @typedef {import("./variables.js").Scope} Scope
 * @typedef {import("./frames.js").Frame} Frame
 * @typedef {import("./panel_data.js").Data} Data
 * @typedef {import("./graph.js").Mark} Mark
 * Draws the frames that the transformations have left, and adds to `differences` what it shows differently from Grafana.
 * @typedef {(panel: Panel, data: Data & {frames: Frame[], marks: Mark[]}, differences: Set<string>) => Node[]} Draw
 * `values`: what the value was reduced from.
 * @typedef {{name: string, field: Field, value: number | string | undefined, values: import("./frames.js").Value[]}} Reduced
 */

const REFRESH_MS = 10_000;
/** Maximum values in a stat, gauge or bar gauge. */
const VALUES_MAX = 50;
/** How many rows they show with the option `values`, unless it has a limit. */
const ROWS_DEFAULT = 25;

/**
 * Returns the values that a stat, gauge or bar gauge shows for a frame: one for each column, or with `values` for each row.
 * @param {Panel} panel
 * @param {Frame} frame
 * @param {string} selector the pattern of the columns to show; empty for the numbers
 * @param {Set<string>} differences
 * @returns {Reduced[]}
 */
function reduce_frame(panel, frame, selector, differences) {
  const { calcs, values: by_row } = panel.options.reduceOptions ?? {};
  const is_selected = (/** @type {string} */ name) => name === selector || Boolean(match(pattern(selector), name));
  const columns = shown_columns(panel, frame, differences);
  const chosen = columns.filter(({ column, name }) => (selector ? column.type !== "time" && [name, column.name].some(is_selected) : column.type === "number"));
  if (!chosen.length && selector) {
    // A panel may show a label, such as a version, instead of the value.
    return columns.flatMap(({ column, field, name }) => Object.entries(column.labels ?? {}).filter(([key]) => is_selected(key)).map(([, value]) => ({ name, field, value, values: [] })));
  }
  if (by_row) {
    const texts = columns.filter((one) => one.column.type === "string" && !chosen.includes(one));
    return rows_of(frame).slice(0, VALUES_MAX + 1).flatMap((row) => chosen.map(({ column, field, name }) => {
      const words = [...texts.map((one) => text(one.column.values[row])), chosen.length > 1 || !texts.length ? name : ""];
      return { name: words.join(" ").trim(), field, value: column.values[row] ?? undefined, values: [] };
    }));
  }
  const calc = text(calcs?.[0]) || "lastNotNull";
  if (["sum", "count"].includes(calc) && new Set(time_of(frame)?.values).size > 1) differences.add(`the ${calc} of its samples depends on the step, which is not Grafana's`);
  return chosen.map(({ column: { values }, field, name }) => ({ name, field, values, value: calculation(calc).of(values) ?? undefined }));
}

/**
 * @param {Panel} panel
 * @param {Frame[]} frames
 * @param {Set<string>} differences
 * @returns {[Reduced[], number]} the values, and the highest of them
 */
function reduce_all(panel, frames, differences) {
  const { fields, values: by_row, limit } = panel.options.reduceOptions ?? {};
  const reduce = (/** @type {string} */ selector) => frames.flatMap((frame) => reduce_frame(panel, frame, selector, differences));
  let all = reduce(text(fields));
  if (!all.length && text(fields)) {
    differences.add(`no field matches ${text(fields)}, so all numbers are shown`);
    all = reduce("");
  }
  if (by_row) all = all.slice(0, finite(limit) ?? ROWS_DEFAULT);
  if (all.length > VALUES_MAX) differences.add(`only the first ${VALUES_MAX} values are shown`);
  return [all.slice(0, VALUES_MAX), highest_of(all.map(({ value }) => value))];
}

/**
 * Returns how far a value is through its range, from 0 to 100.
 * @param {Field} field
 * @param {number | string | undefined} value
 * @param {number} highest
 */
function percent_of(field, value, highest) {
  const { min, max } = range_of(field, highest);
  return typeof value === "number" && max > min ? 100 * Math.min(1, Math.max(0, (value - min) / (max - min))) : 0;
}

/** @param {import("./frames.js").Value[]} values */
function sparkline(values) {
  const numbers = values.filter((value) => typeof value === "number").slice(-2 * POINTS);
  const [min, max] = [Math.min(...numbers), Math.max(...numbers)];
  if (min >= max) return "";
  const corners = numbers.map((value, i) => `${i},${(19 - (18 * (value - min)) / (max - min)).toFixed(1)}`);
  return svg("svg", { class: "sparkline", viewBox: `0 0 ${numbers.length - 1} 20`, preserveAspectRatio: "none", "aria-hidden": "true" }, svg("polyline", { points: corners.join(" ") }));
}

/** @type {Draw} */
function stat(panel, { frames }, differences) {
  const [all, highest] = reduce_all(panel, frames, differences);
  const { textMode, colorMode, graphMode } = panel.options;
  const one = (/** @type {Reduced} */ { name, field, value, values }) => {
    const label = textMode === "value_and_name" || (all.length > 1 && textMode !== "value" && textMode !== "name") ? make("span.quiet", name) : "";
    const trend = graphMode !== "none" && all.length === 1 && frames.some(time_of) ? sparkline(values) : "";
    const shown = make("div.stat", label, make("strong", textMode === "name" ? name : display(field, value)), trend);
    return styled(shown, { "--c": colorMode === "none" ? "" : color_of(field, value, highest) });
  };
  return [make("div.stats", ...all.map(one))];
}

/** @type {Draw} */
function gauge(panel, { frames }, differences) {
  const [all, highest] = reduce_all(panel, frames, differences);
  /** An arc over 240 degrees, drawn from one percentage to another. */
  const arc = (/** @type {string} */ kind, /** @type {number} */ radius, from = 0, to = 100) => {
    const [x, y] = [(radius * Math.sqrt(3)) / 2, radius / 2];
    return svg("path", { class: kind, d: `M${-x} ${y}A${radius} ${radius} 0 1 1 ${x} ${y}`, pathLength: 100, "stroke-dasharray": `0 ${from} ${to - from} 200` });
  };
  const one = (/** @type {Reduced} */ { name, field, value }) => {
    const steps = thresholds_of(field, highest).map(({ from, color }) => ({ color, from: percent_of(field, from, highest) }));
    const ring = steps.map(({ from, color }, i) => styled(arc("ring", 48, from, steps[i + 1]?.from), { "--c": color }));
    const shown = display(field, value);
    const label = svg("text", { y: 7, "font-size": Math.min(17, 92 / shown.length) }, shown);
    const dial = svg("svg", { viewBox: "-50 -50 100 77", role: "img", "aria-label": shown }, ...ring, arc("track", 40), arc("value", 40, 0, percent_of(field, value, highest)), label);
    return styled(make("div.gauge", dial, all.length > 1 ? make("span.quiet", name) : ""), { "--c": color_of(field, value, highest) });
  };
  return [make("div.stats", ...all.map(one))];
}

/** @type {Draw} */
function bar_gauge(panel, { frames }, differences) {
  const [all, highest] = reduce_all(panel, frames, differences);
  const one = (/** @type {Reduced} */ { name, field, value }) => {
    const row = make("div.bar", make("span.quiet", all.length > 1 || panel.targets[0]?.legend ? name : " "), make("strong", display(field, value)), make("span.track"));
    return styled(row, { "--c": color_of(field, value, highest), "--filled": `${percent_of(field, value, highest).toFixed(1)}%` });
  };
  return [make("div.bars", ...all.map(one))];
}

/** Draws categories as horizontal bars, and samples over time as a graph. @type {Draw} */
function bar_chart(panel, data, differences) {
  const has_categories = data.frames.some(({ columns }) => columns.some(({ type }) => type === "string"));
  if (!has_categories && data.frames.some((frame) => time_of(frame) && rows_of(frame).length > 1)) return graph_panel(panel, data, differences);

  const reduceOptions = { values: true, limit: Number.MAX_SAFE_INTEGER };
  return bar_gauge({ ...panel, options: { reduceOptions } }, data, differences);
}

/** @type {Record<string, Draw>} */
const DRAW = {
  ...{ timeseries: graph_panel, stat, gauge, bargauge: bar_gauge, barchart: bar_chart, table: table_panel },
  ...{ heatmap: heatmap_panel, "state-timeline": states_panel, "status-history": states_panel },
};
/** What was drawn from each result, since the page is rendered again whenever another one arrives. @type {WeakMap<Data, ReturnType<typeof draw>>} */
const drawings = new WeakMap();

/**
 * @param {Panel} panel
 * @param {Data} data
 * @param {Mark[]} marks
 */
function draw(panel, data, marks) {
  const inputs = { options: panel.options, marks: JSON.stringify(marks) };
  if (panel.kind === "logs" && data.results.length) throw new Error("its query counts lines, so it needs a type such as time series");
  if (data.events.length) {
    if (!["logs", "table"].includes(panel.kind)) throw new Error("its query returns log lines, so it needs the type logs");
    return { ...inputs, nodes: logs_panel(panel, data), differences: panel.transformations.length ? ["its transformations are ignored"] : [] };
  }

  /** @type {Set<string>} */
  const differences = new Set();
  let { results } = data;
  if (panel.kind === "timeseries" && !panel.transformations.length) {
    const tables = results.filter(({ target }) => target.is_table);
    if (tables.length > new Set(tables.map(({ target }) => target.id)).size) differences.add("a query in the table format gets a line for each series");
    results = results.map((result) => ({ ...result, target: { ...result.target, is_table: false } }));
  }
  const frames = transform(panel, to_frames(results, panel.targets));
  const has_data = frames.some((frame) => rows_of(frame).length);
  return { ...inputs, nodes: has_data ? DRAW[panel.kind]?.(panel, { ...data, frames, marks }, differences) : undefined, differences: [...differences] };
}

/** Returns why a panel cannot be drawn, whatever its data, or nothing. @param {Panel} panel */
export const problem_of = (panel) => panel.problem || (panel.kind === "text" ? "" : transformation_problem(panel));

/**
 * Returns a panel's state, its contents, how they differ from Grafana's, and what its data may lack.
 * @param {Panel} panel
 * @param {Scope} scope
 * @param {Route} route
 * @param {Mark[]} marks
 * @returns {[string, Node[], string[]?, string[]?]}
 */
function contents(panel, scope, route, marks) {
  if (problem_of(panel)) return ["unsupported", [make("p", warn(`Cannot be drawn: ${problem_of(panel)}.`))]];
  // Markup is not interpreted.
  if (panel.kind === "text") return ["drawn", [make("p.text", expand_text(text(panel.options.content), scope).replace(/<[^<>]*>/g, "").trim())]];
  const queries = queries_of(panel, scope, route);
  const key = JSON.stringify([queries, panel.targets.map((target) => expand_text(target.legend, scope)), route.at, route.range_s]);
  const { value, why } = cached(key, Math.max(REFRESH_MS, (route.range_s * 1000) / POINTS), () => load(queries, scope, route));
  if (!value) return why ? ["failed", [make("p", bad(why))]] : ["loading", [quiet("…")]];
  try {
    const known = drawings.get(value);
    // Copies of a repeated panel are new objects, but share their options.
    const drawn = known && known.options === panel.options && known.marks === JSON.stringify(marks) ? known : with_patterns(() => draw(panel, value, marks));
    if (!drawn) return ["loading", [quiet("…")]];
    drawings.set(value, drawn);
    const rules = JSON.stringify([panel.transformations, panel.overrides.map(({ matcher }) => matcher)]);
    const unexpanded = expand_text(rules, scope) === rules ? [] : ["variables in its transformations and overrides are not expanded"];
    const differences = [...panel.differences, ...unexpanded, ...drawn.differences];
    if (drawn.nodes) return ["drawn", drawn.nodes.map((node) => node.cloneNode(true)), differences, value.warnings];
    return ["empty", [quiet(objects(panel.field.mappings).length || panel.field.noValue ? display(panel.field, undefined) : "No data")], differences, value.warnings];
  } catch (error) {
    return ["failed", [make("p", warn(`Cannot be drawn: ${error_message(error)}.`))]];
  }
}

/** @type {(kind: string, summary: string, lines: string[]) => import("./base.js").Part} */
const folded_note = (kind, summary, lines) =>
  lines.length ? make(`details.note.${kind}`, make("summary", warn(summary)), make("ul", ...lines.map((one) => make("li", one)))) : "";

/**
 * Draws a panel at its place in the grid. `data-state` is `loading`, `drawn`, `empty`, `failed` or `unsupported`.
 * @param {Panel} panel
 * @param {Scope} scope
 * @param {Route} route
 * @param {{marks?: Mark[], tools?: import("./base.js").Part}} additions
 */
export function draw_panel(panel, scope, route, { marks = [], tools = "" } = {}) {
  const [state, inside, differences = [], warnings = []] = contents(panel, scope, route, marks);
  const [first] = panel.problem ? [] : queries_of(panel, scope, route);
  const title = expand_text(panel.title, scope);
  const heading = make_with("h3", { title: panel.description || title }, first && title ? link_to(first.target.is_logql ? "explore" : "query", "", title, { find: first.query }) : title);
  const is_small = ["stat", "gauge"].includes(panel.kind) && panel.w <= 6;
  const notes = [folded_note("incomplete", "Incomplete data", warnings), folded_note("differs", "Differs from Grafana", differences)];
  const shown = make_with(is_small ? "section.panel.small" : "section.panel", { "data-state": state, "data-kind": panel.kind }, heading, make("div.contents", ...inside), ...notes, tools);
  return styled(shown, { "--x": String(panel.x + 1), "--w": String(panel.w), "--h": String(panel.h) });
}
