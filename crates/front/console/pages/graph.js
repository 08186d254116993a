// @ts-check
// Charts of series and states over time.

import { cached, fetch_query } from "./api.js";
import { abbreviate, duration, escape_bidi, format_time, link_to, make, make_with, quiet, size, styled } from "./base.js";

/**
 * @typedef {import("./base.js").Route} Route
 * Lines with the same `key` are stacked. `is_share`: as parts of their sum. `is_down`: below the axis.
 * @typedef {{key: string, is_share: boolean, is_down: boolean}} Stack
 * `color`: its index in the palette. `negative`: whether it is mirrored at the axis.
 * @typedef {{metric: Record<string, string>, points: [number, number][], color?: number, stack?: Stack,
 *   filled?: boolean, negative?: boolean}} Line
 * @typedef {{at_ms: number, label: string, words: string}} Mark an event, drawn as a notch above the graph
 * `base`: 1024 for bytes. `min`, `max`: fixed ends of the axis. `flat_max`: its end if all values are 0.
 * `limits`: horizontal lines.
 * @typedef {{base?: number, min?: number, max?: number, flat_max?: number, limits?: {from: number, color: string}[], marks?: Mark[],
 *   lines_max?: number}} PlotOptions
 * `buckets`: a line for each bucket of the native histograms, with its upper bound in the label `le`.
 * `warnings`: what the answer may lack.
 * @typedef {{lines: Line[], buckets?: Line[], warnings?: string[], from: number, to: number, step: number}} Series times are seconds since 1970
 * @typedef {{from_ms: number, until_ms: number, kind: string, words: string, href?: string, color?: string}} Span
 */

const SVG = "http://www.w3.org/2000/svg";
export const [WIDTH, HEIGHT] = [1000, 100];
export const POINTS = 180;
/** Number of hover regions in a graph, each with a tooltip. */
const COLUMNS = 45;
const GRAPHS_EVERY_MS = 10_000;
/** A line may lack its last steps for this long, because samples take time to arrive. */
const ENDED_AFTER_S = 10;
/** Maximum lines in a graph. */
export const LINES = 20;
/** Marks that are closer than these shares of the width are drawn as one, or have only one label. */
const [MARK_GAP, LABEL_GAP] = [0.03, 0.25];

const COMPACT = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const MINUTE = new Intl.DateTimeFormat([], { hourCycle: "h23", hour: "2-digit", minute: "2-digit" });
const SECOND = new Intl.DateTimeFormat([], { hourCycle: "h23", timeStyle: "medium" });
const DAY = new Intl.DateTimeFormat([], { month: "short", day: "numeric" });

/** @param {number} value */
export function short(value) {
  if (value !== 0 && (Math.abs(value) < 0.0001 || Math.abs(value) >= 1e15)) return value.toExponential(1);
  return COMPACT.format(value);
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
export const stretched_svg = (kind, label, inside) =>
  svg("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", class: kind, role: kind === "lane" ? "group" : "img", "aria-label": label }, ...inside);

/**
 * @param {number} from_ms
 * @param {number} to_ms
 */
function times(from_ms, to_ms) {
  const minutes = (to_ms - from_ms) / 60_000;
  const label = (/** @type {number} */ ms, /** @type {number} */ i, /** @type {number[]} */ all) => {
    if (minutes > 4 * 1440) return DAY.format(ms);
    const is_new_day = new Date(ms).toDateString() !== new Date(all[i - 1] ?? Date.now()).toDateString();
    return `${is_new_day ? `${DAY.format(ms)} ` : ""}${(minutes < 5 ? SECOND : MINUTE).format(ms)}`;
  };
  return make("div.times", ...[from_ms, (from_ms + to_ms) / 2, to_ms].map((ms, i, all) => make("span", label(ms, i, all))));
}

/**
 * Lets the user zoom by dragging across a graph; see `zoom.js`.
 * @param {SVGElement} chart
 * @param {number} from_ms
 * @param {number} to_ms
 */
