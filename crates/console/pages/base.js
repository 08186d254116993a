// @ts-check
// What all pages are made with. Texts of users stay text: nothing here reads markup.

/**
 * What the address names. `at`: ms since 1970, or `null` for now. `thing`: which of the page's things; empty: all.
 * `range_s`: how far graphs reach back. `asked`: the rest of its query.
 * @typedef {{page: string, thing: string, at: number | null, range_s: number, asked: URLSearchParams}} Place
 * @typedef {string | Node} Part
 */

/**
 * A page gives its parts anew each time. They have no listeners, so those on the screen can be kept and changed.
 * `every_ms`: how often; 0: once. `past`: whether the time slider moves it.
 * @typedef {{title: string, every_ms: number, past?: boolean, show: (place: Place) => Promise<Part[]>}} Page
 */

/** Characters that turn the text around them. */
const TURNING = /[\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069]/g;
/** A longer word may be broken anywhere, and loses its middle in a headline. */
const WORD_MAX = 48;
/** A cell with no more characters stays in one line. */
const CELL_SHORT = 22;

/** @param {string} text */
export const plain = (text) => text.replace(TURNING, (one) => `\\u${one.charCodeAt(0).toString(16).padStart(4, "0")}`);

/** @param {string} text */
export const brief = (text) =>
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
  made.append(...inside.filter((part) => part !== "").map((part) => (typeof part === "string" ? plain(part) : part)));
  return made;
}

/**
 * The same with attributes.
 * @param {string} name
 * @param {Record<string, string>} attributes
 * @param {...Part} inside
 */
export function make_with(name, attributes, ...inside) {
  const made = make(name, ...inside);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, value);
  return made;
}

/** @param {string} id */
export function element(id) {
  const found = document.getElementById(id);
  if (!found) throw new Error(`the page has no ${id}`);
  return found;
}

/** @param {string} text */
export const quiet = (text) => make("p.quiet", text);

/** A state is a sign and a word, and a colour only beside these. */
export const [good, warn, bad] = [
  (/** @type {string} */ text) => make("span.good", `✓ ${text}`),
  (/** @type {string} */ text) => make("span.warn", `! ${text}`),
  (/** @type {string} */ text) => make("span.bad", `✕ ${text}`),
];

/** A sentence whose commands stand between backticks. @param {string} text */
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
  return make("div.title", make("div", make("h1", brief(name)), state && make("p.quiet", state)), make("div.buttons", ...buttons));
}

/** Names and what is known of each; those without anything are left out. @param {[string, Part][]} all */
export function facts(all) {
  return make("dl", ...all.filter(([, part]) => part).flatMap(([name, part]) => [make("dt", name), make("dd", part)]));
}

/**
 * A table, without the columns that are empty.
 * @param {string[]} heads
 * @param {Part[][]} rows
 * @param {string} nothing what is said when there are no rows
 */
export function table(heads, rows, nothing) {
  if (!rows.length) return quiet(nothing);
  const cell = (/** @type {Part} */ part, /** @type {number} */ i) => {
    const text = typeof part === "string" ? part : (part.textContent ?? "");
    const long = text.split(/\s/).some((word) => word.length >= WORD_MAX);
    return make_with(long ? "td.long" : text.length > CELL_SHORT ? "td" : "td.short", { "data-head": heads[i] ?? "" }, part);
  };
  const used = [...heads.keys()].filter((i) => rows.some((cells) => cells[i]));
  const head = make("tr", ...used.map((i) => make_with("th", { scope: "col" }, heads[i] ?? "")));
  const body = make("tbody", ...rows.map((cells) => make("tr", ...used.map((i) => cell(cells[i] ?? "", i)))));
  return make("div.wide", make("table", make("thead", head), body));
}

/**
 * Lines that each have a time.
 * @param {[Part, Part][]} lines
 * @param {string} nothing
 */
export function dated(lines, nothing) {
  if (!lines.length) return quiet(nothing);
  return make("ol.list.dated", ...lines.map(([when, what]) => make("li", make("span", when), make("span", what))));
}

/**
 * @param {string} page
 * @param {string} thing
 * @param {Record<string, string>} asked
 */
export function address(page, thing = "", asked = {}) {
  const query = String(new URLSearchParams(Object.entries(asked).filter(([, value]) => value)));
  return `#${page}${thing && `/${encodeURIComponent(thing)}`}${query && `?${query}`}`;
}

/**
 * A link to the page of one thing, at the same moment and with the same range unless `asked` has others.
 * @param {string} page
 * @param {string} thing
 * @param {string} text
 * @param {Record<string, string>} asked
 */
export function link_to(page, thing, text = brief(thing), asked = {}) {
  const here = new URLSearchParams(location.hash.replace(/^[^?]*/, ""));
  return make_with("a", { href: address(page, thing, { at: here.get("at") ?? "", range: here.get("range") ?? "", ...asked }) }, text);
}

/** Parts with commas between them; empty if there are none. @param {Part[]} parts */
export const listed = (parts) => (parts.length ? make("span", ...parts.flatMap((part, i) => [i ? ", " : "", part])) : "");

/**
 * A field whose words are `find` in the address.
 * @param {Place} place
 * @param {string} label
 * @param {...Part} more
 */
export function search(place, label, ...more) {
  const looks = { type: "search", name: "find", placeholder: label, "aria-label": label, autocomplete: "off", spellcheck: "false" };
  return make("form.search", make_with("input", { ...looks, value: place.asked.get("find") ?? "" }), ...more);
}

/**
 * Links that each set one word of the address.
 * @param {Place} place
 * @param {string} name
 * @param {[string, string][]} all values, and what they are called
 */
export function choice(place, name, all) {
  const one = (/** @type {[string, string]} */ [value, text]) => {
    const link = link_to(place.page, place.thing, text, { ...Object.fromEntries(place.asked), from: "", [name]: value });
    if ((place.asked.get(name) ?? "") === value) link.setAttribute("aria-current", "true");
    return link;
  };
  return make("span.buttons", ...all.map(one));
}

/** Rows of a list that are shown at a time. */
export const A_PAGE = 100;

/**
 * The part of a long list that the address names, and the links to the parts beside it.
 * @template T
 * @param {Place} place
 * @param {T[]} all
 * @returns {[T[], Part]}
 */
export function paged(place, all) {
  if (all.length <= A_PAGE) return [all, ""];
  const from = Math.min(Math.max(0, Number(place.asked.get("from")) || 0), all.length - 1);
  const until = Math.min(from + A_PAGE, all.length);
  const to = (/** @type {number} */ row, /** @type {string} */ text) =>
    link_to(place.page, place.thing, text, { ...Object.fromEntries(place.asked), from: String(row) });
  const where = make("span.quiet", `${from + 1} to ${until} of ${all.length}`);
  return [all.slice(from, until), make("p.buttons", where, from ? to(from - A_PAGE, "Previous") : "", until < all.length ? to(until, "Next") : "")];
}

/** @param {number} ms since 1970 */
export function clock(ms) {
  const date = new Date(ms);
  const time = date.toLocaleTimeString([], { hourCycle: "h23" });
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
export const counted = (count, noun) => `${count.toLocaleString()} ${noun}${count === 1 ? "" : "s"}`;
