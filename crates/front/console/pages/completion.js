// @ts-check
// Completes PromQL in a search field. Names come from Prometheus's API, which lists only the series that the user may read.

import { error_message, fetch_json } from "./api.js";
import { make, make_with, styled } from "./base.js";
import { escape_regex, escape_string } from "./variables.js";

/**
 * What may stand at the cursor. `start`: where the text to replace begins. `typed`: that text. `matchers`: the selector's finished matchers.
 * `label`, `operator`, `quote`: for a value, its matcher so far.
 * @typedef {{kind: "name" | "label" | "value", start: number, typed: string, matchers: string[], label?: string, operator?: string, quote?: string}} Context
 * @typedef {{name: string, kind: string, insert: string}} Suggestion
 * @typedef {HTMLInputElement | HTMLTextAreaElement} Field
 */

const FUNCTIONS = `
  abs absent absent_over_time acos acosh asin asinh atan atanh avg_over_time ceil changes clamp clamp_max clamp_min cos cosh count_over_time
  day_of_month day_of_week day_of_year days_in_month deg delta deriv double_exponential_smoothing end exp first_over_time floor histogram_avg
  histogram_count histogram_fraction histogram_quantile histogram_quantiles histogram_stddev histogram_stdvar histogram_sum holt_winters hour idelta
  increase info integral irate label_join label_replace last_over_time ln log10 log2 mad_over_time max_of max_over_time min_of min_over_time minute
  month pi predict_linear present_over_time quantile_over_time rad range rate resets round scalar sgn sin sinh sort sort_by_label sort_by_label_desc
  sort_desc sqrt start start_timestamp stddev_over_time stdvar_over_time step sum_over_time tan tanh time timestamp ts_of_first_over_time
  ts_of_last_over_time ts_of_max_over_time ts_of_min_over_time vector year`.trim().split(/\s+/);
