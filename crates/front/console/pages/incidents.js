// @ts-check
// The timeline: incidents next to changes.

import { cached, fetch_json } from "./api.js";
import { format_time, link_to, make, paginate, plural, quiet, search, section, timed_list, title } from "./base.js";
import { describe_change, incident_item, past } from "./diagnosis.js";
import { incident_status, one_incident } from "./incident.js";
import { operations } from "./operations.js";
import { pill } from "./service_health.js";

/** Number of incidents that each list shows in full. The others get one line with a link. */
const IN_FULL = 10;

const RECORDS_MAX = 50;
const RECORDS_REFRESH_MS = 10_000;

/** @typedef {import("./action_state.js").Incident} StoredIncident */

/** @param {StoredIncident} record */
function record_item(record) {
  const { word, state } = incident_status(record);
  return /** @type {[string, Node]} */ ([format_time(record.since_ms), make("span", pill(state, word), " ", link_to("incidents", record.id, record.title, { at: "" }))]);
}

/** Lists the cluster's records, which outlast this node's own history. @param {string} find */
function records(find) {
  /** @type {() => Promise<StoredIncident[]>} */
  const get = () => fetch_json(`/synod/incident-records?limit=${RECORDS_MAX}`);
  const found = (cached("incident-records", RECORDS_REFRESH_MS, get).value ?? []).filter((one) => one.title.toLowerCase().includes(find));
  return found.length ? section("Latest incidents", make("div.scrolls", timed_list(found.map(record_item), ""))) : "";
}

/** @type {import("./base.js").Page} */
export const incidents = {
  title: "Timeline",
  every_ms: 2000,
  past: true,
  async show(route) {
    if (route.subject) return one_incident(route);
    const [all, find] = [past(route), (route.params.get("find") ?? "").toLowerCase()];
    const fits = (/** @type {{what: string, also?: string[]}} */ { what, also = [] }) => [what, ...also].some((text) => text.toLowerCase().includes(find));
    const [wrong, made] = [all.incidents.filter(fits), all.changes.filter(fits)];
    const [changes, pages] = paginate(route, made);
    const none = find ? "No matches." : "None recorded on this node.";
    const is_over = (/** @type {import("./diagnosis.js").IncidentRecord} */ { until_ms }) => until_ms !== null && until_ms <= (route.at ?? Infinity);
    const [ongoing, over] = [wrong.filter((one) => !is_over(one)), wrong.filter(is_over)];
    const words = Object.fromEntries(route.params);
    const to = (/** @type {string} */ what) => link_to("incidents", "", what, { ...words, find: what, from: "" });
    const listed = (/** @type {typeof wrong} */ some) => [
      make("ol.list.incidents", ...some.slice(0, IN_FULL).map(incident_item)),
      some.length > IN_FULL ? make("div.scrolls", timed_list(some.slice(IN_FULL).map(({ from_ms, what }) => [format_time(from_ms), to(what)]), "")) : "",
    ];
    const stored = records(find);
    const sections = [ongoing.length ? section("Ongoing incidents, as this node sees them", ...listed(ongoing)) : "", over.length ? section("Earlier incidents, as this node saw them", ...listed(over)) : ""];
    return [
      title("Timeline", all.unknown || `${plural(wrong.length, "incident")}, ${plural(made.length, "change")}`),
      search(route, "Search incidents and changes"),
      make(
        "div.halves",
        make("div.stack", stored, ...(wrong.length || stored ? sections : [section("Incidents", quiet(none))]), find ? "" : operations()),
        section("Changes", timed_list(changes.map((one) => [format_time(one.at_ms), describe_change(one)]), "None recorded."), pages),
      ),
    ];
  },
};
