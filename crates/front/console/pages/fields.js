// @ts-check
// How a dashboard shows one series or column: its name, unit, value mappings and threshold colours.

import { calculation, is_named, title_of } from "./frames.js";
import { finite, list, objects, pattern, text } from "./grafana.js";
import { match } from "./patterns.js";
import { formatter } from "./units.js";

/**
 * @typedef {import("./grafana.js").Field} Field
 * @typedef {import("./grafana.js").Panel} Panel
 * @typedef {import("./frames.js").Column} Column
 */

/** Grafana's named colours, in shades that suit both themes. @type {Record<string, string>} */
const COLORS = { green: "#2f9e57", red: "#e0463a", orange: "#e08422", yellow: "#c9a000", blue: "#3583dd", purple: "#a263bd" };

/** The properties of an override that are obeyed, or that change no value. Those under `custom` belong to the panel's type. */
const PROPERTIES = /^(custom\..*|unit|decimals|min|max|displayName|noValue|mappings|color|thresholds|links|actions|description|filterable|unitScale)$/;
/** @type {Record<string, (a: number, b: number) => boolean>} */
const COMPARISONS = { eq: (a, b) => a === b, neq: (a, b) => a !== b, lt: (a, b) => a < b, lte: (a, b) => a <= b, gt: (a, b) => a > b, gte: (a, b) => a >= b };

/**
 * @param {Column} column
 * @param {any} options
 */
function matches_value({ type, values }, { reducer, op, value }) {
  if (type === "time") return false;
  if (reducer === "allIsNull") return values.every((one) => one === null);
  if (reducer === "allIsZero") return values.includes(0) && values.every((one) => !one);
  const reduced = calculation(text(reducer)).of(values);
  return typeof reduced === "number" && Object.hasOwn(COMPARISONS, op) && Boolean(COMPARISONS[op]?.(reduced, Number(value)));
}

/**
 * Returns whether an override applies to a column, or `undefined` if its matcher is not supported.
 * @param {import("./grafana.js").Override["matcher"]} matcher
 * @param {Column} column
 * @param {string} query the ID of its query
 * @param {string} renamed the name that earlier overrides have given it, if any
 */
function applies({ id, options } = {}, column, query, renamed) {
  const has_name = (/** @type {unknown} */ name) => is_named(column, name) || (renamed !== "" && name === renamed);
  if (id === "byName") return has_name(options);
  if (id === "byNames") return list(options?.names).some(has_name) !== (options?.mode === "exclude");
  if (id === "byRegexp") return Boolean(match(pattern(text(options)), title_of(column)));
  if (id === "byFrameRefID") return options === query;
  if (id === "byType") return options === column.type;
  return id === "byValue" ? matches_value(column, options ?? {}) : undefined;
}

/**
 * Returns a panel's options for one column, with the overrides that match it.
 * @param {Panel} panel
 * @param {Column} column
 * @param {string} query the ID of its query
 * @param {Set<string>} differences receives what is ignored
 * @returns {Field}
 */
function field_of(panel, column, query, differences) {
  // The panel's default name does not replace one that a transformation has given.
  const field = { ...panel.field, displayName: column.title ?? panel.field.displayName, custom: { ...panel.field.custom } };
  for (const { matcher, properties } of panel.overrides) {
    const is_applied = applies(matcher ?? {}, column, query, text(field.displayName));
    if (is_applied === undefined) differences.add(`an override with the matcher ${text(matcher?.id)} is ignored`);
    for (const { id, value } of is_applied ? objects(properties) : []) {
      const [target, key] = text(id).startsWith("custom.") ? [field.custom, text(id).slice("custom.".length)] : [field, text(id)];
      if (key === "hideFrom.viz") field.custom.hideFrom = { ...field.custom.hideFrom, viz: value };
      else if (PROPERTIES.test(text(id))) Object.assign(target, { [key]: value });
      else differences.add(`the override of ${text(id)} is ignored`);
    }
  }
  return { ...field, unit: text(field.unit), decimals: finite(field.decimals), min: finite(field.min), max: finite(field.max) };
}

