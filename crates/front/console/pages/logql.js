// @ts-check
// Takes LogQL apart and builds it. The query's text is Explore's only state, so clicks and edits can follow each other.

import { escape_bidi, link_to } from "./base.js";

/**
 * A log query: the matchers of its selector, and the stages of its pipeline, each as it is written.
 * @typedef {{matchers: string[], stages: string[]}} LogQuery
 */

/** A string, a comment, or any other character. */
const TOKENS = /"[^"\\]*(?:\\.[^"\\]*)*"|`[^`]*`|#.*|[^]/gu;
const NAME = /^(?!\d)(?:\w|[^\0-\x7f\s\p{Cs}\x85])+$/u;
/** Before `!=`, these names would be read as stages. */
const STAGE_NAMES = /^(json|logfmt|unpack|decolorize)$/i;
/** A filter on text, which cannot set `__error__`. */
const TEXT_FILTER = /^\|(?:[=~]|\s*[^\s"`=!<>]+\s*(?:=~?|![=~]))\s*"[^"\\]*(?:\\.[^"\\]*)*"$/;
/** No event has these as fields. In the selector they spare the nodes whole streams. */
const SELECTED_LABELS = ["kind", "application"];

/** Writes a text as a string literal. JSON's escapes are Go's too, except for half a surrogate pair. @param {string} text */
export const quote = (text) => escape_bidi(JSON.stringify(text.replace(/\p{Cs}/gu, "\ufffd")));

/** @param {string} text */
export const escape_regex = (text) => text.replace(/[\\.+*?()|[\]{}^$]/g, "\\$&");

/** Returns whether a query can refer to a field. @param {string} name */
export const is_name = (name) => NAME.test(name);

/**
 * Returns nothing for a metric query, and for a text that the node will refuse.
 * @param {string} text
 * @returns {LogQuery | undefined}
 */
export function parse_query(text) {
  const tokens = (text.match(TOKENS) ?? []).filter((token) => !token.startsWith("#"));
  const start = tokens.findIndex((token) => token.trim());
  const end = tokens.indexOf("}");
  if (tokens[start] !== "{" || end < 0) return undefined;

  /** @type {(part: string[], separator: string, kept: string) => string[]} */
  const split = (part, separator, kept) => {
    const pieces = [""];
    for (const token of part) pieces.push(token === separator ? kept : pieces.pop() + token);
    return pieces.map((piece) => piece.trim()).filter(Boolean);
  };
  return { matchers: split(tokens.slice(start + 1, end), ",", ""), stages: split(tokens.slice(end + 1), "|", "|") };
}

/** @param {LogQuery} query */
export const format_query = ({ matchers, stages }) => [`{${matchers.join(", ")}}`, ...stages].join(" ");

/** @param {string} matcher */
const label_of = (matcher) => matcher.split(/[\s=!]/)[0];

/** Returns the one value that the selector allows for a label, or an empty string. @type {(query: LogQuery, name: string) => string} */
export function selected_value({ matchers }, name) {
  const values = matchers.filter((matcher) => label_of(matcher) === name).map((matcher) => /^[^=!]+=\s*["`]([\w.-]*)["`]$/.exec(matcher)?.[1]);
  return values.find(Boolean) ?? "";
}

/** Returns the only kind that a query reads, or an empty string. @param {LogQuery} query */
export const kind_of = (query) => (query.matchers.some((matcher) => label_of(matcher) === "kind") ? selected_value(query, "kind") : "log");

/** Replaces the selector's matchers of a label. An empty value allows all. @type {(query: LogQuery, name: string, value: string) => LogQuery} */
export function with_label({ matchers, stages }, name, value) {
  const others = matchers.filter((matcher) => label_of(matcher) !== name);
  return { matchers: value ? [...others, `${name}=${quote(value)}`] : others, stages };
}

/** Selects the streams with these labels, except for those that are empty. @type {(labels: Record<string, string>) => LogQuery} */
export const select_streams = (labels) => Object.entries(labels).reduce((query, [name, value]) => with_label(query, name, value), /** @type {LogQuery} */ ({ matchers: [], stages: [] }));

/** @type {(query: LogQuery, ...added: string[]) => LogQuery} */
export const with_stages = ({ matchers, stages }, ...added) => ({ matchers, stages: [...stages, ...added.filter((stage) => stage && stage !== stages.at(-1))] });

/** Keeps the events whose field has a value, or with `!=` the others. @type {(query: LogQuery, name: string, operator: "=" | "!=", value: string) => LogQuery} */
export function with_field(query, name, operator, value) {
  if (SELECTED_LABELS.includes(name) && operator === "=") return with_label(query, name, value);

  const condition = `${name}${operator}${quote(value)}`;
  return with_stages(query, STAGE_NAMES.test(name) ? `| (${condition})` : `| ${condition}`);
}

/** Keeps the events whose line has a text, in any case. @type {(query: LogQuery, text: string) => LogQuery} */
export function with_text(query, text) {
  if (!text) return query;
  return with_stages(query, text.toLowerCase() === text.toUpperCase() ? `|= ${quote(text)}` : `|~ ${quote(`(?i)${escape_regex(text)}`)}`);
}

/** Adds what was typed into a search box: a comparison such as `ms>1000`, or else a text. @type {(query: LogQuery, text: string) => LogQuery} */
export function with_search(query, text) {
  const [, name] = /^([a-z_]\w*) *[<>]=? *\d+(\.\d+)?$/i.exec(text) ?? [];
  return name && !STAGE_NAMES.test(name) ? with_stages(query, `| ${text}`) : with_text(query, text);
}

/** An event that a stage cannot read is listed, but would fail a metric query. @param {LogQuery} query */
const countable = (query) => format_query(query.stages.every((stage) => TEXT_FILTER.test(stage)) ? query : with_stages(query, "| drop __error__"));

/** @param {number} ms */
const window_of = (ms) => (ms % 1000 ? `[${ms}ms]` : `[${ms / 1000}s]`);

/** Counts events by some fields. @type {(query: LogQuery, by: string[], window_ms: number) => string} */
export const count_query = (query, by, window_ms) => `sum${by.length ? ` by (${by.join(", ")}) ` : ""}(count_over_time(${countable(query)} ${window_of(window_ms)}))`;

/**
 * Computes a statistic of a field by some other fields.
 * @param {LogQuery} query
 * @param {string} statistic `avg`, `max`, `sum`, or a percentile such as `p99`
 * @param {string} amount what follows `unwrap`
 * @param {string[]} by
 * @param {number} window_ms
 */
export function statistic_query(query, statistic, amount, by, window_ms) {
  const values = `${countable(query)} | unwrap ${amount} | __error__="" ${window_of(window_ms)}`;
  const call = statistic.startsWith("p") ? `quantile_over_time(${Number(statistic.slice(1)) / 100}, ${values})` : `${statistic}_over_time(${values})`;
  return `${call} by (${by.join(", ")})`;
}

/** A link to the page Explore. @type {(text: string, query: LogQuery, params?: Record<string, string>) => HTMLElement} */
export const link_to_explore = (text, query, params = {}) => link_to("explore", "", text, { find: format_query(query), ...params });
