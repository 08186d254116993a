// @ts-check
// The time control. The time is in the URL, as `at` and `range`, and each change is an entry in the browser's history.

import { fetch_json, identity } from "./api.js";
import { element, format_time, make, make_with } from "./base.js";
import { svg } from "./graph.js";
import { icon } from "./icons.js";
import { patch } from "./patch.js";
import { on_zoom } from "./zoom.js";

const [MINUTE_S, HOUR_S, DAY_S, YEAR_S] = [60, 3600, 86_400, 31_536_000];
const RANGE_DEFAULT_S = HOUR_S;
const [RANGE_MIN_S, RANGE_MAX_S] = [10, 50 * YEAR_S];
/** The last moment of the year 9999, where date fields end. */
const AT_MAX_MS = 253_402_214_400_000;
const QUICK_RANGES_S = [5 * MINUTE_S, 15 * MINUTE_S, ...[1, 3, 6, 12].map((hours) => hours * HOUR_S), ...[1, 2, 7, 14, 30, 90, 180, 365].map((days) => days * DAY_S)];
/** @type {Record<string, number>} */
const UNIT_S = { ms: 0.001, s: 1, m: MINUTE_S, h: HOUR_S, d: DAY_S, w: 7 * DAY_S, y: YEAR_S };

/** How long metrics are kept. The default holds for a user who may not read the node's setting. */
let retention_s = 15 * DAY_S;
/** Whether the whole page follows the time, rather than only its graphs. */
let follows_time = true;

/** @type {(id: string, label: string, sign: string | Node) => HTMLElement} */
const control = (id, label, sign) => make_with("button", { id, type: "button", title: label, "aria-label": label }, sign);
/** @type {(id: string, attributes: Record<string, string>) => HTMLInputElement} */
const input = (id, attributes) => /** @type {HTMLInputElement} */ (make_with("input", { id, ...attributes }));

/** On a small screen, this button in the header names the range, and unfolds the control. */
const [clock, clock_words] = [element("clock"), make("span")];
const RANGE_ATTRIBUTES = { id: "range", "aria-label": "Time range" };
const range = /** @type {HTMLSelectElement} */ (make_with("select", RANGE_ATTRIBUTES));
const magnifier = svg("svg", { viewBox: "0 0 16 16", "aria-hidden": "true" }, svg("circle", { cx: 7, cy: 7, r: 5.3 }), svg("path", { d: "M4.7 7h4.6M11 11l4 4" }));
const [earlier, later, wider] = [control("earlier", "Earlier", "‹"), control("later", "Later", "›"), control("wider", "Zoom out", magnifier)];
const moment = make_with("button", { id: "moment", type: "button", title: "Choose the start and end", "aria-controls": "period" });
const live = make_with("button", { id: "live", type: "button" }, "Back to now");
const share = make_with("button", { id: "share", type: "button", title: "Copy a link to this page at this time" }, "Copy link");
const from = input("period-from", { type: "datetime-local", step: "1", required: "" });
const to = input("period-to", { type: "datetime-local", step: "1", required: "" });
const hint = make_with("p", { role: "status" });
const period = make_with("form.sheet", { id: "period" }, make("label", "From", from), make("label", "To", to), make("button", "Apply"), hint);
const link = input("link", { readonly: "", "aria-label": "Link to this page at this time" });
const copied = make_with("p", { role: "status" });
const shared = make_with("div.sheet", { id: "shared" }, link, copied);

/** Reads the time from a URL's parameters. @param {URLSearchParams} params */
export function read_time(params) {
  const [at, range_s] = [Math.round(Number(params.get("at"))), Math.round(Number(params.get("range")))];
  return { at: at > 0 && at <= AT_MAX_MS ? at : null, range_s: range_s > 0 ? Math.min(range_s, RANGE_MAX_S) : RANGE_DEFAULT_S };
}

/** Splits a fragment into the page and its parameters. @param {string} hash @returns {[string, URLSearchParams]} */
const split = (hash) => [hash.replace(/\?.*/s, "") || "#", new URLSearchParams(hash.replace(/^[^?]*/, ""))];

