// @ts-check
// The page of one incident, to which the chat links: the verdict, the exception, what changed, the rollback and the recovery.

import { rollback_button } from "./action_releases.js";
import { start_button } from "./action_services.js";
import { fetch_incident } from "./action_state.js";
import { plain } from "./ansi.js";
import { cached } from "./api.js";
import { heading, progress_section, row, rows, scope_of } from "./application_page.js";
import { request_tiles } from "./application_tiles.js";
import { abbreviate, definitions, duration, format_time, link_to, make, make_with, quiet, section, sentence, title, warn } from "./base.js";
import { error_list, find_errors, is_ignored } from "./errors.js";
import { draw_entry, history_of } from "./history.js";
import { draw_warnings, fetch_lines, logs_during, parse_run, position_of } from "./log_lines.js";
import { lost_tasks } from "./machine_tasks.js";
import { fetch_application, release_label, short_name, tiles } from "./parts.js";
import { concerns, incident_recovery, is_open, is_service, label, open_incidents, pill } from "./service_health.js";
import { silenced_note } from "./silences.js";
import { capitalized, release_row, stored_release, version_row, versions_of } from "./tab_releases.js";

/**
 * @typedef {import("./action_state.js").Incident} Incident
 * @typedef {import("./application_page.js").Scope} Scope
 */

const REFRESH_MS = 1500;
const TRACE_EVERY_MS = 60_000;
const TRACE_LINES = 300;
/** How long before an incident a change counts as a possible cause. */
const SUSPECT_MS = 86_400_000;
/** The start of an incident is an estimate, which may precede the change that caused it. */
const ONSET_ERROR_MS = 20_000;
/** How long before and after an incident its errors are sought, and its graphs reach. */
const MARGIN_MS = 120_000;
const CHANGES_SHOWN = 3;
const NOTICES_SHOWN = 2;
/** The harm and the three strongest facts. */
const FACTS_SHOWN = 4;
/** Starts the lines of evidence that only name a change. */
const CHANGE = /^after: /;

/**
 * @param {Incident} incident
 * @param {Scope["application"]} [application]
 * @returns {{word: string, detail: string, state?: "good" | "warn" | "bad"}}
 */
export function incident_status(incident, application) {
  const { state, ending, state_note = "", since_ms, until_ms } = incident;
  const lasted = duration((until_ms ?? Date.now()) - since_ms);
  const ended = `ended at ${format_time(until_ms ?? since_ms)}, after ${lasted}`;
  if (state === "resolved" && ending === "recovered") return { word: "Resolved", detail: ended, state: "good" };
  if (state === "event") return { word: "Event", detail: `${incident.cause === "failed release" ? "the release that failed was deployed" : "happened"} at ${format_time(since_ms)}` };
  if (!is_open(incident)) return { word: "Closed", detail: [state_note.replace(/^closed: /, ""), ended].filter(Boolean).join("; "), state: state === "lapsed" ? "warn" : undefined };
  const evidence = application && incident_recovery(application, incident);
  if (!evidence && state !== "open") return { word: "Still open", detail: state_note, state: "warn" };
  return evidence ? { word: "Recovering", detail: evidence, state: "warn" } : { word: "Ongoing", detail: `since ${format_time(since_ms)}, for ${lasted}`, state: "bad" };
}

/** Whether a rule has made it. Its cause is then that rule's name. @param {Incident} incident */
const is_alert = ({ harms }) => harms.some((key) => key.startsWith("alert/"));

/** Splits a title into its first sentence and the rest. @param {Incident} incident */
function split_title({ title: text }) {
  const [first = "", ...rest] = abbreviate(text).split(". ");
  return { headline: first, verdict: rest.join(". ") };
}

/** @type {(incidents: Incident[], applications: Scope["application"][]) => HTMLElement | ""} */
export function incident_links(incidents, applications) {
  const items = incidents.slice(0, NOTICES_SHOWN).map((one) => {
    const { word, state } = incident_status(one, applications.find(({ name }) => name === one.application));
    return make("li", pill(state, word), " ", link_to("incidents", one.id, split_title(one).headline, { at: "" }), one.silenced ? make("span.quiet", ` (${silenced_note(one.silenced)})`) : "");
  });
  const more = incidents.length > NOTICES_SHOWN ? make("li", link_to("incidents", "", `${incidents.length - NOTICES_SHOWN} more`)) : "";
  return items.length ? make("section.notice.open-incidents", make("ol.list", ...items, more)) : "";
}

/** Links to the open incidents of a page's application or service. @param {Scope} scope */
export function incident_notices({ application, part }) {
  return incident_links((open_incidents().value ?? []).filter((one) => (part ? concerns(one, part.job) : one.application === application.name)), [application]);
}

/** @type {(incident: Incident, at_ms: number | null) => boolean} */
const preceded = ({ since_ms }, at_ms) => at_ms !== null && at_ms <= since_ms + ONSET_ERROR_MS && at_ms >= since_ms - SUSPECT_MS;

/**
 * Offers to undo the change before an incident, but only while it is the latest. Undoing a later one would bring the fault back.
 * @param {Scope} scope
 * @param {Incident} incident
 */
