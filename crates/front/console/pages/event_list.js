// @ts-check
// Lists of events, each of which opens to show its fields. The parameter `open` names the open ones.

import { plain } from "./ansi.js";
import { bad, element, format_time, link_to, make, make_with, plural, quiet } from "./base.js";
import { UNREACHABLE_GAP, distinct_gaps, fetch_events, time_ns_of } from "./events.js";
import { filter_links, is_live, listed, loaded, replace_params, shown_period } from "./explore_state.js";
import { UNITS } from "./graph.js";
import { outcome_of } from "./histogram.js";
import { format_query, link_to_explore, select_streams, with_field } from "./logql.js";
import { short_name } from "./parts.js";

/**
 * @typedef {import("./base.js").Route} Route
 * @typedef {import("./events.js").StoredEvent} StoredEvent
 * @typedef {import("./events.js").Answer} Answer
 * @typedef {import("./logql.js").LogQuery} LogQuery
 */

const PAGE_EVENTS = 200;
const TAIL_EVERY_MS = 1000;
const GAPS_MAX = 20;
/** Characters of a closed event's line, and of a field's value. */
const SUMMARY_MAX = 400;
const VALUE_MAX = 2000;
/** How far the lines around an event reach in each direction. */
const AROUND_S = 10;

/** Makes a text fit for one line. @type {(text: string, max: number) => string} */
export const shortened = (text, max) => plain(text.slice(0, max).replace(/[\n\r\t]+/g, " ")).replace(/\p{Cs}$/u, "") + (text.length > max ? "…" : "");

/** @param {StoredEvent} event */
export const service_of = ({ fields }) => short_name(fields.get("application") ?? "", fields.get("service") ?? "");

/** @param {StoredEvent} event */
export function summary_of({ kind, line, fields }) {
  const field = (/** @type {string} */ name) => fields.get(name) ?? "";
  const took = fields.has("ms") ? UNITS.seconds(Number(field("ms")) / 1000) : "";

  if (kind === "request" && fields.has("status")) return `${field("status")} ${field("method")} ${field("host")}${field("path")} ${took}`;
  if (kind === "call") return [field("status"), field("callee"), field("statement") || field("path"), took].filter(Boolean).join(" ");
  if (kind === "span") return `${line} ${took}`;
  return (kind === "error" && field("message")) || line;
}

/** The whole line and the fields of an event. Without a query, it offers no filters. @type {(route: Route, event: StoredEvent, query?: LogQuery) => HTMLElement} */
export function event_details(route, { line, fields, kind, time_ms, weight }, query) {
  const rows = [...fields].map(([name, value]) => make("li", query ? filter_links(route, query, name, value) : "", make("span.quiet", name), make("span", shortened(value, VALUE_MAX))));

  const trace_id = fields.get("trace_id");
  const streams = select_streams({ kind: "log", application: fields.get("application") ?? "", service: fields.get("service") ?? "" });
  const run = fields.get("run");
  const around = { at: String(time_ms + AROUND_S * 1000), range: String(2 * AROUND_S) };
  const links = [
    trace_id && kind !== "span" ? link_to("explore", trace_id, "Show the trace") : "",
    link_to_explore("Logs around this time", run ? with_field(streams, "run", "=", run) : streams, around),
    make("span.quiet", new Date(time_ms).toISOString()),
    weight > 1 ? make("span.quiet", `Sampled: it stands for ${plural(weight, "event")}`) : "",
  ];
  return make("div.opened", make("pre", line.split("\n").map(plain).join("\n")), make("ul.event-fields", ...rows), make("p.buttons", ...links));
}

/** An item that opens. Its details are drawn only then. @type {(route: Route, event: StoredEvent, summary: HTMLElement, details: () => import("./base.js").Part[]) => HTMLElement} */
export function openable(route, event, summary, details) {
  const is_open = listed(route, "open").includes(event.key);
  const outcome = outcome_of(event.kind, (name) => event.fields.get(name));
  return make_with("details.event", { "data-key": event.key, "data-outcome": outcome, ...(is_open && { open: "" }) }, summary, ...(is_open ? details() : []));
}

