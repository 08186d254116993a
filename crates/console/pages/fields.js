// @ts-check
// How a dashboard shows one series or column: its name, unit, value mappings and threshold colours.

import { finite, objects, pattern, text } from "./grafana.js";
import { match } from "./patterns.js";
import { formatter } from "./units.js";

/**
 * @typedef {import("./grafana.js").Field} Field
 * @typedef {import("./grafana.js").Panel} Panel
 */

/** Grafana's named colours, in shades that suit both themes. @type {Record<string, string>} */
const COLORS = { green: "#2f9e57", red: "#e0463a", orange: "#e08422", yellow: "#c9a000", blue: "#3583dd", purple: "#a263bd" };

/**
 * Applies a panel's transformations to a field's name. Returns `null` if they remove the field.
 * @param {Panel} panel
 * @param {string} original
 */
export function transformed_name({ transformations }, original) {
  let name = original;
  for (const { id, options } of transformations) {
    const has = (/** @type {any} */ set) => Boolean(set?.names?.includes(name) || (set?.pattern && match(pattern(text(set.pattern)), name)));
    if (id === "organize") {
      const included = Object.keys(options?.includeByName ?? {});
      if (options?.excludeByName?.[name] === true || (included.length && !included.includes(name))) return null;
      name = text(options?.renameByName?.[name]) || name;
    } else if (id === "filterFieldsByName") {
      if (has(options?.exclude) || ((options?.include?.names?.length || options?.include?.pattern) && !has(options.include))) return null;
    } else if (id === "renameByRegex") {
      name = match(pattern(text(options?.regex)), name, text(options?.renamePattern))?.replaced ?? name;
    }
  }
  return name;
}

/**
 * Returns a panel's options for one field, with the overrides that match it.
 * @param {Panel} panel
 * @param {string} name
 * @param {string} query the ID of its query
 * @returns {Field}
 */
export function field_of(panel, name, query) {
  const field = { ...panel.field, custom: { ...panel.field.custom } };
  for (const { matcher: { id: kind, options } = {}, properties } of panel.overrides) {
    const by_name = (kind === "byName" && options === name) || (kind === "byRegexp" && match(pattern(text(options)), name));
    if (!by_name && !(kind === "byFrameRefID" && options === query)) continue;
    for (const { id, value } of objects(properties)) {
      const [target, key] = text(id).startsWith("custom.") ? [field.custom, text(id).slice("custom.".length)] : [field, text(id)];
      Object.assign(target, { [key]: value });
    }
  }
  return { ...field, custom: field.custom ?? {}, unit: text(field.unit), decimals: finite(field.decimals), min: finite(field.min), max: finite(field.max) };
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
function mapping_of({ mappings }, value) {
  const is_within = (/** @type {any} */ { from, to } = {}) => typeof value === "number" && value >= (finite(from) ?? -Infinity) && value <= (finite(to) ?? Infinity);
  for (const one of objects(mappings)) {
    const { type, options } = one;
    if (type === "value" && Object.hasOwn(options ?? {}, String(value))) return options[String(value)];
    if (type === "range" && is_within(options)) return options?.result;
    if (type === "special" && value === undefined && text(options?.match).startsWith("null")) return options.result;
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

/**
 * Reduces a series to one value.
 * @param {[number, number][]} points
 * @param {string} calc the name of Grafana's calculation
 */
export function reduce(points, calc) {
  const values = points.map(([, value]) => value);
  const [first = 0, last, sum] = [values[0], values.at(-1), values.reduce((a, b) => a + b, 0)];
  if (last === undefined) return undefined;
  const [min, max] = [Math.min(...values), Math.max(...values)];
  const delta = values.reduce((total, value, i) => total + (value >= (values[i - 1] ?? value) ? value - (values[i - 1] ?? value) : value), 0);
  const results = { last, lastNotNull: last, first, firstNotNull: first, min, max, sum, delta, mean: sum / values.length, count: values.length, range: max - min, diff: last - first };
  const found = Object.entries(results).find(([name]) => name === calc);
  if (!found) throw new Error(`the calculation ${calc} is not supported`);
  return found[1];
}
