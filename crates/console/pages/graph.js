// @ts-check
// Charts of series and states over time.

import { cached, fetch_json } from "./api.js";
import { abbreviate, escape_bidi, format_time, link_to, make, quiet, size } from "./base.js";

/**
 * @typedef {import("./base.js").Route} Route
 * @typedef {{metric: Record<string, string>, points: [number, number][]}} Line
 * @typedef {{lines: Line[], from: number, to: number, step: number}} Series times are seconds since 1970
 * @typedef {{from_ms: number, until_ms: number, kind: string, words: string, href?: string}} Span
 */

const SVG = "http://www.w3.org/2000/svg";
const [WIDTH, HEIGHT] = [1000, 100];
const POINTS = 180;
/** Number of hover regions in a graph, each with a tooltip. */
const COLUMNS = 45;
const GRAPHS_EVERY_MS = 10_000;
/** Maximum lines in a graph. */
export const LINES = 20;

/** @param {number} value */
export function short(value) {
  if (value !== 0 && (Math.abs(value) < 0.001 || Math.abs(value) >= 1e15)) return value.toExponential(1);
  return value.toLocaleString("en", { notation: "compact", maximumSignificantDigits: 3 });
}

/** @typedef {keyof typeof UNITS} Unit */

/** Value formatters. */
export const UNITS = {
  count: short,
  bytes: size,
  seconds: (/** @type {number} */ value) => (value < 1 ? `${short(value * 1000)} ms` : `${short(value)} s`),
  part: (/** @type {number} */ value) => `${short(value * 100)} %`,
};

/**
 * @param {string} name
 * @param {Record<string, string | number>} attributes
 * @param {...(string | Node)} inside
 */
export function svg(name, attributes, ...inside) {
  const made = document.createElementNS(SVG, name);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, String(value));
  made.append(...inside.map((part) => (typeof part === "string" ? escape_bidi(part) : part)));
  return made;
}

/**
 * @param {string} kind
 * @param {string} label
 * @param {Node[]} inside
 */
const stretched_svg = (kind, label, inside) =>
  svg("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", class: kind, role: "img", "aria-label": label }, ...inside);

/**
 * @param {number} from_ms
 * @param {number} to_ms
 */
function times(from_ms, to_ms) {
  const minute = (/** @type {number} */ ms) => new Date(ms).toLocaleTimeString([], { hourCycle: "h23", hour: "2-digit", minute: "2-digit" });
  return make("div.times", ...[from_ms, (from_ms + to_ms) / 2, to_ms].map((ms) => make("span", minute(ms))));
}

/**
 * Rounds up to a number whose half is also round.
 * @param {number} value
 * @param {number} base 1024 for bytes, else 1000
 */
function round_up(value, base) {
  if (value <= 0) return 0;
  const unit = base ** Math.floor(Math.log(value) / Math.log(base));
  const ten = unit * 10 ** Math.floor(Math.log10(value / unit));
  return ten * ([1, 2, 4, 6, 8].find((times_ten) => ten * times_ten >= value) ?? 10);
}

/**
 * Lines over time; where values are missing a line has a gap.
 * @param {Series} found
 * @param {(value: number) => string} unit
 * @param {(metric: Record<string, string>) => string} name_of
 */
export function plot({ lines, from, to, step }, unit, name_of) {
  const shown = lines.slice(0, LINES);
  const values = shown.flatMap((line) => line.points.map((point) => point[1]));
  const base = unit === size ? 1024 : 1000;
  const least = 0 - round_up(-Math.min(0, ...values), base);
  const most = round_up(Math.max(0, ...values), base) || (least ? 0 : 2);
  const x = (/** @type {number} */ at) => (((at - from) / (to - from)) * WIDTH).toFixed(1);
  const y = (/** @type {number} */ value) => (1 + (1 - (value - least) / (most - least)) * (HEIGHT - 2)).toFixed(1);
  const marks = [most, (most + least) / 2, least];
  const grid = marks.map((value) => svg("line", { x1: 0, x2: WIDTH, y1: y(value), y2: y(value), class: "grid" }));
  const paths = shown.map(({ points }, i) => {
    const steps = points.map(([at, value], k) => {
      const here = `${x(at)} ${y(value)}`;
      return at - (points[k - 1]?.[0] ?? -Infinity) > 1.5 * step ? `M${here}h0` : `L${here}`;
    });
    return svg("path", { d: steps.join(""), class: `line c${i % 8}` });
  });
  const columns = Array.from({ length: COLUMNS }, (_, i) => {
    const [begin, end] = [from + (i * (to - from)) / COLUMNS, from + ((i + 1) * (to - from)) / COLUMNS];
    const details = shown.flatMap(({ metric, points }) => {
      const within = points.filter(([at]) => at > begin && at <= end).map(([, value]) => value);
      return within.length ? [`${name_of(metric)} up to ${unit(Math.max(...within))}`] : [];
    });
    const where = { x: x(begin), width: WIDTH / COLUMNS, height: HEIGHT, class: "column" };
    return svg("rect", where, svg("title", {}, [format_time(end * 1000), ...details].join("\n")));
  });
  const chart = stretched_svg("", "Values over time; the last ones are below", [...grid, ...paths, ...columns]);
  return make("div.plot", make("div.values", ...marks.map((value) => make("span", unit(value)))), chart, times(from * 1000, to * 1000));
}