function zoomable(chart, from_ms, to_ms) {
  Object.assign(chart.dataset, { from: from_ms, to: to_ms });
  return chart;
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
 * Returns the points of each line as its time, and its lower and upper edge after stacking.
 * @param {Line[]} lines
 * @returns {[number, number, number][][]}
 */
function stacked(lines) {
  /** The height of each stack at each time. @type {Map<string, Map<number, number>>} */
  const stacks = new Map(lines.flatMap(({ stack }) => (stack ? [[stack.key, new Map()]] : [])));
  const edges = lines.map(({ points, stack, negative }) => {
    const heights = stack && stacks.get(stack.key);
    return points.map(([at, value]) => {
      const floor = heights?.get(at) ?? 0;
      const top = floor + (negative ? -value : value);
      heights?.set(at, top);
      return /** @type {[number, number, number]} */ ([at, floor, top]);
    });
  });
  return edges.map((points, i) => {
    const stack = lines[i]?.stack;
    if (!stack?.is_share) return points;
    return points.map(([at, floor, top]) => {
      const total = (stacks.get(stack.key)?.get(at) || Infinity) * (stack.is_down ? -1 : 1);
      return [at, floor / total, top / total];
    });
  });
}

/**
 * Splits a line where values are missing.
 * @param {[number, number, number][]} points
 * @param {number} step
 */
function unbroken(points, step) {
  /** @type {[number, number, number][][]} */
  const runs = [];
  points.forEach((point, i) => (point[0] - (points[i - 1]?.[0] ?? -Infinity) > 1.5 * step ? runs.push([point]) : runs.at(-1)?.push(point)));
  return runs;
}

/**
 * Hover regions, each with a tooltip that has the highest values within it.
 * @param {Series} found
 * @param {(value: number) => string} unit
 * @param {(metric: Record<string, string>) => string} name_of
 */
export function tooltips({ lines, from, to }, unit, name_of) {
  const width = (to - from) / COLUMNS;
  /** @type {string[][]} */
  const texts = Array.from({ length: COLUMNS }, (_, i) => [format_time((from + (i + 1) * width) * 1000)]);
  for (const { metric, points } of lines) {
    /** @type {Map<number, number>} */
    const peaks = new Map();
    for (const [at, value] of points) {
      const column = Math.ceil((at - from) / width) - 1;
      peaks.set(column, Math.max(value, peaks.get(column) ?? -Infinity));
    }
    for (const [column, peak] of peaks) texts[column]?.push(`${name_of(metric)} up to ${unit(peak)}`);
  }
  return texts.map((text, i) => svg("rect", { x: ((i * WIDTH) / COLUMNS).toFixed(1), width: (WIDTH / COLUMNS).toFixed(1), height: HEIGHT, class: "column" }, svg("title", {}, text.join("\n"))));
}

/**
 * @param {Mark[]} marks
 * @param {number} from
 * @param {number} to
 */
function draw_marks(marks, from, to) {
  const placed = marks.map((mark) => ({ ...mark, left: (mark.at_ms / 1000 - from) / (to - from) })).filter(({ left }) => left >= 0 && left <= 1);
  /** @type {HTMLElement[]} */
  const drawn = [];
  let [last_mark, last_label] = [Infinity, Infinity];
  // The latest comes first, so that it always has its label.
  for (const { label, words, left, at_ms } of placed.sort((a, b) => b.left - a.left)) {
    const tooltip = escape_bidi(`${format_time(at_ms)} ${words}`);
    if (drawn[0] && last_mark - left < MARK_GAP) {
      drawn[0].title += `\n${tooltip}`;
      continue;
    }
    const has_room = last_label - left >= LABEL_GAP;
    [last_mark, last_label] = [left, has_room ? left : last_label];
    drawn.unshift(styled(make_with("span.release", { title: tooltip }, has_room ? make("span", label) : ""), { left: `${(100 * left).toFixed(1)}%` }));
  }
  return drawn;
}

/** Gives a chart its axes and its marks. @type {(axis: Node, chart: SVGElement, from: number, to: number, marks: Mark[]) => HTMLElement} */
export const framed = (axis, chart, from, to, marks) =>
  make("div.plot", axis, make("div.canvas", zoomable(chart, from * 1000, to * 1000), ...draw_marks(marks, from, to)), times(from * 1000, to * 1000));

/**
 * Lines over time; where values are missing a line has a gap.
 * @param {Series} found
 * @param {(value: number) => string} unit
 * @param {(metric: Record<string, string>) => string} name_of
 * @param {PlotOptions} options
 */
export function plot({ lines, from, to, step }, unit, name_of, { base = unit === size ? 1024 : 1000, min, max, flat_max = 2, limits = [], marks = [], lines_max = LINES } = {}) {
  const shown = lines.slice(0, lines_max);
  const edges = stacked(shown);
  const values = edges.flatMap((points) => points.map((point) => point[2]));
  const is_share = shown.some(({ stack }) => stack?.is_share);
  const [depth, height] = [round_up(-Math.min(0, ...values), base), round_up(Math.max(0, ...values), base)];
  // With values on both sides, the middle line is zero.
  const least = (is_share ? -Number(shown.some(({ stack }) => stack?.is_down)) : min) ?? 0 - (depth && Math.max(depth, height));
  const fitted = height ? Math.max(height, min === undefined ? depth : 0) : least < 0 ? 0 : flat_max;
  const most = [is_share ? 1 : max, fitted].find((end) => end !== undefined && end > least) ?? least + 1;
  const x = (/** @type {number} */ at) => (((at - from) / (to - from)) * WIDTH).toFixed(1);
  const y = (/** @type {number} */ value) => (1 + (1 - (value - least) / (most - least)) * (HEIGHT - 2)).toFixed(1);
  const level = (/** @type {number} */ value, /** @type {string} */ kind) => svg("line", { x1: 0, x2: WIDTH, y1: y(value), y2: y(value), class: kind });
  const ticks = [most, (most + least) / 2, least];
  const visible_limits = limits.filter((limit) => !is_share && limit.from > least && limit.from <= most);
  const paths = shown.flatMap(({ metric, color, filled }, i) => {
    const runs = unbroken(edges[i] ?? [], step);
    const tops = runs.map((run) => `M${run.map(([at, , top]) => `${x(at)} ${y(top)}`).join("L")}h0`);
    const area = () => runs.map((run, k) => `${tops[k]}L${run.map(([at, floor]) => `${x(at)} ${y(floor)}`).reverse().join("L")}Z`).join("");
    const palette = `c${(color ?? i) % 8}`;
    return [...(filled ? [svg("path", { d: area(), class: `area ${palette}` })] : []), svg("path", { d: tops.join(""), class: `line ${palette}`, "data-name": name_of(metric) })];
  });
  const backdrop = [...ticks.map((value) => level(value, "grid")), ...visible_limits.map((limit) => styled(level(limit.from, "limit"), { "--c": limit.color }))];
  const chart = stretched_svg("", "Values over time; the last ones are below", [...backdrop, ...paths, ...tooltips({ lines: shown, from, to, step }, unit, name_of)]);
  Object.assign(chart.dataset, { least, most });
  const axis = make("div.values", ...ticks.map((value) => make("span", (is_share ? UNITS.part : unit)(value || 0))));
  return framed(axis, chart, from, to, marks);
}

/**
 * Stacked bars of equal width.
 * @param {{layers: number[], words: string}[]} bars
 * @param {string[]} classes of the layers, from the bottom
 * @param {number} from_ms
 * @param {number} to_ms
 */
export function bar_plot(bars, classes, from_ms, to_ms) {
  const most = Math.max(2, round_up(Math.max(...bars.map(({ layers }) => layers.reduce((a, b) => a + b, 0))), 1000));
  const width = WIDTH / bars.length;

  const shapes = bars.flatMap(({ layers, words }, i) => {
    let top = HEIGHT;
    const parts = layers.flatMap((value, layer) => {
      // One failure among thousands must still be seen.
      const height = value && Math.max(1.5, (value / most) * HEIGHT);
      top -= height;
      return height ? [svg("rect", { x: ((i + 0.06) * width).toFixed(1), y: top.toFixed(1), width: (0.88 * width).toFixed(1), height: height.toFixed(1), class: classes[layer] ?? "" })] : [];
    });
    return [...parts, svg("rect", { x: (i * width).toFixed(1), width: width.toFixed(1), height: HEIGHT, class: "column" }, svg("title", {}, words))];
  });

  const grid = [0, HEIGHT / 2, HEIGHT].map((y) => svg("line", { x1: 0, x2: WIDTH, y1: y, y2: y, class: "grid" }));
  const axis = make("div.values", ...[most, most / 2, 0].map((value) => make("span", short(value))));
  return make("div.plot", axis, make("div.canvas", zoomable(stretched_svg("", "Counts over time", [...grid, ...shapes]), from_ms, to_ms)), times(from_ms, to_ms));
}

/**
 * Formats a line's last value, or says when the line has ended, since that value would pass for the current one.
 * @type {(points: [number, number][], period: {to: number, step: number}, format: (value: number) => string) => string}
 */
export function last_value(points, { to, step }, format) {
  const [at, value] = points.at(-1) ?? [];
  if (at === undefined || value === undefined) return "no data";
  return to - at > Math.max(1.5 * step, ENDED_AFTER_S) ? `no data since ${format_time(1000 * at)}` : format(value);
}

/**
 * The names and last values of a graph's lines.
 * @param {{name: string, value: string, color?: number}[]} entries
 * @param {number} total the number of series, including those that are not drawn
 */
export function legend(entries, total) {
  const shown = entries.map(({ name, value, color }, i) => make("span", make(`span.mark.c${(color ?? i) % 8}`), make("span.quiet", `${abbreviate(name)} `), value));
  return make("p.legend", total > LINES ? make("span.warn", `${LINES} of ${total} series`) : "", ...shown);
}

/**
 * A series' name and labels, as in PromQL; empty if it has none.
 * @param {Record<string, string>} metric
 */
export function series_name({ __name__: name = "", ...labels }, separator = ", ") {
  const inside = Object.entries(labels).map(([key, value]) => `${key}=${JSON.stringify(value)}`);
  return inside.length ? `${name}{${inside.join(separator)}}` : name;
}

/**
 * Converts a query's result, and drops the values that are not finite.
 * @param {{metric: Record<string, string>, values?: [number, string][], value?: [number, string]}[]} result
 * @returns {Line[]}
 */
function to_lines(result) {
  const lines = result.map(({ metric, value, values = value ? [value] : [] }) => {
    const points = values.map(([time, text]) => /** @type {[number, number]} */ ([time, Number(text)]));
    return { metric, points: points.filter((point) => Number.isFinite(point[1])) };
  });
  return lines.filter(({ points }) => points.length);
}

/**
 * @param {{metric: Record<string, string>, histograms?: [number, {buckets?: [number, string, string, string][]}][]}[]} result
 * @returns {Line[]}
 */
function to_buckets(result) {
  return result.flatMap(({ metric, histograms = [] }) => {
    /** @type {Map<string, [number, number][]>} */
    const by_bound = new Map();
    for (const [at, { buckets = [] }] of histograms) {
      for (const [, , le, count] of buckets) if (!by_bound.get(le)?.push([at, Number(count)])) by_bound.set(le, [[at, Number(count)]]);
    }
    return [...by_bound].map(([le, points]) => ({ metric: { ...metric, le }, points }));
  });
}

/** Says what an answer may lack. @param {{warnings: string[], coverage?: {range_ms: number, covered_ms: number}}} answer */
const warnings_of = ({ warnings, coverage }) =>
  coverage ? [`The data covers only ${duration(coverage.covered_ms)} of the query's range of ${duration(coverage.range_ms)}`, ...warnings] : warnings;

/**
 * Runs an instant query. Each line has one point.
 * @param {string} query
 * @param {number | null} at Unix time in ms, or `null` for now
 */
export async function instant_answer(query, at) {
  const answer = await fetch_query("query", at === null ? { query } : { query, time: String(at / 1000) });
  const { resultType, result } = answer;
  return { lines: to_lines(resultType === "scalar" || resultType === "string" ? [{ metric: {}, value: result }] : result), warnings: warnings_of(answer) };
}

/** Like `instant_answer`, but returns only the lines. @type {(query: string, at: number | null) => Promise<Line[]>} */
export const instant = async (query, at) => (await instant_answer(query, at)).lines;

/**
 * Runs a range query for the route's time range. `$w` stands for a window that suits the step.
 * @param {string} promql
 * @param {Route & {application?: string}} route
 * @returns {Promise<Series>}
 */
export async function series(promql, { at, range_s, application }, step = Math.max(1, Math.round(range_s / POINTS))) {
  const to = Math.floor((at ?? Date.now()) / 1000);
  // The last step falls on the end of the range.
  const start = to - Math.floor(range_s / step) * step;
  const params = { query: windowed(promql, range_s), start: String(start), end: String(to), step: String(step) };
  const answer = await fetch_query("query_range", application ? { ...params, for_application: application } : params);
  return { lines: to_lines(answer.result), buckets: to_buckets(answer.result), warnings: warnings_of(answer), from: to - range_s, to, step };
}

/**
 * @param {string} promql
 * @param {number} range_s
 */
const windowed = (promql, range_s) => promql.replaceAll("[$w]", `[${Math.max(20, Math.round((2 * range_s) / POINTS))}s]`);

/**
 * Graphs with headings that link to their queries.
 * @param {Route & {application?: string}} route with an application, only its series are read
 * @param {[string, string, Unit][]} wanted heading, PromQL, unit
 * @param {(metric: Record<string, string>) => string} name_of
 * @param {Mark[]} marks
 * @param {(metric: Record<string, string>) => number | undefined} color_of a line's index in the palette, if it has a fixed one
 */
export function charts(route, wanted, name_of = (metric) => Object.values(metric).join(" "), marks = [], color_of = () => undefined) {
  const every_ms = Math.max(GRAPHS_EVERY_MS, (route.range_s * 1000) / POINTS);
  const one = (/** @type {[string, string, Unit]} */ [heading, promql, unit]) => {
    const { value, why } = cached(`${promql} ${route.at} ${route.range_s} ${route.application}`, every_ms, () => series(promql, route));
    const params = { find: windowed(promql, route.range_s), at: String(route.at ?? ""), range: String(route.range_s) };
    const head = make("h2", heading, " ", make("span.sure", link_to("query", "", "query", params)));
    if (!value?.lines.length) return make(why || value ? "section" : "section.loading", head, quiet(why ?? (value ? "No data." : "…")));
    value.lines.sort((a, b) => name_of(a.metric).localeCompare(name_of(b.metric)));
    value.lines.forEach((line, i) => (line.color = color_of(line.metric) ?? i));
    const entries = value.lines.slice(0, LINES).map(({ metric, points, color = 0 }) => ({ color, name: name_of(metric), value: last_value(points, value, UNITS[unit]) }));
    return make("section", head, plot(value, UNITS[unit], name_of, { marks, flat_max: unit === "part" ? 0.02 : 2 }), legend(entries, value.lines.length));
  };
  return make("div.charts", ...wanted.map(one));
}

/**
 * States over time, with one lane per item. Unknown periods stay empty.
 * @param {Pick<Route, "at" | "range_s">} route
 * @param {[import("./base.js").Part, Span[]][]} all
 * @param {Mark[]} marks
 */
export function lanes({ at, range_s }, all, marks = []) {
  const to_ms = at ?? Date.now();
  const from_ms = to_ms - range_s * 1000;
  const x = (/** @type {number} */ ms) => Math.round(Math.min(1, Math.max(0, (ms - from_ms) / (to_ms - from_ms))) * (WIDTH - 1));
  const span = (/** @type {Span} */ { from_ms: begin, until_ms, kind, words, href, color = "" }) => {
    const where = { x: x(begin), width: Math.max(0.5, x(until_ms) - x(begin)), height: HEIGHT, class: kind };
    const made = styled(svg("rect", where, svg("title", {}, `${format_time(begin)} ${words}`)), { color });
    return href ? svg("a", { href, tabindex: -1, "aria-label": `${format_time(begin)} ${words}` }, made) : made;
  };
  const rows = all.flatMap(([name, spans]) => {
    const within = spans.filter((one) => one.until_ms >= from_ms && one.from_ms <= to_ms);
    return [make("span.name", name), zoomable(stretched_svg("lane", "States over time; the lists on this page have the same data", within.map(span)), from_ms, to_ms)];
  });
  const notches = draw_marks(marks, from_ms / 1000, to_ms / 1000);
  return make("div.plot.lanes", ...(notches.length ? [make("span"), make("div.canvas", ...notches)] : []), ...rows, times(from_ms, to_ms));
}
