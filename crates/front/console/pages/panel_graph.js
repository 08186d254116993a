// @ts-check
// The time series panel.

import { display, shown_columns, thresholds_of } from "./fields.js";
import { highest_of, points_of, time_of } from "./frames.js";
import { text } from "./grafana.js";
import { LINES, last_value, legend, plot } from "./graph.js";
import { formatter, is_binary } from "./units.js";

/**
 * @typedef {import("./grafana.js").Field} Field
 * @typedef {import("./graph.js").Line & {field: Field, name: string}} Styled
 */

/** With more series, areas that are not stacked would hide each other. */
const FILLED_MAX = 4;
/** The palette's grey. */
const REST_COLOR = 7;

/**
 * Returns the stack that a series is in, if any. As in Grafana, series share one only if they agree in its mode and group,
 * in their axis and style, and in whether they mostly point up or down.
 * @param {Field} field
 * @param {[number, number][]} points
 */
function stack_of({ unit, min, max, custom }, points) {
  const { mode, group = "A" } = custom.stacking ?? {};
  if (mode !== "normal" && mode !== "percent") return undefined;
  const is_down = (points.reduce((balance, [, value]) => balance + Math.sign(value), 0) < 0) !== (custom.transform === "negative-Y");
  const style = custom.drawStyle ?? "line";
  const variant = style === "line" ? (custom.lineInterpolation ?? "linear") : style === "bars" ? (custom.barAlignment ?? 0) : "";
  const axis = [unit, min, max, custom.axisSoftMin, custom.axisSoftMax, custom.axisPlacement ?? "auto", custom.axisLabel || "", custom.scaleDistribution?.type ?? "linear"];
  return { key: JSON.stringify([mode, String(group), is_down, style, variant, axis]), is_share: mode === "percent", is_down };
}

/**
 * @param {import("./grafana.js").Panel} panel
 * @param {import("./frames.js").Frame} frame
 * @param {Set<string>} differences
 * @returns {Styled[]}
 */
function lines_of(panel, frame, differences) {
  if (!time_of(frame)) return [];
  return shown_columns(panel, frame, differences).filter(({ column }) => column.type === "number").map(({ column, field, name }) => {
    const { transform, scaleDistribution } = field.custom;
    if (transform && transform !== "negative-Y" && transform !== "constant") differences.add(`the transform ${text(transform)} is ignored`);
    if ((scaleDistribution?.type ?? "linear") !== "linear") differences.add("its axis is linear, not logarithmic");
    const samples = points_of(frame, column);
    /** @type {[number, number][]} */
    const points = transform === "constant" ? samples.map(([at]) => [at, samples[0]?.[1] ?? 0]) : samples;
    return { metric: { name }, name, field, points, stack: stack_of(field, points), negative: transform === "negative-Y" };
  });
}

/**
 * Sums the series that get no line of their own by stack, so that each stack keeps its height.
 * @param {Styled[]} rest
 * @returns {Styled[]}
 */
function sum_stacks(rest) {
  return [...new Set(rest.flatMap(({ stack }) => (stack ? [stack.key] : [])))].slice(0, LINES).flatMap((key) => {
    const own = rest.filter(({ stack }) => stack?.key === key);
    const [first] = own;
    /** @type {Map<number, number>} */
    const sums = new Map();
    for (const { points, negative } of own) for (const [at, value] of points) sums.set(at, (sums.get(at) ?? 0) + (negative === first?.negative ? value : -value));
    const name = `${own.length} more`;
    return first ? [{ ...first, metric: { name }, name, color: REST_COLOR, points: [...sums].sort((a, b) => a[0] - b[0]) }] : [];
  });
}

/** Draws one graph for each unit, where Grafana would use several axes. @type {import("./panels.js").Draw} */
export function graph_panel(panel, { frames, from, to, step, marks }, differences) {
  if (!frames.some(time_of)) throw new Error("its data has no time field");
  const all = frames.flatMap((frame) => lines_of(panel, frame, differences));
  const lines = [...all.slice(0, LINES).map((line, color) => ({ ...line, color })), ...sum_stacks(all.slice(LINES))];
  const axis_of = (/** @type {Styled} */ { field, stack }) => `${Boolean(stack?.is_share)} ${field.unit}`;
  const graphs = [...new Set(lines.map(axis_of))].map((axis) => {
    const own = lines.filter((line) => axis_of(line) === axis).map((line) => ({ ...line, filled: line.field.custom.fillOpacity > 0 && (Boolean(line.stack) || all.length <= FILLED_MAX) }));
    const { unit = "", custom, ...field } = own[0]?.field ?? {};
    const highest = highest_of(own.flatMap(({ points }) => points.map(([, value]) => value)));
    const limits = (custom.thresholdsStyle?.mode ?? "off") === "off" ? [] : thresholds_of({ ...field, unit }, highest);
    // Series with other limits have an axis of their own in Grafana, and must not be cut off here.
    const shared = (/** @type {"min" | "max"} */ end) => (own.every((line) => line.field[end] === field[end]) ? field[end] : undefined);
    const options = { base: is_binary(unit) ? 1024 : 1000, min: shared("min"), max: shared("max"), flat_max: unit === "percentunit" ? 0.02 : 2, limits, marks, lines_max: Infinity };
    return plot({ lines: own, from, to, step }, (value) => formatter(unit)(value), ({ name = "" }) => name, options);
  });
  const entries = lines.filter(({ field }) => !field.custom.hideFrom?.legend).map(({ name, field, points, color }) => ({ name, color, value: last_value(points, { to, step }, (value) => display(field, value)) }));
  return [...graphs, legend(entries, all.length)];
}