/**
 * Runs a range query for the route's time range. `$w` stands for a window that suits the step.
 * @param {string} promql
 * @param {Route} route
 * @returns {Promise<Series>}
 */
export async function series(promql, { at, range_s }) {
  const step = Math.max(1, Math.round(range_s / POINTS));
  const to = Math.floor((at ?? Date.now()) / 1000);
  const form = new URLSearchParams({ query: windowed(promql, range_s), start: String(to - range_s), end: String(to), step: String(step) });
  /** @type {{metric: Record<string, string>, values?: [number, string][]}[]} */
  const result = (await fetch_json(`/api/v1/query_range?${form}`)).data.result;
  const lines = result.map(({ metric, values = [] }) => {
    const points = values.map(([time, value]) => /** @type {[number, number]} */ ([time, Number(value)]));
    return { metric, points: points.filter(([, value]) => Number.isFinite(value)) };
  });
  return { lines: lines.filter(({ points }) => points.length), from: to - range_s, to, step };
}

/**
 * @param {string} promql
 * @param {number} range_s
 */
const windowed = (promql, range_s) => promql.replaceAll("[$w]", `[${Math.max(20, Math.round((2 * range_s) / POINTS))}s]`);

/**
 * Graphs with headings that link to their queries.
 * @param {Route} route
 * @param {[string, string, Unit][]} wanted heading, PromQL, unit
 * @param {(metric: Record<string, string>) => string} name_of
 */
export function charts(route, wanted, name_of = (metric) => Object.values(metric).join(" ")) {
  const every_ms = Math.max(GRAPHS_EVERY_MS, (route.range_s * 1000) / POINTS);
  const one = (/** @type {[string, string, Unit]} */ [heading, promql, unit]) => {
    const { value, why } = cached(`${promql} ${route.at} ${route.range_s}`, every_ms, () => series(promql, route));
    const params = { find: windowed(promql, route.range_s), at: String(route.at ?? ""), range: String(route.range_s) };
    const head = make("h2", heading, " ", make("span.sure", link_to("query", "", "query", params)));
    if (!value?.lines.length) return make("section", head, quiet(why ?? (value ? "No data." : "…")));
    value.lines.sort((a, b) => name_of(a.metric).localeCompare(name_of(b.metric)));
    const legend = value.lines.slice(0, LINES).map(({ metric, points }, i) => {
      return make("span", make(`span.mark.c${i % 8}`), make("span.quiet", `${abbreviate(name_of(metric))} `), UNITS[unit](points.at(-1)?.[1] ?? 0));
    });
    return make("section", head, plot(value, UNITS[unit], name_of), make("p.legend", ...legend));
  };
  return make("div.charts", ...wanted.map(one));
}

/**
 * States over time, with one lane per item. Unknown periods stay empty.
 * @param {Route} route
 * @param {[import("./base.js").Part, Span[]][]} all
 */
export function lanes({ at, range_s }, all) {
  const to_ms = at ?? Date.now();
  const from_ms = to_ms - range_s * 1000;
  const x = (/** @type {number} */ ms) => Math.round(Math.min(1, Math.max(0, (ms - from_ms) / (to_ms - from_ms))) * (WIDTH - 1));
  const span = (/** @type {Span} */ { from_ms: begin, until_ms, kind, words, href }) => {
    const where = { x: x(begin), width: Math.max(0.5, x(until_ms) - x(begin)), height: HEIGHT, class: kind };
    const made = svg("rect", where, svg("title", {}, `${format_time(begin)} ${words}`));
    return href ? svg("a", { href, tabindex: -1 }, made) : made;
  };
  const rows = all.flatMap(([name, spans]) => {
    const within = spans.filter((one) => one.until_ms >= from_ms && one.from_ms <= to_ms);
    return [make("span.name", name), stretched_svg("lane", "States over time; the lists on this page have the same data", within.map(span))];
  });
  return make("div.plot", ...rows, times(from_ms, to_ms));
}
