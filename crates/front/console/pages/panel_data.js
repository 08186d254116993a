// @ts-check
// Runs the queries of a panel.

import { distinct_gaps, fetch_events } from "./events.js";
import { text } from "./grafana.js";
import { POINTS, instant_answer, series, series_name } from "./graph.js";
import { bound_of } from "./panel_heatmap.js";
import { EVENTS_MAX } from "./panel_logs.js";
import { expand_query, expand_text, with_time } from "./variables.js";

/**
 * @typedef {import("./base.js").Route} Route
 * @typedef {import("./graph.js").Line} Line
 * @typedef {import("./variables.js").Scope} Scope
 * @typedef {{target: import("./grafana.js").Target, step: number, query: string}} Query
 * `events`: what its log queries have found. `warnings`: what the answers may lack.
 * @typedef {{results: import("./frames.js").Result[], events: import("./events.js").StoredEvent[], has_more: boolean, warnings: string[],
 *   from: number, to: number, step: number}} Data
 */

/** @type {Record<string, number>} */
const UNIT_S = { s: 1, m: 60, h: 3600, d: 86_400 };

/**
 * Returns the queries of a panel with their variables expanded, and their steps in seconds.
 * @type {(panel: import("./grafana.js").Panel, scope: Scope, route: Route) => Query[]}
 */
export function queries_of({ targets }, scope, { range_s }) {
  return targets.map((target) => {
    const [, count = 0, unit = "s"] = /^>?(\d+)([smhd])$/.exec(expand_text(target.interval, scope)) ?? [];
    const step = Math.max(1, Math.round(range_s / POINTS), Number(count) * (UNIT_S[unit] ?? 1));
    return { target, step, query: expand_query(target.expr, with_time(scope, range_s, step)) };
  });
}

/** Turns the cumulative buckets of each histogram into the counts between their bounds. @param {Line[]} lines */
function deaccumulate(lines) {
  /** The values of the bucket below, by the labels other than `le`. @type {Map<string, Map<number, number>>} */
  const below = new Map();
  const bound = (/** @type {Line} */ { metric }) => bound_of(metric["le"] ?? "");
  if (lines.some((line) => Number.isNaN(bound(line)))) return lines;

  return [...lines].sort((a, b) => bound(a) - bound(b) || 0).map(({ metric, points }) => {
    const key = series_name({ ...metric, le: "" });
    const lower = below.get(key);
    below.set(key, new Map(points));
    // Rounding leaves tiny differences between buckets that are equal.
    return { metric, points: points.map(([at, value]) => /** @type {[number, number]} */ ([at, value - (lower?.get(at) ?? 0) < 1e-9 ? 0 : value - (lower?.get(at) ?? 0)])) };
  });
}

/** @type {(query: Query, route: Route, to: number) => Promise<Partial<import("./events.js").Answer> & {lines: Line[], warnings?: string[]}>} */
async function run({ target, step, query }, route, to) {
  if (target.is_logql) {
    const until_ms = route.at ?? 1000 * to;
    const since = (/** @type {number} */ seconds) => Math.max(0, until_ms - 1000 * seconds);

    // A log query begins with its selector. The last step of a metric query falls on the end of the range.
    if (query.trimStart().startsWith("{")) return fetch_events(query, { since_ms: since(route.range_s), until_ms, limit: EVENTS_MAX });
    if (target.instant) return fetch_events(query, { until_ms });
    return fetch_events(query, { since_ms: since(step * Math.floor(route.range_s / step)), until_ms, step_ms: 1000 * step });
  }

  const found = target.instant ? { ...(await instant_answer(query, route.at)), buckets: [] } : await series(query, { ...route, at: to * 1000 }, step);
  return { lines: target.is_histogram ? [...deaccumulate(found.lines), ...(found.buckets ?? [])] : found.lines, warnings: found.warnings };
}

/** @type {(queries: Query[], scope: Scope, route: Route) => Promise<Data>} */
export async function load(queries, scope, route) {
  const to = Math.floor((route.at ?? Date.now()) / 1000);
  const answers = await Promise.all(queries.map(async (query) => ({ ...query, ...(await run(query, route, to)) })));

  const results = answers.flatMap(({ target, query, lines }) => lines.map((line) => {
    const named = expand_text(target.legend, scope).replace(/\{\{\s*(.+?)\s*\}\}/g, (_, label) => text(line.metric[label]));
    // All instant queries get the same time, by which transformations match their rows.
    const points = target.instant ? line.points.map(([, value]) => /** @type {[number, number]} */ ([to, value])) : line.points;
    return { ...line, points, target, name: named.trim() || (target.is_histogram && line.metric["le"]) || series_name(line.metric) || query };
  }));

  const gaps = distinct_gaps(answers.flatMap((answer) => answer.gaps ?? []));
  return {
    results,
    events: answers.flatMap(({ events = [] }) => events),
    has_more: answers.some(({ has_more }) => has_more),
    warnings: [...new Set([...gaps.map(({ message }) => message), ...answers.flatMap(({ warnings = [] }) => warnings)])],
    from: to - route.range_s,
    to,
    step: Math.max(...queries.map(({ step }) => step)),
  };
}
