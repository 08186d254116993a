// @ts-check
// The page Explore, for questions about events. The parameter `find` has the LogQL, and `view` says whether events, groups or endpoints are shown.

import { element, link_to, make, make_with, search, section, title } from "./base.js";
import { endpoint_table, load_endpoints } from "./endpoints.js";
import { current_events, event_section, shortened } from "./event_list.js";
import { field_section } from "./explore_fields.js";
import { group_section, typed_sections } from "./explore_groups.js";
import { changed, chooser, finish_parts, loaded, replace_params, shown_period, start_over, with_query } from "./explore_state.js";
import { histogram } from "./histogram.js";
import { kind_of, parse_query, select_streams, selected_value, with_label, with_search } from "./logql.js";
import { all_applications } from "./parts.js";
import { trace_page } from "./trace.js";

/**
 * @typedef {import("./base.js").Route} Route
 * @typedef {import("./logql.js").LogQuery} LogQuery
 */

const DEFAULT_QUERY = '{kind="log"}';
/** @type {[string, string][]} */
const KINDS = [["log", "Logs"], ["error", "Errors"], ["request", "Requests"], ["call", "Calls"], ["span", "Spans"]];
const ENDPOINTS_SHOWN = 100;
const CHIP_MAX = 60;
const TRACE_ID = /^[0-9a-f]{32}$/;

/** What is on the screen. @type {{route: Route, query: LogQuery} | undefined} */
let shown;

/** @type {(route: Route, query: LogQuery) => HTMLElement} */
function controls(route, query) {
  // An application that runs elsewhere is known only from its events.
  const sending = (current_events(route, query).value?.events ?? []).flatMap(({ fields }) => fields.get("application") ?? []);
  const names = new Set([...(all_applications().value ?? []).map(({ name }) => name), ...sending]);
  /** @type {[string, string][]} */
  const applications = [...names].sort().map((name) => [name, name]);
  const application = selected_value(query, "application");
  const owners = query.matchers.filter((matcher) => /^(application|service)\b/.test(matcher));
  const words = "Search the text, compare as in ms>500, or paste a trace ID";

  // Each kind has other fields, so only the owner stays.
  const plain = { ...route, params: new URLSearchParams([...route.params].filter(([name]) => ["at", "range", "live"].includes(name))) };
  const of_kind = (/** @type {string} */ kind) => with_query(plain, with_label({ matchers: owners, stages: [] }, "kind", kind));
  return make(
    "div.controls",
    make(
      "div.buttons.filters",
      chooser("Application", application, [["", "All applications"], ...applications], (name) => with_query(route, with_label(query, "application", name))),
      chooser("Kind", kind_of(query), kind_of(query) ? KINDS : [...KINDS, ["", "Several kinds"]], of_kind),
    ),
    make("form.text-search", make_with("input", { type: "search", placeholder: words, "aria-label": words, autocomplete: "off", spellcheck: "false" }), make("button", "Search")),
  );
}

/** The query's filters and other stages, each with a link that removes it. @type {(route: Route, query: LogQuery) => HTMLElement} */
function chips(route, { matchers, stages }) {
  /** @type {(text: string, rest: LogQuery) => HTMLElement} */
  const chip = (text, rest) => make_with("a.chip", { href: with_query(route, rest), title: "Remove" }, shortened(text.replace(/^\| /, ""), CHIP_MAX), " ✕");
  const others = matchers.filter((matcher) => !/^(application|kind)="/.test(matcher));
  return make(
    "div.chips",
    ...others.map((matcher) => chip(matcher, { matchers: matchers.filter((other) => other !== matcher), stages })),
    ...stages.map((stage, i) => chip(stage, { matchers, stages: stages.filter((_, k) => k !== i) })),
  );
}

/** @type {(route: Route, query: LogQuery) => HTMLElement[]} */
function results(route, query) {
  /** @type {[string, string][]} */
  const views = [["", "Events"], ["groups", "Groups"]];
  if (["request", "span"].includes(kind_of(query))) views.push(["endpoints", "Endpoints"]);
  const [view = ""] = views.find(([name]) => name === route.params.get("view")) ?? [];
  const links = views.map(([name, text]) => make_with("a", { href: changed(route, { view: name }), ...(name === view && { "aria-current": "page" }) }, text));

  const { value } = current_events(route, query);
  const counts = histogram(route, query);
  const endpoints = () => section("", endpoint_table(loaded(route, "endpoints", query, (signal) => load_endpoints(query, shown_period(route), signal)), ENDPOINTS_SHOWN));
  const content = view === "groups" ? group_section(route, query, value?.events ?? []) : view === "endpoints" ? endpoints() : event_section(route, query);
  return [counts, make("div.explored", make("div.stack", make_with("nav.tabs", { "aria-label": "Views" }, ...links), content), field_section(route, query, value?.events ?? []))];
}

element("page").addEventListener("submit", ({ target }) => {
  if (!(target instanceof HTMLFormElement && target.closest(".explore-query"))) return;
  const text = target.querySelector("input")?.value.trim() ?? "";

  if (target.matches(".search")) {
    // The same query runs again, until now.
    start_over();
    replace_params({ open: "" });
  } else if (TRACE_ID.test(text)) {
    location.hash = link_to("explore", text).getAttribute("href") ?? "";
  } else if (shown) {
    location.hash = with_query(shown.route, with_search(shown.query, text));
  }
});

/** @type {import("./base.js").Page} */
export const explore = {
  title: "Explore",
  every_ms: 1000,
  past: true,
  async show(route) {
    if (route.subject) return trace_page(route);

    const text = route.params.get("find") || DEFAULT_QUERY;
    const query = parse_query(text);
    shown = { route, query: query ?? select_streams({}) };

    const editor = search({ ...route, params: new URLSearchParams({ find: text }) }, "LogQL", make("button", "Run"));
    const parts = query ? results(route, query) : typed_sections(route, text);
    const start = query ? "" : make_with("a", { href: changed(route, { find: "" }) }, "Back to events");
    return [title("Explore", "", start), make("div.explore-query", query ? controls(route, query) : make("div"), editor, query ? chips(route, query) : ""), finish_parts(), ...parts];
  },
};
