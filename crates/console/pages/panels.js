// @ts-check
// Loads and draws the panels of a dashboard.

import { cached, error_message } from "./api.js";
import { bad, link_to, make, make_with, quiet, styled, warn } from "./base.js";
import { color_of, display, field_of, range_of, reduce, thresholds_of, transformed_name } from "./fields.js";
import { objects, pattern, text } from "./grafana.js";
import { LINES, POINTS, instant, legend, plot, series, series_name, svg } from "./graph.js";
import { table_panel } from "./panel_table.js";
import { match, with_patterns } from "./patterns.js";
import { formatter, is_binary } from "./units.js";
import { expand_query, expand_text, with_time } from "./variables.js";

/**
 * @typedef {import("./base.js").Route} Route
 * @typedef {import("./grafana.js").Panel} Panel
 * @typedef {import("./grafana.js").Field} Field
 * @typedef {import("./variables.js").Scope} Scope
 * @typedef {import("./graph.js").Line & {name: string, target: import("./grafana.js").Target, step: number}} Result
 * @typedef {{results: Result[], from: number, to: number}} Data
 * @typedef {{name: string, field: Field, value: number | string | undefined, points: [number, number][]}} Reduced
 */

const REFRESH_MS = 10_000;
/** Maximum values in a stat, gauge or bar gauge. */
const VALUES_MAX = 50;
/** With more series, areas that are not stacked would hide each other. */
const FILLED_MAX = 4;
/** @type {Record<string, number>} */
const UNIT_S = { s: 1, m: 60, h: 3600, d: 86_400 };

/**
 * Returns the queries of a panel with their variables expanded, and their steps in seconds.
 * @param {Panel} panel
 * @param {Scope} scope
 * @param {Route} route
 */
function queries_of({ targets }, scope, { range_s }) {
  return targets.map((target) => {
    const [, count = 0, unit = "s"] = /^>?(\d+)([smhd])$/.exec(expand_text(target.interval, scope)) ?? [];
    const step = Math.max(1, Math.round(range_s / POINTS), Number(count) * (UNIT_S[unit] ?? 1));
    return { target, step, promql: expand_query(target.expr, with_time(scope, range_s, step)) };
  });
}

/**
 * @param {ReturnType<typeof queries_of>} queries
 * @param {Scope} scope
 * @param {Route} route
 * @returns {Promise<Data>}
 */
async function load(queries, scope, route) {
  const to = Math.floor((route.at ?? Date.now()) / 1000);
  const run = async (/** @type {typeof queries[number]} */ { target, step, promql }) => {
    const lines = target.instant ? await instant(promql, route.at) : (await series(promql, { ...route, at: to * 1000 }, step)).lines;
    return lines.map((line) => {
      const named = expand_text(target.legend, scope).replace(/\{\{\s*(.+?)\s*\}\}/g, (_, label) => text(line.metric[label]));
      return { ...line, target, step, name: named.trim() || series_name(line.metric) || promql };
    });
  };
  return { results: (await Promise.all(queries.map(run))).flat(), from: to - route.range_s, to };
}

/**
 * Returns the series that remain after transformations, each with its options.
 * @param {Panel} panel
 * @param {Result[]} results
 */
function with_fields(panel, results) {
  return results.flatMap((result) => {
    const name = transformed_name(panel, result.name);
    if (name === null) return [];
    const field = field_of(panel, name, result.target.id);
    const shown = text(field.displayName).replace(/\$\{__field\.labels\.(\w+)\}/g, (_, label) => text(result.metric[label]));
    return field.custom.hideFrom?.viz ? [] : [{ ...result, field, name: shown && !shown.includes("${") ? shown : name }];
  });
}

/**
 * Draws one graph for each unit, where Grafana would use several axes.
 * @param {Panel} panel
 * @param {Data} data
 */
function time_series(panel, { results, from, to }) {
  const all = with_fields(panel, results);
  const lines = all.slice(0, LINES).map(({ name, field, points, step }, color) => {
    const { transform, stacking, fillOpacity } = field.custom;
    const stack = ["normal", "percent"].includes(stacking?.mode) ? stacking.mode : undefined;
    return { metric: { name }, field, points, step, color, stack, filled: fillOpacity > 0 && (Boolean(stack) || all.length <= FILLED_MAX), negative: transform === "negative-Y" };
  });
  const name_of = (/** @type {Record<string, string>} */ { name = "" }) => name;
  const graphs = [...new Set(lines.map(({ field }) => field.unit ?? ""))].map((unit) => {
    const own = lines.filter(({ field }) => field.unit === unit);
    const field = own[0]?.field ?? {};
    const highest = Math.max(...own.map(({ points }) => reduce(points, "max") ?? 0));
    const limits = (field.custom.thresholdsStyle?.mode ?? "off") === "off" ? [] : thresholds_of(field, highest);
    const format = formatter(own.some(({ stack }) => stack === "percent") ? "percentunit" : unit);
    const step = Math.max(...own.map((line) => line.step));
    return plot({ lines: own, from, to, step }, (value) => format(value), name_of, { base: is_binary(unit) ? 1024 : 1000, min: field.min, max: field.max, flat_max: unit === "percentunit" ? 0.02 : 2, limits });
  });
  const entries = lines.map(({ metric, field, points }) => ({ name: metric.name, value: display(field, points.at(-1)?.[1]) }));
  return [...graphs, legend(entries, all.length)];
}

/**
 * Reduces each series to the value that a stat, gauge or bar gauge shows.
 * @param {Panel} panel
 * @param {Data} data
 * @returns {[Reduced[], number]} the values, and the highest of them
 */