const AGGREGATIONS = "avg bottomk count count_values group limit_ratio limitk max min quantile stddev stdvar sum topk".split(" ");
/** The keywords that a list of labels follows. */
const GROUPINGS = ["by", "without", "on", "ignoring", "group_left", "group_right"];
const KEYWORDS = [...GROUPINGS, "and", "or", "unless", "offset", "bool"];
/** Maximum names in a response, suggestions in the list, and responses that are kept. */
const [NAMES_MAX, SHOWN_MAX, KEPT_MAX] = [2000, 50, 50];
const KEEP_MS = 60_000;
const DEBOUNCE_MS = 120;
const FIELD = ":is(input, textarea)[aria-controls=suggestions]";
/** A string that may lack its end, a comment, a word, a matcher's operator, or any other character. */
const TOKEN = /"(?:[^"\\]|\\.?)*"?|'(?:[^'\\]|\\.?)*'?|`[^`]*`?|#.*|[\w:]+|[=!]~|!=|\S/gs;
const CLOSED_STRING = /^(?:"(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'|`[^`]*`)$/s;
const [METRIC, LABEL, OPERATOR] = [/^[a-zA-Z_:][\w:]*$/, /^[a-zA-Z_]\w*$/, /^(=|!=|=~|!~)$/];

/**
 * @param {string[]} inside the finished tokens after a selector's brace
 * @param {string} metric the token before the brace
 * @param {string} typed the unfinished token at the cursor
 * @param {number} start
 * @returns {Context | undefined}
 */
function selector_context(inside, metric, typed, start) {
  /** @type {string[][]} */
  const parts = [[]];
  for (const token of inside) token === "," ? parts.push([]) : parts.at(-1)?.push(token);
  const [label, operator, value] = parts.pop() ?? [];
  const finished = parts.filter((part) => CLOSED_STRING.test(part.at(-1) ?? "")).map((part) => part.join(""));
  const matchers = METRIC.test(metric) && !KEYWORDS.includes(metric) ? [`__name__="${metric}"`, ...finished] : finished;
  const [quote = ""] = /^["'`]/.exec(typed) ?? [];
  if (label === undefined) return quote ? undefined : { kind: "label", start, typed, matchers };
  if (!OPERATOR.test(operator ?? "") || value !== undefined || quote === "`") return undefined;
  // In a regular expression, only the last alternative is completed.
  const skipped = quote ? Math.max(1, operator?.endsWith("~") ? typed.lastIndexOf("|") + 1 : 0) : 0;
  return { kind: "value", start: start + skipped, typed: typed.slice(skipped), matchers, label: label.replace(/^["']|["']$/g, ""), operator, quote };
}

/**
 * @param {string} before the query up to the cursor
 * @returns {Context | undefined}
 */
function context_of(before) {
  /** @type {string[]} */
  const tokens = before.match(TOKEN) ?? [];
  const last = tokens.at(-1) ?? "";
  if (last.startsWith("#")) return undefined;
  const is_unfinished = /^["'`]/.test(last) ? !CLOSED_STRING.test(last) : /^[\w:]/.test(last) && before.endsWith(last);
  const typed = is_unfinished ? (tokens.pop() ?? "") : "";
  const start = before.length - typed.length;
  /** The positions of the brackets that are open. @type {number[]} */
  const open = [];
  tokens.forEach((token, i) => ("({[".includes(token) ? open.push(i) : ")}]".includes(token) && open.pop()));
  const position = open.at(-1) ?? -1;
  const [bracket, owner = ""] = [tokens[position], tokens[position - 1]];
  if (bracket === "{") return selector_context(tokens.slice(position + 1), owner, typed, start);
  if (bracket === "[" || /^["'`\d]/.test(typed)) return undefined;
  return { kind: bracket === "(" && GROUPINGS.includes(owner) ? "label" : "name", start, typed, matchers: [] };
}

/** @type {Map<string, {at: number, names: Promise<string[]>}>} */
const responses = new Map();
/** The time of the page that has the field. @type {{at: number | null, range_s: number}} */
let time = { at: null, range_s: 3600 };

/**
 * @param {string} path
 * @param {string[]} matchers
 */
function list_names(path, matchers) {
  const key = JSON.stringify([path, matchers, time.at, time.range_s]);
  const known = responses.get(key);
  if (known && performance.now() - known.at < KEEP_MS) return known.names;
  const end = Math.ceil((time.at ?? Date.now()) / 1000);
  const params = new URLSearchParams({ start: String(end - time.range_s), end: String(end), limit: String(NAMES_MAX) });
  // A selector needs a matcher that excludes the empty value.
  if (matchers.length) params.set("match[]", `{${[...matchers, '__name__!=""'].join(",")}}`);
  /** @type {Promise<string[]>} */
  const names = fetch_json(`/api/v1/${path}?${params}`).then(({ data }) => data ?? []);
  if (responses.size >= KEPT_MAX) responses.clear();
  responses.set(key, { at: performance.now(), names });
  return names;
}

/**
 * Lists a label's values. If there are too many, the node is asked for those that contain the typed text.
 * @param {string} label
 * @param {Context} context
 */
async function values_of(label, { matchers, typed }) {
  const path = `label/${encodeURIComponent(label)}/values`;
  const all = await list_names(path, matchers);
  return all.length < NAMES_MAX || !typed ? all : list_names(path, [...matchers, `${JSON.stringify(label)}=~"(?i).*${escape_string(escape_regex(typed))}.*"`]);
}

/**
 * @param {Context} context
 * @returns {Promise<Suggestion[]>}
 */
async function names_for(context) {
  const { kind, matchers, label = "", operator = "", quote } = context;
  if (kind === "name") return (await values_of("__name__", context)).map((name) => ({ name, kind: "metric", insert: METRIC.test(name) ? name : `{${JSON.stringify(name)}}` }));
  if (kind === "label") return (await list_names("labels", matchers)).filter((name) => name !== "__name__").map((name) => ({ name, kind, insert: LABEL.test(name) ? name : JSON.stringify(name) }));
  const literal = (/** @type {string} */ name) => escape_string(operator.endsWith("~") ? escape_regex(name) : name).replaceAll('\\"', quote === "'" ? '"' : '\\"');
  return (await values_of(label, context)).map((name) => ({ name, kind, insert: quote ? literal(name) + quote : `"${literal(name)}"` }));
}

/** @type {Suggestion[]} */
const WORDS = [...[...FUNCTIONS, ...AGGREGATIONS].map((name) => ({ name, kind: "function", insert: `${name}(` })), ...KEYWORDS.map((name) => ({ name, kind: "keyword", insert: `${name} ` }))];

// The list is outside the page, which is drawn again while the user types.
const options = make_with("ul", { id: "suggestions", role: "listbox", "aria-label": "Suggestions", tabindex: "-1" });
const remark = make_with("p.quiet", { role: "status" });
const popup = make_with("div.suggestions", { hidden: "" }, options, remark);
document.body.append(popup);
/** @type {{field: Field, context: Context, all: Suggestion[], active: number} | undefined} */
let shown;
let [turn, timer] = [0, 0];

/** @param {Element} field */
function describe(field) {
  field.setAttribute("aria-expanded", String(Boolean(shown)));
  field.setAttribute("aria-activedescendant", shown && shown.active >= 0 ? `suggestion-${shown.active}` : "");
}

function place() {
  if (!shown) return;
  // A modal dialog covers everything outside it.
  const dialog = shown.field.closest("dialog");
  const parent = dialog ?? document.body;
  if (popup.parentElement !== parent) parent.append(popup);

  const box = shown.field.getBoundingClientRect();
  const [left, top] = dialog ? [0, 0] : [scrollX, scrollY];
  styled(popup, { position: dialog ? "fixed" : "absolute", left: `${box.left + left}px`, top: `${box.bottom + top + 4}px` });
}

function close() {
  const field = shown?.field;
  [shown, popup.hidden] = [undefined, true];
  turn++;
  clearTimeout(timer);
  if (field) describe(field);
}

/**
 * @param {Field} field
 * @param {boolean} is_asked whether to list metrics even before their first letter
 */
async function suggest(field, is_asked = false) {
  const [mine, context] = [++turn, context_of(field.value.slice(0, field.selectionStart ?? 0))];
  if (!context || (context.kind === "name" && !context.typed && !is_asked)) return close();
  const names = await names_for(context).catch(error_message);
  if (mine !== turn) return;
  const typed = context.typed.toLowerCase();
  const rank = (/** @type {Suggestion} */ { name }) => (name.toLowerCase() === typed ? 0 : name.toLowerCase().startsWith(typed) ? 1 : 2);
  const known = [...(context.kind === "name" ? WORDS : []), ...(typeof names === "string" ? [] : names)];
  const found = known.filter(({ name }) => name.toLowerCase().includes(typed)).sort((a, b) => rank(a) - rank(b));
  if (!found.length && typeof names !== "string") return close();
  shown = { field, context, all: found.slice(0, SHOWN_MAX), active: -1 };
  options.replaceChildren(...shown.all.map(({ name, kind }, i) => make_with("li", { id: `suggestion-${i}`, role: "option" }, make("span", name), make("span.quiet", kind))));
  remark.textContent = typeof names === "string" ? `Cannot list names: ${names}` : found.length > SHOWN_MAX ? "There are more. Keep typing to narrow the list." : "";
  place();
  popup.hidden = false;
  options.scrollTop = 0;
  describe(field);
}

/** @param {number} index */
function accept(index) {
  const chosen = shown?.all[index];
  if (!shown || !chosen) return;
  const { field, context } = shown;
  const cursor = field.selectionStart ?? 0;
  // The rest of the word or value goes too, and so does a closing character that the suggestion brings along.
  const rest = context.quote ? new RegExp(`^[^"',{}]*${context.quote}`) : chosen.kind === "function" ? /^[\w:]*\(?/ : /^[\w:]*/;
  field.setRangeText(chosen.insert, context.start, cursor + (rest.exec(field.value.slice(cursor))?.[0].length ?? 0), "end");
  field.dispatchEvent(new Event("input", { bubbles: true }));
  close();
}

/** @param {number} step */
function move(step) {
  if (!shown?.all.length) return;
  shown.active = (Math.max(shown.active, step < 0 ? 0 : -1) + step + shown.all.length) % shown.all.length;
  [...options.children].forEach((option, i) => option.setAttribute("aria-selected", String(i === shown?.active)));
  options.children[shown.active]?.scrollIntoView({ block: "nearest" });
  describe(shown.field);
}

/** @param {Event} event */
const field_of = ({ target }) => (target instanceof Element && target.matches(FIELD) ? /** @type {Field} */ (target) : undefined);

addEventListener("input", (event) => {
  const field = field_of(event);
  if (!field) return;
  turn++;
  clearTimeout(timer);
  timer = setTimeout(() => void suggest(field), DEBOUNCE_MS);
});
addEventListener("keydown", (event) => {
  const [field, { key }] = [field_of(event), event];
  if (!field || event.isComposing) return;
  if ((key === " " && event.ctrlKey) || (key === "ArrowDown" && !shown && field instanceof HTMLInputElement)) void suggest(field, true);
  else if (shown && (key === "ArrowDown" || key === "ArrowUp")) move(key === "ArrowDown" ? 1 : -1);
  else if (shown && key === "Escape") close();
  else if (shown?.all.length && ((key === "Tab" && !event.shiftKey) || (key === "Enter" && shown.active >= 0))) accept(Math.max(0, shown.active));
  else return ["Enter", "ArrowLeft", "ArrowRight", "Home", "End"].includes(key) ? close() : undefined;
  event.preventDefault();
});
// The field keeps the focus while the user picks from the list.
popup.addEventListener("mousedown", (event) => event.preventDefault());
options.addEventListener("click", ({ target }) => accept([...options.children].findIndex((option) => target instanceof Node && option.contains(target))));
for (const kind of ["focusout", "pointerdown"]) addEventListener(kind, (event) => field_of(event) && close());
for (const kind of ["submit", "hashchange"]) addEventListener(kind, close);
addEventListener("resize", place);

/** Makes a field complete PromQL, with the names of the route's time range. @type {(field: Field, route: typeof time) => void} */
export function complete_promql(field, route) {
  time = route;
  const attributes = { ...(field instanceof HTMLInputElement && { role: "combobox" }), "aria-autocomplete": "list", "aria-controls": "suggestions", autocapitalize: "off" };
  for (const [name, value] of Object.entries(attributes)) field.setAttribute(name, value);
  describe(field);
}

/** Makes the field of a search form complete PromQL. @type {(form: HTMLElement, route: import("./base.js").Route) => HTMLElement} */
export function with_completion(form, route) {
  for (const field of form.querySelectorAll("input")) complete_promql(field, route);
  return form;
}