/** @type {(route: Route, events: StoredEvent[], query?: LogQuery) => HTMLElement} */
export function draw_events(route, events, query) {
  const draw = (/** @type {StoredEvent} */ event) => {
    const trace_id = event.fields.get("trace_id");
    const time = `${format_time(event.time_ms)}.${String(event.time_ms % 1000).padStart(3, "0")}`;
    const to_trace = trace_id && trace_id !== route.subject ? link_to("explore", trace_id, "trace") : "";
    const summary = make("summary", make("span.quiet", time), make("span.source", service_of(event)), make("span.text", shortened(summary_of(event), SUMMARY_MAX)), to_trace);
    return openable(route, event, summary, () => [event_details(route, event, query)]);
  };
  return make_with("div.events.scrolls", { "data-keyed": "" }, ...events.map(draw));
}

/** Adds the events that have arrived since an answer, and drops as many old ones. @type {(before: Answer, added: Answer) => Answer} */
function followed(before, added) {
  const unique = new Map([...before.events, ...added.events].map((event) => [event.key, event]));
  const events = [...unique.values()].sort((a, b) => Number(time_ns_of(a.position) - time_ns_of(b.position)));
  const gaps = distinct_gaps([...before.gaps, ...added.gaps]);

  const has_more = before.has_more || added.has_more || events.length > PAGE_EVENTS;
  return { ...added, events: events.slice(-PAGE_EVENTS), gaps: gaps.slice(-GAPS_MAX), has_more };
}

/** Returns the page of events that the URL names, oldest first. @type {(route: Route, query: LogQuery) => {value?: Answer, why?: string}} */
export function current_events(route, query) {
  const from = route.params.get("from") ?? "";
  /** @type {(signal: AbortSignal, before: Answer | undefined) => Promise<Answer>} */
  const get = async (signal, before) => {
    // A node that was silent may have withheld older events too.
    const known = before?.gaps.some(({ cause }) => cause === UNREACHABLE_GAP) ? undefined : before;
    const params = { since_ms: shown_period(route).since_ms, until_ms: route.at ?? "", limit: PAGE_EVENTS, before: from, after: known?.cursor ?? "" };
    const answer = await fetch_events(format_query(query), params, signal);
    return known ? followed(known, answer) : answer;
  };
  return loaded(route, "events", [query, from], get, is_reading() ? Infinity : TAIL_EVERY_MS);
}

/** The tail holds still while the reader looks at an event. */
const is_reading = () => Boolean(document.querySelector(".events > [open]"));

/** @type {(route: Route, query: LogQuery) => HTMLElement} */
export function event_section(route, query) {
  const { value, why } = current_events(route, query);
  const events = [...(value?.events ?? [])].reverse();

  /** @type {(name: string, to: string, text: string) => HTMLElement} */
  const button = (name, to, text) => make_with("button", { type: "button", "data-param": name, value: to }, text);
  const state = !is_live(route) ? "" : is_reading() ? make("span.quiet", "Close the event to follow") : make("span.good", "● Following");
  const tail = route.at === null ? button("live", is_live(route) ? "" : "1", is_live(route) ? "Pause" : "Live tail") : "";
  const older = value?.has_more ? button("from", events.at(-1)?.position ?? "", "Older") : "";
  const newest = route.params.get("from") ? button("from", "", "Newest") : "";

  return make(
    "section.event-list",
    make("div.heading", make("h2", "Events ", make("span.sure", value?.has_more || newest ? `${events.length}, newest first` : "newest first")), make("div.buttons", state, newest, older, tail)),
    why ? make("p.failure", bad(why)) : events.length ? "" : quiet(value ? "No such event in this time range." : "…"),
    draw_events(route, events, query),
  );
}

element("page").addEventListener("toggle", ({ target }) => {
  if (!(target instanceof Element && target.matches("details.event") && target.isConnected)) return;
  replace_params({ open: [...document.querySelectorAll("details.event[open]")].map((open) => open.getAttribute("data-key")).join(",") });
}, { capture: true });
