// @ts-check
// Building blocks for all pages. Nothing here parses markup, so users' text stays text.

/**
 * The parsed URL fragment. `at`: Unix time in ms, or `null` for now. `subject`: the item to show; empty for the list.
 * `range_s`: the time range of graphs. `params`: all query parameters.
 * @typedef {{page: string, subject: string, at: number | null, range_s: number, params: URLSearchParams}} Route
 * @typedef {string | Node} Part
 */

/**
 * A page renders all its parts on each refresh. They have no listeners, so the DOM can be patched in place.
 * `every_ms`: the refresh interval; 0 for none. `past`: whether it follows the time slider.
 * @typedef {{title: string, every_ms: number, past?: boolean, show: (route: Route) => Promise<Part[]>}} Page
 */

/** Bidirectional control characters, which could reorder the surrounding text. */
const BIDI_CONTROLS = /[\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069]/g;
/** A longer word may be broken anywhere, and loses its middle in a headline. */
const WORD_MAX = 48;
/** A cell with no more characters stays in one line. */
const CELL_SHORT = 22;
/** A word that a third of a phone's width would break. */
const WIDE_WORD = /\S{13}/;

/** @param {string} text */
export const escape_bidi = (text) => text.replace(BIDI_CONTROLS, (one) => `\\u${one.charCodeAt(0).toString(16).padStart(4, "0")}`);

/** @param {string} text */
export const abbreviate = (text) =>
  text.replace(new RegExp(`\\S{${WORD_MAX},}`, "gu"), (word) => `${[...word].slice(0, 28).join("")}…${[...word].slice(-14).join("")}`);

/**
 * An element with text or other elements in it.
 * @param {string} name with its classes, as in `p.quiet`
 * @param {...Part} inside
 */
export function make(name, ...inside) {
  const [tag = "", ...classes] = name.split(".");
  const made = document.createElement(tag);
  if (classes.length) made.className = classes.join(" ");
  made.append(...inside.filter((part) => part !== "").map((part) => (typeof part === "string" ? escape_bidi(part) : part)));
  return made;
}

/**
 * Like `make`, with attributes.
 * @param {string} name
 * @param {Record<string, string>} attributes
 * @param {...Part} inside
 */
export function make_with(name, attributes, ...inside) {
  const made = make(name, ...inside);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, value);
  return made;
}

/**
 * Sets CSS properties that are not empty. The console's policy forbids `style` attributes, but allows this.
 * @template {HTMLElement | SVGElement} T
 * @param {T} target
 * @param {Record<string, string>} properties
 */
export function styled(target, properties) {
  for (const [name, value] of Object.entries(properties)) if (value) target.style.setProperty(name, value);
  return target;
}

/** @param {string} id */
export function element(id) {
  const found = document.getElementById(id);
  if (!found) throw new Error(`the page has no ${id}`);
  return found;
}

/** @param {string} text */
export const quiet = (text) => make("p.quiet", text);

/** Status labels. Each has a symbol, so that colour is not the only cue. */
export const [good, warn, bad] = [
  (/** @type {string} */ text) => make("span.good", `✓ ${text}`),
  (/** @type {string} */ text) => make("span.warn", `! ${text}`),
  (/** @type {string} */ text) => make("span.bad", `✕ ${text}`),
];

/** Renders text between backticks as code. @param {string} text */
export const sentence = (text) => make("span", ...text.split("`").map((part, i) => (i % 2 ? make("code", part) : part)));

/**
 * @param {string} heading
 * @param {...Part} inside
 */
export const section = (heading, ...inside) => make("section", heading && make("h2", heading), ...inside);

/**
 * The top of a page.
 * @param {string} name
 * @param {Part} state
 * @param {...Part} buttons
 */
export function title(name, state, ...buttons) {
  return make("div.title", make("div", make("h1", abbreviate(name)), state && make("p.quiet", state)), make("div.buttons", ...buttons));
}

/** A definition list, without the entries that are empty. @param {[string, Part][]} all */
export function definitions(all) {
  return make("dl", ...all.filter(([, part]) => part).flatMap(([name, part]) => [make("dt", name), make("dd", part)]));
}

/**
 * A table, without the columns that are empty.
 * @param {string[]} heads
 * @param {Part[][]} rows
 * @param {string} empty_text the text shown if there are no rows
 */
