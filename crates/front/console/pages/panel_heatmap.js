// @ts-check
// The heatmap panel: a row of cells for each bucket, shaded by its value.

import { make, styled } from "./base.js";
import { shown_columns } from "./fields.js";
import { highest_of, points_of, time_of } from "./frames.js";
import { text } from "./grafana.js";
import { HEIGHT, WIDTH, framed, stretched_svg, svg, tooltips } from "./graph.js";
import { formatter } from "./units.js";

/**
 * `bound`: the upper end of its values; `NaN` if it has only a name. `cells`: by time.
 * @typedef {{name: string, bound: number, cells: Map<number, number>}} Bucket
 * @typedef {{name: string, bound: number, points: [number, number][]}} Source
 */

const ROWS_MAX = 60;
/** The number of buckets into which plain values are counted. */
const CALCULATED_ROWS = 20;
const SHADES = 10;
const LABELS_MAX = 6;

/** @param {string} name */
export const bound_of = (name) => (/^\+?inf/i.test(name) ? Infinity : name.trim() ? Number(name) : NaN);

/** @type {(cells: Bucket["cells"], points: Iterable<[number, number]>) => void} */
function add_to(cells, points) {
  for (const [at, value] of points) cells.set(at, (cells.get(at) ?? 0) + value);
}

/** Takes each series for a bucket. Those with the same bound are summed. @param {Source[]} sources */
function given_buckets(sources) {
  const is_numeric = sources.every(({ bound }) => !Number.isNaN(bound));
  /** @type {Map<string | number, Bucket>} */
  const buckets = new Map();
  for (const { name, bound, points } of sources) {
    const key = is_numeric ? bound : name;
    const bucket = buckets.get(key) ?? { name, bound: is_numeric ? bound : NaN, cells: new Map() };
    add_to(bucket.cells, points);
    buckets.set(key, bucket);
  }

  const all = [...buckets.values()];
  if (!is_numeric) return all;

  // A native histogram may have hundreds of buckets, so neighbours are joined.
  all.sort((a, b) => a.bound - b.bound);
  const size = Math.ceil(all.length / ROWS_MAX);
  return all.flatMap((bucket, i) => {
    const next = (i + 1) % size ? all[i + 1] : undefined;
    if (next) add_to(next.cells, bucket.cells);
    return next ? [] : [bucket];
  });
}

/** Counts the samples of all series in buckets of equal size. @param {Source[]} sources */
function calculated_buckets(sources) {
  const samples = sources.flatMap(({ points }) => points);
  const [low, high] = [-highest_of(samples.map(([, value]) => -value)), highest_of(samples.map(([, value]) => value))];
  const size = (high - low || 1) / CALCULATED_ROWS;

  /** @type {Bucket[]} */
  const buckets = Array.from({ length: CALCULATED_ROWS }, (_, i) => ({ name: "", bound: low + (i + 1) * size, cells: new Map() }));
  for (const [at, value] of samples) {
    const bucket = buckets[Math.min(CALCULATED_ROWS - 1, Math.max(0, Math.ceil((value - low) / size) - 1))];
    if (bucket) add_to(bucket.cells, [[at, 1]]);
  }
  return buckets;
}

/** @type {import("./panels.js").Draw} */
export function heatmap_panel(panel, { frames, from, to, step, marks }, differences) {
  if (!frames.some(time_of)) throw new Error("its data has no time field");
  const sources = frames.flatMap((frame) =>
    shown_columns(panel, frame, differences).filter(({ column }) => column.type === "number").map(({ column, name }) => ({ name, bound: bound_of(column.labels?.["le"] ?? name), points: points_of(frame, column) })));

  const { calculate, yAxis, cellValues } = panel.options;
  if (calculate) differences.add(`it has ${CALCULATED_ROWS} buckets of equal size`);
  const all = calculate ? calculated_buckets(sources) : given_buckets(sources);
  if (all.length > ROWS_MAX) differences.add(`only ${ROWS_MAX} of ${all.length} rows are shown`);

  const [format_bound, format_value] = [formatter(text(yAxis?.unit)), formatter(text(cellValues?.unit) || "short")];
  const rows = all.slice(0, ROWS_MAX).map(({ name, bound, cells }, i) => {
    const label = Number.isNaN(bound) ? name : bound < Infinity ? `≤ ${format_bound(bound)}` : i ? `> ${format_bound(all[i - 1]?.bound ?? 0)}` : "all";
    return { metric: { label }, points: [...cells].filter(([, value]) => value > 0) };
  }).reverse();

  // A path for each shade, since thousands of elements would slow the page down.
  const most = highest_of(rows.flatMap(({ points }) => points.map(([, value]) => value)));
  const [width, height] = [(WIDTH * step) / (to - from), HEIGHT / rows.length];
  const shades = Array.from({ length: SHADES }, () => "");
  rows.forEach(({ points }, row) => {
    for (const [at, value] of points) {
      const left = (WIDTH * (at - step - from)) / (to - from);
      shades[Math.ceil((SHADES * value) / most) - 1] += `M${left.toFixed(2)} ${(row * height).toFixed(2)}h${width.toFixed(2)}v${height.toFixed(2)}h${(-width).toFixed(2)}z`;
    }
  });
  const paths = shades.map((d, i) => styled(svg("path", { d, class: "cells" }), { opacity: (0.15 + (0.85 * i) / (SHADES - 1)).toFixed(2) }));
  const hover = tooltips({ lines: rows, from, to, step }, (value) => format_value(value), ({ label }) => `${label}:`);

  const every = Math.ceil(rows.length / LABELS_MAX);
  const labels = rows.flatMap(({ metric }, row) => (row % every ? [] : [styled(make("span", metric.label), { "grid-row": String(row + 1) })]));
  const axis = styled(make("div.values.buckets", ...labels), { "--rows": String(rows.length) });
  const scale = make("p.legend.scale", "0", make("span"), format_value(most));
  return [framed(axis, stretched_svg("heatmap", "The distribution over time", [...paths, ...hover]), from, to, marks), scale];
}
