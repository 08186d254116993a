// @ts-check
// Incidents and changes, as all pages show them.

import { cached, fetch_json, permission_error } from "./api.js";
import { abbreviate, bad, definitions, duration, format_time, link_to, make, quiet, section, sentence, timed_list } from "./base.js";
import { logs_during } from "./log_lines.js";

/**
 * @typedef {import("./base.js").Route} Route
 * @typedef {{client: string, call: string, keys: string, rate: number, open: number}} ClientPattern
 * @typedef {{id: string, connected: boolean, suspected: boolean, silence_ms: number, round_trip_ms: number,
 *   lost: number}} Peer
 * @typedef {{leader: string, term: number, votes: boolean, applied: number, revision: number, writes: number,
 *   write_ms: number, disk: [number, number] | null, memory: [number, number] | null, files: [number, number] | null,
 *   inodes?: [number, number] | null, up_ms: number, version: string, before: string, certificate_ends_s: number,
 *   used_bytes: number, old_bytes: number, quota_bytes: number, alarms: string[], cells: {name: string}[],
 *   peers: Peer[], asks?: ClientPattern[]}} Signals
 * @typedef {{id: string, name: string, url: string, signals: Signals | null, starts_ms?: number,
 *   ended?: {why: string, ago_ms: number} | null}} Member
 * @typedef {{at_ms: number, kind: string, thing: string, what: string, verdict?: string}} Change
 * @typedef {{cause: string, node: string, what: string, certainty: string, harm: string, evidence: string[],
 *   remedy: string, since_ms?: number, change?: Change, changes?: Change[], errors?: QuotedError[], top_facts?: string[], harmed?: string[], also?: string[]}} Incident
 * @typedef {{service: string, message: string, location: string, count: number, is_new: boolean}} QuotedError
 * @typedef {Incident & {from_ms: number, until_ms: number | null}} IncidentRecord
 * @typedef {{summary: string, incidents: Incident[], warnings: {what: string, remedy: string}[], nodes: Member[],
 *   verdicts?: {origin: string, suffering: string[]}[], unusual?: string[], at_ms?: number, events?: [number, string][],
 *   own_services_only?: boolean}} Diagnosis
 */

const REFRESH_MS = 2000;
/** Maximum lines in an item's history. */
const LATEST = 10;
const RUN_MAX = 3;
const UNFOLDED = 2;
/** Causes whose location is a service, the most telling first. */
export const SERVICE_CAUSES = ["service down", "bad version", "release unfinished", "clients suffer", "site fails", "instance fails requests", "check flaps"];
/** Those of them that mean failure by themselves. With the others, a service may only be slow. */
export const FAILURE_CAUSES = ["service down", "site fails"];
/** One outage of a node goes through several of these. */
const OUTAGE_CAUSES = ["node down", "leader down", "node ended", "node starts slowly", "node stands still", "node cut off", "worker lost"];
/** Symptoms with a shorter pause between them belong to one fault. */
const PAUSE_MAX_MS = 60_000;

/** The page for each kind of change. @type {Record<string, string>} */
const PAGE_OF = { cell: "cells", service: "services", deployment: "services", rollback: "services", job: "jobs", key: "keys", bucket: "objects" };
export const NODE_CHANGES = ["start", "stop", "setting", "version", "certificate", "clock", "leader", "member", "drain"];

/**
 * Joins the symptoms of each fault: those of one service or of one node's outage, and the failed requests of the callers that a verdict names.
 * @template {Incident & {from_ms?: number, until_ms?: number | null}} T
 * @param {T[]} all
 * @returns {T[]} in the order of each fault's first symptom in `all`
 */