export function table(heads, rows, empty_text) {
  if (!rows.length) return quiet(empty_text);
  const cell = (/** @type {Part} */ part, /** @type {number} */ i) => {
    const text = typeof part === "string" ? part : (part.textContent ?? "");
    const long = text.split(/\s/).some((word) => word.length >= WORD_MAX);
    return make_with(long ? "td.long" : text.length > CELL_SHORT ? "td" : WIDE_WORD.test(text) ? "td.short.word" : "td.short", { "data-head": heads[i] ?? "" }, part);
  };
  const used = [...heads.keys()].filter((i) => rows.some((cells) => cells[i]));
  const head = make("tr", ...used.map((i) => make_with("th", { scope: "col" }, heads[i] ?? "")));
  const body = make("tbody", ...rows.map((cells) => make("tr", ...used.map((i) => cell(cells[i] ?? "", i)))));
  return make("div.wide", make("table", make("thead", head), body));
}

/**
 * A list of timestamped lines.
 * @param {[Part, Part][]} lines
 * @param {string} empty_text
 */
export function timed_list(lines, empty_text) {
  if (!lines.length) return quiet(empty_text);
  return make("ol.list.dated", ...lines.map(([when, what]) => make("li", make("span", when), make("span", what))));
}

/**
 * @param {string} page
 * @param {string} subject
 * @param {Record<string, string>} params
 */
export function address(page, subject = "", params = {}) {
  const query = String(new URLSearchParams(Object.entries(params).filter(([, value]) => value)));
  return `#${page}${subject && `/${encodeURIComponent(subject)}`}${query && `?${query}`}`;
}

/**
 * A link to a page that keeps the current time and range, unless `params` overrides them.
 * @param {string} page
 * @param {string} subject
 * @param {string} text
 * @param {Record<string, string>} params
 */
export function link_to(page, subject, text = abbreviate(subject), params = {}) {
  const here = new URLSearchParams(location.hash.replace(/^[^?]*/, ""));
  return make_with("a", { href: address(page, subject, { at: here.get("at") ?? "", range: here.get("range") ?? "", ...params }) }, text);
}

/** Parts with commas between them; empty if there are none. @param {Part[]} parts */
export const comma_list = (parts) => (parts.length ? make("span", ...parts.flatMap((part, i) => [i ? ", " : "", part])) : "");

/**
 * A search field bound to the `find` parameter.
 * @param {Route} route
 * @param {string} label
 * @param {...Part} more
 */
export function search(route, label, ...more) {
  const looks = { type: "search", name: "find", placeholder: label, "aria-label": label, autocomplete: "off", spellcheck: "false" };
  return make("form.search", make_with("input", { ...looks, value: route.params.get("find") ?? "" }), ...more);
}

/**
 * Links that each set one parameter.
 * @param {Route} route
 * @param {string} name
 * @param {[string, string][]} all values and their labels
 */
export function choice(route, name, all) {
  const one = (/** @type {[string, string]} */ [value, text]) => {
    const link = link_to(route.page, route.subject, text, { ...Object.fromEntries(route.params), from: "", [name]: value });
    if ((route.params.get(name) ?? "") === value) link.setAttribute("aria-current", "true");
    return link;
  };
  return make("span.buttons", ...all.map(one));
}

/** Rows of a list that are shown at a time. */
export const PAGE_SIZE = 100;

/**
 * Returns the current page of a list, and the links to the previous and next pages.
 * @template T
 * @param {Route} route
 * @param {T[]} all
 * @returns {[T[], Part]}
 */
export function paginate(route, all) {
  if (all.length <= PAGE_SIZE) return [all, ""];
  const from = Math.min(Math.max(0, Number(route.params.get("from")) || 0), all.length - 1);
  const until = Math.min(from + PAGE_SIZE, all.length);
  const to = (/** @type {number} */ row, /** @type {string} */ text) =>
    link_to(route.page, route.subject, text, { ...Object.fromEntries(route.params), from: String(row) });
  const where = make("span.quiet", `${from + 1} to ${until} of ${all.length}`);
  return [all.slice(from, until), make("p.buttons", where, from ? to(from - PAGE_SIZE, "Previous") : "", until < all.length ? to(until, "Next") : "")];
}

const TIME = new Intl.DateTimeFormat([], { hourCycle: "h23", timeStyle: "medium" });

/** @param {number} ms since 1970 */
export function format_time(ms) {
  const date = new Date(ms);
  const time = TIME.format(date);
  return new Date().toDateString() === date.toDateString() ? time : `${date.toLocaleDateString()} ${time}`;
}

/** @param {number} ms */
export function duration(ms) {
  const seconds = Math.max(0, Math.round(ms / 1000));
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  return seconds < 172_800 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86_400)} days`;
}

/** @param {number} bytes */
export function size(bytes) {
  const units = ["bytes", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const unit = Math.min(units.length - 1, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
  return `${+(bytes / 1024 ** unit).toFixed(unit ? 1 : 0)} ${units[unit] ?? ""}`;
}

/**
 * @param {number} count
 * @param {string} noun
 */
export const plural = (count, noun) => `${count.toLocaleString()} ${noun}${count === 1 ? "" : "s"}`;
