// @ts-check
// A dashboard's variables: their options, their selected values, and their expansion in queries and titles.

import { error_message, fetch_json } from "./api.js";
import { make, make_with } from "./base.js";
import { objects, pattern, text } from "./grafana.js";
import { instant, series_name } from "./graph.js";
import { match_all } from "./patterns.js";

/**
 * `values`: the selection, with "All" expanded. `all_value`: what stands for "All" in queries, if that is selected.
 * `is_regex`: whether queries use it in a regular expression.
 * @typedef {{name: string, label: string, type: string, hidden: boolean, options: [string, string][], selected: string,
 *   values: string[], all_value: string, is_regex: boolean, error: string}} Variable
 * @typedef {Map<string, Pick<Variable, "values" | "all_value" | "is_regex">>} Scope
 * @typedef {import("./base.js").Route} Route
 */

const ALL = "$__all";
/** Maximum options of a variable. */
const OPTIONS_MAX = 1000;
/** The scrape interval that `$__rate_interval` assumes, as Grafana does by default. */
const SCRAPE_S = 15;
const REFERENCE = /\$(\w+)|\$\{(\w+)(?::([^}]*))?\}|\[\[(\w+)(?::(\w+))?\]\]/g;

/** @param {string} value */
export const escape_regex = (value) => value.replace(/[\\^$*+?.()|[\]{}]/g, "\\$&");
/** @param {string} value */
export const escape_string = (value) => JSON.stringify(value).slice(1, -1).replaceAll("'", "\\x27");
/** @param {string} value */
export const constant = (value) => ({ values: [value], all_value: "", is_regex: false });

/**
 * Expands the variables in a query. Unknown names stay, since `$1` may belong to `label_replace`.
 * @param {string} query
 * @param {Scope} scope
 */
export function expand_query(query, scope) {
  return query.replace(REFERENCE, (whole, bare, braced, format, bracketed, bracketed_format) => {
    const variable = scope.get(bare ?? braced ?? bracketed);
    if (!variable) return whole;
    const { values, all_value, is_regex } = variable;
    const how = format ?? bracketed_format ?? "";
    if (all_value) return all_value;
    if (["raw", "csv", "text", "pipe"].includes(how)) return values.join(how === "pipe" ? "|" : ",");
    if (!is_regex && how !== "regex") return escape_string(values[0] ?? "");
    const alternatives = values.map((value) => escape_string(escape_regex(value))).join("|");
    return values.length > 1 ? `(${alternatives})` : alternatives;
  });
}

/**
 * Expands the variables in a title or legend.
 * @param {string} template
 * @param {Scope} scope
 */
export function expand_text(template, scope) {
  return template.replace(REFERENCE, (whole, bare, braced, _, bracketed) => {
    const variable = scope.get(bare ?? braced ?? bracketed);
    return !variable ? whole : variable.all_value ? "All" : variable.values.join(", ");
  });
}

/**
 * Returns a scope with Grafana's variables for the time range and the step.
 * @param {Scope} scope
 * @param {number} range_s
 * @param {number} step_s
 * @returns {Scope}
 */
export function with_time(scope, range_s, step_s) {
  const rate_s = Math.max(step_s + SCRAPE_S, 4 * SCRAPE_S);
  const own = { __auto: `${step_s}s`, __interval: `${step_s}s`, __interval_ms: step_s * 1000, __rate_interval: `${rate_s}s`, __rate_interval_ms: rate_s * 1000, __range: `${range_s}s`, __range_s: range_s, __range_ms: range_s * 1000 };
  const all = new Map(scope);
  for (const [name, value] of Object.entries(own)) all.set(name, constant(String(value)));
  // An interval that is set to `auto`, and the name that Grafana once had for the step.
  for (const [name, { values }] of scope) if (values[0]?.startsWith("$__auto")) all.set(name, constant(own.__rate_interval));
  if (!all.has("interval")) all.set("interval", constant(own.__interval));
  return all;
}

/**
 * Runs the query of a variable.
 * @param {string} query
 * @param {Route} route
 * @returns {Promise<string[]>}
 */