function one_per_fault(all) {
  const overlap = (/** @type {T} */ a, /** @type {T} */ b) =>
    (a.from_ms ?? 0) <= (b.until_ms ?? Infinity) + PAUSE_MAX_MS && (b.from_ms ?? 0) <= (a.until_ms ?? Infinity) + PAUSE_MAX_MS;
  const verdicts = all.filter(({ cause }) => cause === "clients suffer");
  const origin_of = (/** @type {T} */ one) =>
    (one.cause === "instance fails requests" && verdicts.find((verdict) => verdict.harmed?.includes(one.node) && overlap(verdict, one))?.node) || one.node;
  /** @type {Map<string, T[][]>} */
  const by_subject = new Map();
  for (const one of [...all].sort((a, b) => (a.from_ms ?? 0) - (b.from_ms ?? 0))) {
    const subject = SERVICE_CAUSES.includes(one.cause) ? `service ${origin_of(one)}` : `${OUTAGE_CAUSES.includes(one.cause) ? "outage" : one.cause} ${one.node}`;
    const faults = by_subject.get(subject) ?? [];
    // Other causes, such as those of clients, may have several findings at one node.
    const joins = (/** @type {T} */ other) => overlap(other, one) && (subject.startsWith("service ") || subject.startsWith("outage ") || Boolean(other.until_ms));
    if (faults.at(-1)?.some(joins)) faults.at(-1)?.push(one);
    else by_subject.set(subject, [...faults, [one]]);
  }
  const place = (/** @type {T[]} */ fault) => Math.min(...fault.map((one) => all.indexOf(one)));
  return [...by_subject.values()].flat().sort((a, b) => place(a) - place(b)).flatMap(join_symptoms);
}

/**
 * @template {Incident & {from_ms?: number, until_ms?: number | null}} T
 * @param {T[]} symptoms oldest first
 * @returns {T[]}
 */
function join_symptoms(symptoms) {
  const rank = (/** @type {T} */ one) => (one.until_ms ? SERVICE_CAUSES.length : 0) + SERVICE_CAUSES.indexOf(one.cause);
  const [main] = [...symptoms].reverse().sort((a, b) => rank(a) - rank(b));
  if (!main) return [];
  const ends = symptoms.map(({ until_ms }) => until_ms ?? Infinity);
  const times = { from_ms: symptoms[0]?.from_ms, until_ms: ends.includes(Infinity) ? null : Math.max(...ends) };
  const also = [...new Set(symptoms.map(({ what }) => what))].filter((what) => what !== main.what);
  return [{ ...main, ...times, also, errors: main.errors ?? symptoms.find(({ errors }) => errors)?.errors }];
}

/**
 * @param {Pick<Route, "at">} route
 * @returns {Promise<Diagnosis>}
 */
async function diagnosis({ at }) {
  /** @type {Diagnosis} */
  const found = await fetch_json(`/synod/diagnosis${at === null ? "" : `?at=${at}`}`);
  return { ...found, incidents: one_per_fault(found.incidents) };
}

/** Returns the latest diagnosis, once it has loaded. */
export const current_diagnosis = () => cached("diagnosis", REFRESH_MS, () => diagnosis({ at: null }));

/** Like `diagnosis`, but fails for a caller who sees only the services of an application. @param {Pick<Route, "at">} route */
export async function cluster_diagnosis(route) {
  const found = await diagnosis(route);
  if (found.own_services_only) throw permission_error("READ on synod/api/metrics");
  return found;
}

/** Leaves out the steps of a rollout, which the registry reports after the deployment that a user made. @param {Change[]} changes */
function without_echoes(changes) {
  const deployed = new Set(changes.filter(({ kind }) => kind === "deployment").map(({ thing }) => thing));
  return changes.filter(({ kind, thing }) => kind !== "service" || !deployed.has(thing));
}

/**
 * Returns the incidents and changes up to the route's time, newest first; empty until they have loaded.
 * @param {Route} route
 */