function current() {
  const { at, range_s } = read_time(split(location.hash)[1]);
  return { at, range_s, end_ms: at ?? Date.now() };
}

/**
 * Returns a fragment with another time.
 * @param {number | null} at
 * @param {number} range_s
 */
function fragment_with(at, range_s, hash = location.hash) {
  const [page, params] = split(hash);
  if (at === null) params.delete("at");
  else params.set("at", String(Math.round(at)));
  params.set("range", String(range_s));
  return `${page}?${params}`;
}

/** Returns whether a navigation has changed nothing but the time, so that the page can stay where it is. @param {HashChangeEvent} event */
export function is_time_change({ oldURL, newURL }) {
  if (!oldURL || oldURL === newURL) return false;
  const [before, after] = [oldURL, newURL].map((url) => fragment_with(null, 0, new URL(url).hash));
  return before === after;
}

/**
 * @param {number | null} end_ms `null`, or a time that has not passed, to follow the present
 * @param {number} range_s
 */
function go(end_ms, range_s) {
  const at = end_ms === null || end_ms >= Date.now() ? null : Math.max(1, end_ms);
  location.hash = fragment_with(at, Math.min(RANGE_MAX_S, Math.max(RANGE_MIN_S, Math.round(range_s))));
}

/** Names a duration in its two largest units. @param {number} seconds */
function words_for(seconds) {
  /** @type {[number, string, string][]} */
  const parts = [[Math.floor(seconds / DAY_S), "day", "d"], [Math.floor(seconds / HOUR_S) % 24, "hour", "h"], [Math.floor(seconds / MINUTE_S) % 60, "minute", "min"], [seconds % 60, "second", "s"]];
  const used = parts.slice(parts.findIndex(([count]) => count)).slice(0, 2).filter(([count]) => count);
  return used.map(([count, word, symbol]) => (used.length > 1 ? `${count} ${symbol}` : `${count} ${word}${count === 1 ? "" : "s"}`)).join(" ");
}

const ZONE = new Intl.DateTimeFormat("en", { timeZoneName: "shortOffset" });

/** Shows the time that the URL names. @param {boolean} past whether the whole page follows it */
export function show_time(past) {
  const { at, range_s } = current();
  follows_time = past;
  const ranges = [...new Set([...QUICK_RANGES_S.filter((quick) => quick < retention_s), retention_s, range_s])].sort((a, b) => a - b);
  patch(range, make_with("select", RANGE_ATTRIBUTES, ...ranges.map((seconds) => make_with("option", { value: String(seconds) }, words_for(seconds)))));
  // Setting the value would reset the highlight of an open list.
  if (range.value !== String(range_s)) range.value = String(range_s);
  const zone = ZONE.formatToParts(at ?? Date.now()).find(({ type }) => type === "timeZoneName")?.value.replace("GMT", "UTC");
  const label = `${at === null ? "until now" : `${past ? "" : "graphs "}until ${format_time(at)}`} (${zone})`;
  if (moment.textContent !== label) moment.textContent = label;
  // A control that goes away must not take the focus with it.
  if (at === null && [live, later].some((one) => one === document.activeElement)) range.focus();
  // Nobody should take the past for the present, so the control unfolds.
  if (at !== null && !clock.matches(".past")) clock.ariaExpanded = "true";
  clock.classList.toggle("past", at !== null);
  patch(clock_words, make("span", at === null ? words_for(range_s) : "Past"));
  live.hidden = at === null;
  later.toggleAttribute("disabled", at === null);
}

/** Offers ranges up to the node's retention. */
export async function load_retention() {
  const status = await fetch_json("/api/v1/status/runtimeinfo").catch(() => undefined);
  // As in `15d or 1GiB`.
  const [time = ""] = String(status?.data?.storageRetention).split(" ");
  const seconds = [...time.matchAll(/(\d+)(ms|[smhdwy])/g)].reduce((sum, [, count, unit = ""]) => sum + Number(count) * (UNIT_S[unit] ?? 0), 0);
  if (seconds >= RANGE_MIN_S) retention_s = Math.min(RANGE_MAX_S, Math.round(seconds));
  show_time(follows_time);
}