function reduce_all(panel, { results }) {
  const { calcs, fields } = panel.options.reduceOptions ?? {};
  const all = with_fields(panel, results).slice(0, VALUES_MAX).map(({ name, field, points, metric }) => {
    // A panel may show a label, such as a version, instead of the value.
    const label = text(fields) ? Object.keys(metric).find((key) => key === fields || (text(fields).startsWith("/^") && match(pattern(fields), key))) : undefined;
    return { name, field, points, value: label ? metric[label] : reduce(points, text(calcs?.[0]) || "lastNotNull") };
  });
  return [all, Math.max(0, ...all.map(({ value }) => (typeof value === "number" ? value : 0)))];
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

/** @param {[number, number][]} points */
function sparkline(points) {
  const [min = 0, max = 0] = [reduce(points, "min"), reduce(points, "max")];
  if (min === max) return "";
  const corners = points.map(([, value], i) => `${i},${(19 - (18 * (value - min)) / (max - min)).toFixed(1)}`);
  return svg("svg", { class: "sparkline", viewBox: `0 0 ${points.length - 1} 20`, preserveAspectRatio: "none", "aria-hidden": "true" }, svg("polyline", { points: corners.join(" ") }));
}

/** @type {(panel: Panel, data: Data) => Node[]} */
function stat(panel, data) {
  const [all, highest] = reduce_all(panel, data);
  const { textMode, colorMode, graphMode } = panel.options;
  const one = (/** @type {Reduced} */ { name, field, value, points }) => {
    const label = textMode === "value_and_name" || (all.length > 1 && textMode !== "value" && textMode !== "name") ? make("span.quiet", name) : "";
    const trend = graphMode !== "none" && points.length > 1 && all.length === 1 ? sparkline(points) : "";
    const shown = make("div.stat", label, make("strong", textMode === "name" ? name : display(field, value)), trend);
    return styled(shown, { "--c": colorMode === "none" ? "" : color_of(field, value, highest) });
  };
  return [make("div.stats", ...all.map(one))];
}

/** @type {(panel: Panel, data: Data) => Node[]} */
function gauge(panel, data) {
  const [all, highest] = reduce_all(panel, data);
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

/** @type {(panel: Panel, data: Data) => Node[]} */
function bar_gauge(panel, data) {
  const [all, highest] = reduce_all(panel, data);
  const one = (/** @type {Reduced} */ { name, field, value }) => {
    const row = make("div.bar", make("span.quiet", all.length > 1 || panel.targets[0]?.legend ? name : " "), make("strong", display(field, value)), make("span.track"));
    return styled(row, { "--c": color_of(field, value, highest), "--filled": `${percent_of(field, value, highest).toFixed(1)}%` });
  };
  return [make("div.bars", ...all.map(one))];
}

/** @type {Record<string, (panel: Panel, data: Data) => Node[]>} */
const DRAW = { timeseries: time_series, stat, gauge, bargauge: bar_gauge, table: table_panel };
/** What was drawn from each result, since the page is rendered again whenever another one arrives. @type {WeakMap<Data, {options: object, nodes: Node[]}>} */
const drawings = new WeakMap();

/**
 * Returns a panel's state and contents.
 * @param {Panel} panel
 * @param {Scope} scope
 * @param {Route} route
 * @returns {[string, Node[]]}
 */
function contents(panel, scope, route) {
  if (panel.problem) return ["unsupported", [make("p", warn(`Cannot be drawn: ${panel.problem}.`))]];
  // Markup is not interpreted.
  if (panel.kind === "text") return ["drawn", [make("p.text", expand_text(text(panel.options.content), scope).replace(/<[^<>]*>/g, "").trim())]];
  const queries = queries_of(panel, scope, route);
  const key = JSON.stringify([queries, panel.targets.map((target) => expand_text(target.legend, scope)), route.at, route.range_s]);
  const { value, why } = cached(key, Math.max(REFRESH_MS, (route.range_s * 1000) / POINTS), () => load(queries, scope, route));
  if (!value) return why ? ["failed", [make("p", bad(why))]] : ["loading", [quiet("…")]];
  if (!value.results.length) return ["empty", [quiet(objects(panel.field.mappings).length || panel.field.noValue ? display(panel.field, undefined) : "No data")]];
  try {
    const known = drawings.get(value);
    // Copies of a repeated panel are new objects, but share their options.
    const nodes = known && known.options === panel.options ? known.nodes : with_patterns(() => DRAW[panel.kind]?.(panel, value) ?? []);
    if (!nodes) return ["loading", [quiet("…")]];
    drawings.set(value, { options: panel.options, nodes });
    return ["drawn", nodes.map((node) => node.cloneNode(true))];
  } catch (error) {
    return ["failed", [make("p", warn(`Cannot be drawn: ${error_message(error)}.`))]];
  }
}

/**
 * Draws a panel at its place in the grid. `data-state` is `loading`, `drawn`, `empty`, `failed` or `unsupported`.
 * @param {Panel} panel
 * @param {Scope} scope
 * @param {Route} route
 */
export function draw_panel(panel, scope, route) {
  const [state, inside] = contents(panel, scope, route);
  const [first] = panel.problem ? [] : queries_of(panel, scope, route);
  const title = expand_text(panel.title, scope);
  const heading = make_with("h3", { title: panel.description || title }, first && title ? link_to("query", "", title, { find: first.promql }) : title);
  const is_small = ["stat", "gauge"].includes(panel.kind) && panel.w <= 6;
  const shown = make_with(is_small ? "section.panel.small" : "section.panel", { "data-state": state, "data-kind": panel.kind }, heading, make("div.contents", ...inside));
  return styled(shown, { "--x": String(panel.x + 1), "--w": String(panel.w), "--h": String(panel.h) });
}