export function past({ at }) {
  /** @type {() => Promise<[IncidentRecord[], Change[]]>} */
  const get = () => Promise.all([fetch_json("/synod/incidents").then((/** @type {IncidentRecord[]} */ all) => one_per_fault(all)), fetch_json("/synod/changes")]);
  const { value, why } = cached("past", REFRESH_MS, get);
  const [incidents, changes] = value ?? [[], []];
  return {
    incidents: incidents.filter((one) => one.from_ms <= (at ?? Infinity)),
    changes: without_echoes(changes).filter((one) => one.at_ms <= (at ?? Infinity)),
    unknown: value ? "" : (why ?? "…"),
  };
}

/**
 * Returns the releases and rollbacks of the route's service, as marks for its graphs.
 * @param {Route} route
 * @returns {import("./graph.js").Mark[]}
 */
export function release_marks(route) {
  const own = past(route).changes.filter(({ thing }) => thing === route.subject);
  const kind = own.some((change) => change.kind === "deployment") ? "deployment" : "service";
  return own.flatMap((change) => {
    const [now, before] = change.what.split("(before: ").map((part) => /: (?:version|release) ([^,()]+)|^(?:version|release) ([^,()]+)/.exec(part)?.slice(1).join("").trim());
    // While a registered service is updated, its instances have two releases.
    const is_release = change.kind === kind && now && now !== before && !now.includes(" and ");
    const prefix = change.what.split("(before: ")[0]?.includes(`release ${now}`) ? "release " : "v";
    return is_release ? [{ at_ms: change.at_ms, label: /^\d+$/.test(now) ? prefix + now : now, words: change.what }] : [];
  });
}

/** @param {Change} change */
export function describe_change({ kind, thing, what: summary, verdict }) {
  const what = verdict ? `${summary}. ${verdict}` : summary;
  const page = NODE_CHANGES.includes(kind) ? "nodes" : PAGE_OF[kind];
  // The name follows the noun, unless it is that of a node.
  const at = what.indexOf(thing, page === "nodes" ? 0 : what.indexOf(" "));
  if (!page || !thing || at < 0) return abbreviate(what);
  return make("span", what.slice(0, at), link_to(page, thing, abbreviate(thing)), abbreviate(what.slice(at + thing.length)));
}

/**
 * @param {QuotedError} error
 * @param {(text: string, params: Record<string, string>) => Node} link_to_logs
 */
function describe_error({ service, message, location, count, is_new }, link_to_logs) {
  const details = `${location ? `, in ${location}` : ""} (${count === 1 ? "once" : `${count} times`}${is_new ? ", new" : ""})`;
  return make("div", link_to("services", service, abbreviate(service)), ": ", make("code", link_to_logs(message, { job: service, errors: "1" })), details);
}

/** The first lines of a list, and the others behind a click. @param {Node[]} lines */
function folded(lines) {
  const rest = lines.length > UNFOLDED + 1 ? lines.splice(UNFOLDED) : [];
  return lines.length ? make("span", ...lines, rest.length ? make("details", make("summary", `${rest.length} more`), ...rest) : "") : "";
}

/** Returns the lines of evidence. Those that are not among the top facts are behind a click. @param {Incident} incident */
function evidence_lines({ evidence, top_facts = evidence }) {
  const line = (/** @type {string} */ text) => make("div", abbreviate(text).replace(/(\d) (%|ms|s)(?!\w)/g, "$1\u00a0$2"));
  const shown = evidence.filter((text) => top_facts.includes(text)).map(line);
  const rest = evidence.filter((text) => !top_facts.includes(text)).map(line);

  const more = rest.length ? make("details", make("summary", `${rest.length} more`), ...rest) : "";
  return evidence.length ? make("span", ...shown, more) : "";
}