/** Opens one of the sheets below the control, and closes the other. @param {HTMLElement} [sheet] */
function open_sheet(sheet) {
  [period.hidden, shared.hidden] = [sheet !== period, sheet !== shared];
  moment.setAttribute("aria-expanded", String(sheet === period));
}

/** The value of a date field, in local time. @param {number} ms */
const local = (ms) => new Date(ms - new Date(ms).getTimezoneOffset() * 60_000).toISOString().slice(0, 19);

function explain_period() {
  hint.className = "";
  hint.textContent = `Times are in ${Intl.DateTimeFormat().resolvedOptions().timeZone}. Metrics are kept for up to ${words_for(retention_s)}.`;
}

function edit_period() {
  if (!period.hidden) return open_sheet();
  const { end_ms, range_s } = current();
  [from.value, to.value] = [local(end_ms - range_s * 1000), local(end_ms)];
  explain_period();
  open_sheet(period);
  from.focus();
}

/** @param {SubmitEvent} event */
function apply_period(event) {
  event.preventDefault();
  const [from_ms, to_ms] = [new Date(from.value).getTime(), new Date(to.value).getTime()];
  const range_s = (Math.min(to_ms, Date.now()) - from_ms) / 1000;
  if (range_s >= RANGE_MIN_S) {
    go(to_ms, range_s);
    open_sheet();
    moment.focus();
  } else {
    hint.className = "bad";
    hint.textContent = `✕ The start must be at least ${RANGE_MIN_S} seconds before the end, and in the past.`;
  }
}

async function copy_link() {
  const { end_ms, range_s } = current();
  link.value = identity().url + fragment_with(end_ms, range_s);
  open_sheet(shared);
  link.focus();
  link.select();
  // Without HTTPS, browsers offer only the older way.
  const is_copied = await (navigator.clipboard?.writeText(link.value).then(() => true, () => false) ?? document.execCommand("copy"));
  copied.textContent = is_copied ? "✓ Copied. The link shows this time to whoever opens it." : "Copy this link. It shows this time to whoever opens it.";
}

/**
 * @param {number} shift by how many ranges the end moves
 * @param {boolean} widens whether the range doubles around its middle, up to the retention
 */
function move(shift, widens = false) {
  const { end_ms, range_s } = current();
  const next_s = widens ? Math.max(range_s, Math.min(2 * range_s, retention_s)) : range_s;
  const next_ms = end_ms + (shift * range_s + (next_s - range_s) / 2) * 1000;
  // A step earlier and a step later lead back to the present, although it has moved on meanwhile.
  go(next_ms > Date.now() - next_s * 100 ? null : next_ms, next_s);
}

element("time").append(make("span.steps", earlier, range, wider, later), moment, live, share, period, shared);
clock.append(icon("clock"), clock_words);
open_sheet();
clock.addEventListener("click", () => {
  clock.ariaExpanded = String(clock.ariaExpanded !== "true");
  // The control stays unfolded while it has the focus.
  clock.focus();
  if (clock.ariaExpanded === "true") scrollTo(0, 0);
});
range.addEventListener("change", () => go(current().at, Number(range.value)));
earlier.addEventListener("click", () => move(-0.5));
later.addEventListener("click", () => move(0.5));
wider.addEventListener("click", () => move(0, true));
live.addEventListener("click", () => go(null, current().range_s));
moment.addEventListener("click", edit_period);
period.addEventListener("change", explain_period);
period.addEventListener("submit", apply_period);
share.addEventListener("click", () => void copy_link());
element("time").addEventListener("keydown", ({ key }) => {
  if (key !== "Escape" || (period.hidden && shared.hidden)) return;
  (period.hidden ? share : moment).focus();
  open_sheet();
});
addEventListener("pointerdown", ({ target }) => target instanceof Node && !element("time").contains(target) && open_sheet());
addEventListener("hashchange", () => open_sheet());
on_zoom((from_ms, to_ms) => go(Math.round(to_ms / 1000) * 1000, (to_ms - from_ms) / 1000));