function rollback_offer(scope, incident) {
  const { application, state, why } = scope;
  const may_persist = is_open(incident) || incident.state === "lapsed" || incident.harms.some((key) => key.startsWith("error/"));
  if (!may_persist || !(state || why)) return undefined;
  const offer = (/** @type {string} */ name, /** @type {number | null} */ at_ms, /** @type {HTMLElement | ""} */ button) => {
    if (button) button.classList.add("primary");
    return button ? row("", [`${name} was deployed ${duration(incident.since_ms - (at_ms ?? 0))} before it began.`], button) : undefined;
  };
  const newest = state?.releases?.[0];
  if (newest && application.rollback_release) return preceded(incident, newest.at_ms) ? offer(`Release ${newest.number}`, newest.at_ms, rollback_button(application)) : undefined;
  const version = versions_of(scope).find(({ job }) => concerns(incident, job));
  const part = application.parts.find(({ job }) => job === version?.job);
  if (!version || !part || !preceded(incident, version.at_ms)) return undefined;
  return offer(`${capitalized(release_label(version))} of ${short_name(application.name, part.job)}`, version.at_ms, rollback_button(application, part));
}

/** @type {(incident: Incident, scope?: Scope) => HTMLElement} */
function status_section(incident, scope) {
  const { word, detail, state } = incident_status(incident, scope?.application);
  const items = [row(make_with("span", { role: "status" }, label(state, word)), [[detail, silenced_note(incident.silenced)].filter(Boolean).join("; "), word === "Recovering" ? "The incident stays open until the cluster has confirmed its end." : ""])];
  if (scope) {
    const stopped = scope.application.parts.filter((part) => is_open(incident) && part.state === "stopped" && concerns(incident, part.job));
    const offer = rollback_offer(scope, incident);
    items.push(...stopped.map((part) => row("", [`${part.job} is stopped.`], start_button(scope.application, part))), ...(offer ? [offer] : []));
  }
  return make_with("section.notice.incident-status", { "data-state": state ?? "" }, rows(items));
}

/** Reads all lines of the error that begins at a position. @param {string} start */
async function load_trace(start) {
  const run = start.split(".").slice(3).join(".");
  const { entries } = await fetch_lines({ job: parse_run(run).job, run, start, whole_errors: "1", tail: String(TRACE_LINES) });
  const entry = entries.find((one) => one.lines.some((line) => position_of(one, line) === start));
  return entry?.lines.map(([, , text]) => text).join("\n") ?? "";
}

/** @param {string} text */
const draw_trace = (text) => make("pre.trace", ...text.split("\n").map((line) => make("span", `${plain(line)}\n`)));

/** @type {(incident: Incident, scope?: Scope) => HTMLElement | ""} */
function exception_section(incident, scope) {
  const { id, application, since_ms, until_ms, details, output, harms } = incident;
  const recorded = output && section("Last output", draw_trace(output));
  if (!scope || !incident.service || is_alert(incident)) return recorded;
  const { value, why } = find_errors(`incident ${id}`, { application, since_ms: String(since_ms - MARGIN_MS), until_ms: until_ms ? String(until_ms + MARGIN_MS) : "" });
  /** @type {(group: import("./errors.js").Group) => boolean} */
  const is_quoted = (group) => harms.includes(`error/${group.job}/${group.id}`) || [output, ...details].some((text) => text.includes(group.message));
  const own = (value?.errors ?? []).filter((group) => concerns(incident, group.job)).sort((a, b) => b.count - a.count);
  // An error that was there long before explains nothing, unless the verdict names it.
  const group = own.find(is_quoted) ?? (output ? undefined : own.find((one) => one.first_ms >= since_ms - MARGIN_MS && !is_ignored(one)));
  if (!group) return recorded || section("Exception", draw_warnings(value?.warnings ?? []), quiet(why ?? (value ? "No new error was found in the logs of that time." : "…")));
  const trace = cached(`trace ${id} ${group.job} ${group.id}`, TRACE_EVERY_MS, () => load_trace(group.line)).value || output;
  return section("Exception", error_list(scope, [group]), trace && draw_trace(trace));
}