/**
 * Returns the columns of a frame that are not hidden, each with its options and its final name.
 * @param {Panel} panel
 * @param {import("./frames.js").Frame} frame
 * @param {Set<string>} differences receives what is ignored
 */
export function shown_columns(panel, { columns, query }, differences) {
  return columns.flatMap((column) => {
    const field = field_of(panel, column, query, differences);
    const name = text(field.displayName).replace(/\$\{__field\.labels\.(\w+)\}/g, (_, label) => text(column.labels?.[label]));
    // Before Grafana 8, `viz` was called `graph`.
    const is_hidden = field.custom.hideFrom?.viz ?? field.custom.hideFrom?.graph;
    return is_hidden ? [] : [{ column, field, name: name && !name.includes("${") ? name : title_of(column) }];
  });
}

/** Returns a CSS colour for one of Grafana's, or nothing. @param {unknown} color */
function css_color(color) {
  const name = text(color).replace(/^(super-light|light|semi-dark|dark)-/, "");
  return Object.hasOwn(COLORS, name) ? (COLORS[name] ?? "") : /^(#|rgb)/.test(name) && CSS.supports("color", name) ? name : "";
}

/**
 * Returns the text and colour that a value is mapped to, if any.
 * @param {Field} field
 * @param {number | string | undefined} value
 * @returns {{text?: string, color?: string} | undefined}
 */
export function mapping_of({ mappings }, value) {
  const is_within = (/** @type {any} */ { from, to } = {}) => typeof value === "number" && value >= (finite(from) ?? -Infinity) && value <= (finite(to) ?? Infinity);
  for (const one of objects(mappings)) {
    const { type, options } = one;
    if (type === "value" && Object.hasOwn(options ?? {}, String(value))) return options[String(value)];
    if (type === "range" && is_within(options)) return options?.result;
    if (type === "special" && value === undefined && text(options?.match).startsWith("null")) return options.result;
    const found = type === "regex" && typeof value === "string" && match(pattern(text(options?.pattern)), value, text(options?.result?.text));
    if (found) return { ...options.result, text: options.result?.text && found.replaced };
    // Legacy mappings have no `options`.
    if (!options && (text(one.value) ? text(one.value) === String(value ?? null) : finite(one.from) !== undefined && is_within(one))) return one;
  }
  return undefined;
}

/**
 * Formats a value.
 * @param {Field} field
 * @param {number | string | undefined} value
 */
export function display(field, value) {
  const mapped = text(mapping_of(field, value)?.text);
  if (mapped || typeof value !== "number") return mapped || (value ?? (text(field.noValue) || "No data")).toString();
  return text(field.prefix) + formatter(field.unit ?? "")(value, field.decimals) + text(field.suffix);
}

/**
 * Returns the range of a gauge.
 * @param {Field} field
 * @param {number} highest the highest value in the panel
 */
export const range_of = ({ min = 0, max, unit }, highest) => ({ min, max: max ?? (unit === "percent" ? 100 : unit === "percentunit" ? 1 : highest) });

/**
 * Returns the thresholds in ascending order, as absolute values.
 * @param {Field} field
 * @param {number} highest the highest value in the panel
 */
export function thresholds_of(field, highest) {
  const { min, max } = range_of(field, highest);
  const absolute = (/** @type {number} */ limit) => (field.thresholds?.mode === "percentage" ? min + ((max - min) * limit) / 100 : limit);
  const steps = objects(field.thresholds?.steps).map(({ value, color }) => ({ from: finite(value) === undefined ? -Infinity : absolute(Number(value)), color: css_color(color) }));
  return steps.sort((a, b) => (a.from < b.from ? -1 : Number(a.from > b.from)));
}

/**
 * Returns the colour of a value, or nothing.
 * @param {Field} field
 * @param {number | string | undefined} value
 * @param {number} highest the highest value in the panel
 */
export function color_of(field, value, highest) {
  const mapped = css_color(mapping_of(field, value)?.color);
  if (mapped || typeof value !== "number") return mapped;
  if (field.color?.mode === "fixed") return css_color(field.color.fixedColor);
  const steps = thresholds_of(field, highest);
  return (steps.filter(({ from }) => value >= from).at(-1) ?? steps[0])?.color ?? "";
}