/** @param {Incident & {from_ms?: number, until_ms?: number | null}} incident */
export function incident_item(incident) {
  const { what, certainty, change, changes = [], errors = [], also = [], until_ms, from_ms = incident.since_ms } = incident;
  const all_changes = [...(change ? [change] : []), ...changes.filter((other) => other.at_ms !== change?.at_ms || other.what !== change.what)];
  const when = !from_ms ? "" : until_ms ? `, ${format_time(from_ms)} for ${duration(until_ms - from_ms)}` : `, since ${format_time(from_ms)}`;
  const link_to_logs = (/** @type {string} */ text, /** @type {Record<string, string>} */ params) => logs_during(text, params, from_ms ?? Date.now(), until_ms);
  const more = [
    ...(SERVICE_CAUSES.includes(incident.cause) ? [link_to("services", incident.node, "Service page"), link_to_logs("Logs at that time", { job: incident.node })] : []),
    until_ms && from_ms ? link_to("now", "", "Cluster at that time", { at: String(Math.round((from_ms + until_ms) / 2)) }) : "",
  ];
  return make(
    "li",
    make("h3", until_ms ? abbreviate(what) : bad(abbreviate(what)), " ", make("span.sure", `(${certainty}${when})`)),
    definitions([
      ["Impact", abbreviate(incident.harm)],
      ["Errors", errors.length ? make("span", ...errors.map((error) => describe_error(error, link_to_logs))) : ""],
      ["Evidence", evidence_lines(incident)],
      ["Also seen", folded(also.map((text) => make("div", abbreviate(text))))],
      ["After", folded(without_echoes(all_changes).map((one) => make("div", `${format_time(one.at_ms)}: `, describe_change(one))))],
      [until_ms ? "Advice then" : "Action", sentence(incident.remedy)],
      ["See", more.some(Boolean) ? make("span.buttons", ...more) : ""],
    ]),
  );
}

/** Collapses long runs of changes of one kind. @param {Change[]} changes */
function runs(changes) {
  /** @type {Change[][]} */
  const all = [];
  for (const change of changes) {
    const run = all.at(-1);
    if (run?.[0]?.kind === change.kind && run[0].thing !== change.thing) run.push(change);
    else all.push([change]);
  }
  return all.flatMap((run) => (run.length > RUN_MAX ? run.slice(0, 1) : run).map((first) => ({ first, more: run.length > RUN_MAX ? run.length - 1 : 0 })));
}

/**
 * Incidents and changes in one list.
 * @param {IncidentRecord[]} incidents
 * @param {Change[]} changes
 * @param {string} empty_text
 */
export function history_list(incidents, changes, empty_text) {
  const wrong = incidents.map(({ from_ms, until_ms, what }) => {
    const lasted = link_to("incidents", "", until_ms ? `for ${duration(until_ms - from_ms)}` : "ongoing", { find: what });
    return { at: from_ms, part: make("span", bad(abbreviate(what)), ", ", lasted) };
  });
  const made = runs(changes).map(({ first, more }) => {
    return { at: first.at_ms, part: make("span", describe_change(first), more ? make("span.quiet", `, and ${more} more of this kind`) : "") };
  });
  const all = [...wrong, ...made];
  const latest = all.sort((a, b) => b.at - a.at).slice(0, LATEST);
  const more = all.length > LATEST ? make("p", link_to("incidents", "", `${all.length - LATEST} more`)) : "";
  return make("div", timed_list(latest.map(({ at, part }) => [format_time(at), part]), empty_text), more);
}

/**
 * The history of one item.
 * @param {Route} route
 * @param {string[]} kinds of its changes
 * @param {(incident: IncidentRecord) => boolean} matches
 */
export function history_section(route, kinds, matches) {
  const { incidents, changes, unknown } = past(route);
  const own = changes.filter(({ kind, thing }) => kinds.includes(kind) && thing === route.subject);
  return section("Incidents and changes", unknown ? quiet(unknown) : history_list(incidents.filter(matches), own, "None recorded on this node."));
}

/** @param {Incident[]} all */
export const incidents_section = (all) => (all.length ? section("", make("ol.list.incidents", ...all.map(incident_item))) : "");
