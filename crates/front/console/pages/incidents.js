// @ts-check
// The timeline: one list of changes and incidents, under graphs of traffic and errors.

import { cached, fetch_json } from "./api.js";
import { entry_jobs, request_queries } from "./application_tiles.js";
import { format_time, link_to, make, paginate, plural, quiet, search, section, timed_list, title } from "./base.js";
import { describe_change, incident_item, past } from "./diagnosis.js";
import { charts } from "./graph.js";
import { draw_entry, history_of } from "./history.js";
import { incident_status, one_incident } from "./incident.js";
import { operations } from "./operations.js";
import { concerns, pill } from "./service_health.js";

/**
 * @typedef {import("./action_state.js").Incident} StoredIncident
 * @typedef {import("./base.js").Route} Route
 * @typedef {import("./diagnosis.js").IncidentRecord} SeenIncident
 * @typedef {import("./history.js").Entry} Entry
 * @typedef {import("./graph.js").Mark & {draw: () => import("./base.js").Part}} Item `words`: the text that a search matches
 */

/** Number of ongoing incidents that are shown in full. */
const IN_FULL = 10;
const RECORDS_MAX = 200;
const RECORDS_REFRESH_MS = 10_000;
/** Within this time, what this node has noticed is the same as what the cluster has stored. */
const SAME_EVENT_MS = 60_000;
/** The kinds of this node's changes that a history has too. */
const APPLICATION_KINDS = ["deployment", "service", "job", "route", "rollback", "file"];

/** The cluster's records, which outlast this node's own. @param {Route} route */
function stored_incidents({ at }) {
  /** @type {() => Promise<StoredIncident[]>} */
  const get = () => fetch_json(`/synod/incident-records?limit=${RECORDS_MAX}`);
  const { value = [], why } = cached("incident-records", RECORDS_REFRESH_MS, get);
  return { records: value.filter(({ since_ms }) => since_ms <= (at ?? Infinity)), why };
}

/** @type {(record: StoredIncident) => Item} */
function record_item(record) {
  const { word, state } = incident_status(record);
  const draw = () => make("span", pill(state, word), " ", link_to("incidents", record.id, record.title, { at: "" }));
  return { at_ms: record.since_ms, label: "incident", words: record.title, draw };
}

/** @type {(incident: SeenIncident) => Item} */
function seen_item(incident) {
  const { from_ms, what, also = [] } = incident;
  const draw = () => make("details", make("summary", pill("warn", "Incident"), ` ${what}`), make("ol.list", incident_item(incident)));
  return { at_ms: from_ms, label: "incident", words: [what, ...also].join(" "), draw };
}

/** @type {(entry: Entry, names_application: boolean) => Item} */
function entry_item(entry, names_application) {
  const words = [`${entry.application}: ${entry.summary}`, entry.by, ...entry.details].join(" · ");
  return { at_ms: entry.at_ms, label: entry.by, words, draw: () => draw_entry(entry, names_application) };
}

/** @type {(change: import("./diagnosis.js").Change) => Item} */
const change_item = (change) => ({ at_ms: change.at_ms, label: change.kind, words: change.what, draw: () => describe_change(change) });

/** @type {(change: import("./diagnosis.js").Change, entries: Entry[]) => boolean} */
function is_in_history({ kind, thing, at_ms, verdict }, entries) {
  const name_of = (/** @type {Entry} */ entry) => (entry.kind === "secret" ? `${entry.application}/secrets/${entry.name}` : entry.name);
  return !verdict && APPLICATION_KINDS.includes(kind) && entries.some((entry) => name_of(entry) === thing && Math.abs(entry.at_ms - at_ms) < SAME_EVENT_MS);
}

/** @type {(route: Route, item: Item) => boolean} */
const matches = ({ params }, { words }) => words.toLowerCase().includes((params.get("find") ?? "").toLowerCase());

/**
 * @param {Route} route
 * @param {Item[]} items
 * @param {string[] | null} jobs those whose requests are drawn, or `null` for all
 * @param {ReturnType<typeof history_of>} history
 */
function draw_timeline(route, items, jobs, history) {
  const found = items.filter((item) => matches(route, item)).sort((a, b) => b.at_ms - a.at_ms);
  const [shown, pages] = paginate(route, found);
  const none = items.length ? "No matches." : history.value || history.why ? "None recorded." : "…";

  const { why } = stored_incidents(route);
  const gaps = [
    history.why && `The history of applications cannot be read: ${history.why}`,
    why && `The stored incidents cannot be read: ${why}`,
    history.value?.has_more && "Only the latest changes are listed. Choose an earlier time for more.",
  ];

  const { traffic, errors } = request_queries(jobs);
  const list = timed_list(shown.map(({ at_ms, draw }) => [format_time(at_ms), draw()]), none);
  return [
    make("div", charts(route, [["Requests per second", traffic, "count"], ["Errors", errors, "part"]], () => "total", found)),
    search(route, "Search the timeline"),
    make("section.timeline", make("h2", "Changes and incidents"), list, pages, ...gaps.map((gap) => (gap ? quiet(gap) : ""))),
  ];
}

/** @param {import("./application_page.js").Scope} scope */
export function timeline_tab({ route, application, part }) {
  const history = history_of({ application: application.name, job_name: part?.job, until_ms: route.at });
  const records = stored_incidents(route).records.filter((record) => (part ? concerns(record, part.job) : record.application === application.name));

  const items = [...records.map(record_item), ...(history.value?.entries ?? []).map((entry) => entry_item(entry, false))];
  return draw_timeline(route, items, part ? [part.job] : entry_jobs(application), history);
}

/** @type {import("./base.js").Page} */
export const incidents = {
  title: "Timeline",
  every_ms: 2000,
  past: true,
  async show(route) {
    if (route.subject) return one_incident(route);

    const seen = past(route);
    const history = history_of({ until_ms: route.at });
    const entries = history.value?.entries ?? [];
    const changes = [...entries.map((entry) => entry_item(entry, true)), ...seen.changes.filter((change) => !is_in_history(change, entries)).map(change_item)];

    const { records } = stored_incidents(route);
    /** @type {(incident: SeenIncident) => boolean} */
    const is_stored = ({ node, from_ms }) => records.some((record) => node && [record.service, record.origin, record.machine].includes(node) && Math.abs(record.since_ms - from_ms) < SAME_EVENT_MS);
    const faults = [...records.map(record_item), ...seen.incidents.filter((incident) => !is_stored(incident)).map(seen_item)];
    const ongoing = seen.incidents.filter((incident) => (incident.until_ms === null || incident.until_ms > (route.at ?? Infinity)) && matches(route, seen_item(incident)));

    return [
      title("Timeline", seen.unknown || `${plural(faults.length, "incident")}, ${plural(changes.length, "change")}`),
      ongoing.length ? section("Ongoing incidents, as this node sees them", make("ol.list.incidents", ...ongoing.slice(0, IN_FULL).map(incident_item))) : "",
      ...draw_timeline(route, [...faults, ...changes], null, history),
      route.params.get("find") ? "" : operations(),
    ];
  },
};