async function query_options(query, { at, range_s }) {
  const end = (at ?? Date.now()) / 1000;
  /** @type {(path: string, selector?: string) => Promise<string[]>} */
  const list = async (path, selector) => {
    const params = new URLSearchParams({ start: String(end - range_s), end: String(end), ...(selector?.trim() ? { "match[]": selector } : {}) });
    return (await fetch_json(`/api/v1/${path}?${params}`)).data;
  };
  const [, name, argument = ""] = /^\s*(label_values|label_names|metrics|query_result)\s*\((.*)\)\s*$/s.exec(query) ?? [];
  if (name === "label_names") return list("labels", argument);
  if (name === "metrics") {
    const names = await list("label/__name__/values");
    const matches = await match_all(new RegExp(argument), names);
    return names.filter((_, i) => matches[i]);
  }
  if (name === "label_values") {
    const [, selector, label = ""] = /^(?:(.*),)?\s*([\w.]+)\s*$/s.exec(argument) ?? [];
    return list(`label/${label}/values`, selector);
  }
  const found = await instant(name ? argument : query, at);
  return found.map(({ metric, points }) => series_name(metric, ",") + (name ? ` ${points[0]?.[1]} ${Math.round(end * 1000)}` : ""));
}

/**
 * Returns a variable's options as values and labels.
 * @param {any} raw
 * @param {Scope} scope the variables before it
 * @param {Route} route
 * @returns {Promise<[string, string][]>}
 */
async function options_of(raw, scope, route) {
  const query = text(raw.query?.query ?? raw.query);
  if (raw.type === "custom" || raw.type === "interval") {
    const items = query.split(/(?<!\\),/).map((item) => item.replaceAll("\\,", ",").trim().split(" : "));
    return [...(raw.auto ? [["auto", "$__auto"]] : []), ...items].map(([label = "", value = label]) => [value, label]);
  }
  if (raw.type !== "query") return [[query, query]];
  const found = await query_options(expand_query(query, with_time(scope, route.range_s, SCRAPE_S)), route);
  const matches = text(raw.regex) ? await match_all(pattern(expand_text(text(raw.regex), scope)), found) : undefined;
  /** @type {Map<string, string>} */
  const options = new Map();
  found.forEach((whole, i) => {
    const match = matches?.[i];
    const value = match?.groups["value"] ?? match?.first ?? whole;
    if (match || !matches) options.set(value, match?.groups["text"] ?? value);
  });
  const sorted = [...options].sort((a, b) => a[1].localeCompare(b[1], "en", { numeric: true }));
  // Grafana's even sort modes are descending.
  return (raw.sort > 0 && raw.sort % 2 === 0 ? sorted.reverse() : sorted).slice(0, OPTIONS_MAX);
}

/**
 * Loads a dashboard's variables in order, since each may depend on those before it. The selection comes from the URL,
 * else from the dashboard, else it is the first option.
 * @param {any} dashboard
 * @param {Route} route
 */
export async function load_variables(dashboard, route) {
  /** @type {Map<string, Variable>} */
  const all = new Map();
  // All queries go to this cluster, whatever data source is chosen.
  for (const raw of objects(dashboard.templating?.list).filter(({ type }) => type !== "datasource" && type !== "adhoc")) {
    const [name, type] = [text(raw.name), text(raw.type)];
    const loaded = await options_of(raw, all, route).catch(error_message);
    const known = typeof loaded === "string" ? [] : loaded;
    /** @type {[string, string][]} */
    const options = raw.includeAll ? [[ALL, "All"], ...known] : known;
    const saved = [raw.current?.value].flat().map(text);
    const wanted = route.params.has(`var-${name}`) ? [route.params.get(`var-${name}`) ?? ""] : type === "constant" ? [] : saved;
    const valid = wanted.filter((value) => (type === "textbox" ? value : options.some(([option]) => option === value)));
    const chosen = valid.length ? valid : [options[0]?.[0] ?? ""];
    const is_all = chosen.includes(ALL);
    const selected = chosen.join(" + ");
    if (chosen.length > 1) options.unshift([selected, selected]);
    all.set(name, {
      name,
      label: text(raw.label) || name,
      type,
      hidden: raw.hide === 2 || type === "constant",
      options,
      selected,
      values: is_all ? known.map(([value]) => value) : chosen,
      all_value: is_all ? expand_query(text(raw.allValue), all) || (known.length === OPTIONS_MAX ? ".*" : "") : "",
      is_regex: Boolean(raw.multi || raw.includeAll),
      error: typeof loaded === "string" ? loaded : "",
    });
  }
  return all;
}

/** A control that sets a variable in the URL. @param {Variable} variable */
export function variable_control({ name, label, type, options, selected }) {
  const attributes = { "data-param": `var-${name}` };
  if (type === "textbox") return make("label", label, make_with("input", { ...attributes, type: "text", value: selected }));
  const option = (/** @type {[string, string]} */ [value, shown]) => make_with("option", value === selected ? { value, selected: "" } : { value }, shown);
  return make("label", label, make_with("select", attributes, ...(options.length ? options.map(option) : [option(["", "(no values)"])])));
}