/** Lists the last changes before an incident, and those during it. @type {(incident: Incident, scope: Scope) => HTMLElement} */
function changes_section(incident, scope) {
  const is_near = (/** @type {{at_ms: number | null}} */ { at_ms }) => at_ms !== null && at_ms >= incident.since_ms - SUSPECT_MS && at_ms <= (incident.until_ms ?? Infinity);
  const releases = (scope.state?.releases ?? []).filter(is_near).map((one) => ({ at_ms: one.at_ms, draw: () => release_row(scope, one, true) }));
  const versions = versions_of(scope).filter((one) => is_near(one) && concerns(incident, one.job) && !stored_release(scope, one));
  const all = [...releases, ...versions.map((one) => ({ at_ms: one.at_ms ?? 0, draw: () => version_row(scope, one) }))].sort((a, b) => b.at_ms - a.at_ms);
  const shown = [...all.filter(({ at_ms }) => at_ms > incident.since_ms).slice(0, CHANGES_SHOWN), ...all.filter(({ at_ms }) => at_ms <= incident.since_ms).slice(0, 1)];

  // The rows above describe releases and versions, with their differences.
  const history = history_of({ application: incident.application, since_ms: Math.max(0, incident.since_ms - SUSPECT_MS), until_ms: incident.until_ms });
  const others = (history.value?.entries ?? []).filter(({ kind, verb, is_manual, author }) => (is_manual || author.is_synod) && kind !== "run" && !(kind === "service" && ["added", "changed", "rolled_back"].includes(verb)));
  const during = others.filter(({ at_ms }) => at_ms > incident.since_ms).slice(-CHANGES_SHOWN);
  const before = others.filter(({ at_ms }) => at_ms <= incident.since_ms).slice(0, CHANGES_SHOWN);
  const when = (/** @type {number} */ at_ms) => `${format_time(at_ms)}, ${at_ms > incident.since_ms ? "during" : "before"} the incident`;
  shown.push(...[...during, ...before].map((entry) => ({ at_ms: entry.at_ms, draw: () => row(draw_entry(entry), [when(entry.at_ms)]) })));
  shown.sort((a, b) => b.at_ms - a.at_ms);

  const none = scope.state?.releases && history.value ? "No change of the day before it is recorded." : (scope.state?.unknown["releases"] ?? scope.why ?? history.why ?? "…");
  return make("section.releases", heading("What changed", link_to("applications", incident.application, "All changes", { tab: "timeline" })), rows(shown.map(({ draw }) => draw()), none));
}

/** The requests since shortly before an open incident. @type {(incident: Incident, scope: Scope) => HTMLElement | ""} */
function live_tiles(incident, { route, application }) {
  if (!is_open(incident) || !application.parts.some((part) => part.job === incident.service && is_service(part))) return "";
  // A range that seldom changes keeps the graphs in the cache.
  const range_s = 2 ** Math.ceil(Math.log2((Math.max(0, Date.now() - incident.since_ms) + MARGIN_MS) / 1000));
  return make("div.live", tiles(request_tiles({ ...route, at: null, range_s }, [incident.service], Boolean(incident_recovery(application, incident)))));
}

/** @type {(incident: Incident, scope?: Scope) => HTMLElement} */
function evidence_section(incident, scope) {
  const { id, details, origin, machine, remedy, since_ms } = incident;
  // After another change, the recorded advice to roll back would undo that one.
  const is_outdated = remedy.includes("synod rollback") && scope?.application.releases.some(({ job, at_ms }) => concerns(incident, job) && (at_ms ?? 0) > since_ms + ONSET_ERROR_MS);
  const facts = definitions([
    [incident.cause === "failed release" ? "Deployed" : "Began", format_time(since_ms)],
    ["Origin", origin],
    ["Machine", machine && link_to("nodes", machine)],
    ["Action", remedy && !is_outdated && incident.state !== "resolved" ? sentence(remedy) : ""],
    ["Command", make("code", `synod incidents ${id}`)],
  ]);
  const list = (/** @type {string[]} */ lines) => (lines.length ? make("ul.evidence", ...lines.map((line) => make("li", abbreviate(line.replace(CHANGE, ""))))) : "");
  const changes = list(details.filter((line) => CHANGE.test(line)));

  const seen = details.filter((line) => !CHANGE.test(line));
  const rest = seen.slice(FACTS_SHOWN);
  const more = rest.length ? make("details", make("summary", `${rest.length} more`), list(rest)) : "";
  return section("What was seen at the worst moment", list(seen.slice(0, FACTS_SHOWN)), more, changes && make("details", make("summary", "Changes just before it"), changes), facts);
}

/** @param {import("./base.js").Route} route */
export async function one_incident(route) {
  const incident = await fetch_incident(route.subject);
  if (!incident) {
    const reason = "You can see no incident with this ID. It may not be stored yet, may have expired, or may belong to another team.";
    return [title("Incident", reason, link_to("incidents", "", "Timeline"))];
  }
  const { application: name, service, since_ms, until_ms } = incident;
  // The record is shown even if its application is gone, or may not be read.
  const found = name ? cached(`application ${name}`, REFRESH_MS, () => fetch_application({ name })) : {};
  const scope = found.value && scope_of(route, found.value);
  const { headline, verdict } = split_title(incident);
  const links = [is_alert(incident) ? link_to("alerts", incident.cause, "Graph and silence") : "", name && link_to("applications", name), service && link_to("services", service), service && logs_during("Logs", { job: service }, since_ms, until_ms)];
  return [
    title(headline, make("span", verdict, make("span.whereabouts", ...links))),
    scope && incident.state !== "resolved" ? progress_section(scope) : "",
    status_section(incident, scope),
    found.why ? make("p", warn(`Cannot read the application: ${found.why}`)) : "",
    lost_tasks(incident),
    exception_section(incident, scope),
    scope ? live_tiles(incident, scope) : "",
    scope ? make("div.halves", changes_section(incident, scope), evidence_section(incident, scope)) : evidence_section(incident),
  ];
}
