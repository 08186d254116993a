// @ts-check
// What the diagnosis says, as the pages of all things show it: incidents and changes.

import { aside, ask } from "./ask.js";
import { bad, brief, clock, dated, duration, facts, link_to, make, quiet, section, sentence } from "./base.js";

/**
 * @typedef {import("./base.js").Place} Place
 * @typedef {{client: string, call: string, keys: string, rate: number, open: number}} Asks
 * @typedef {{id: string, connected: boolean, suspected: boolean, silence_ms: number, round_trip_ms: number,
 *   lost: number}} Peer
 * @typedef {{leader: string, term: number, votes: boolean, applied: number, revision: number, writes: number,
 *   write_ms: number, disk: [number, number] | null, memory: [number, number] | null, files: [number, number] | null,
 *   inodes?: [number, number] | null, up_ms: number, version: string, before: string, certificate_ends_s: number,
 *   used_bytes: number, old_bytes: number, quota_bytes: number, alarms: string[], cells: {name: string}[],
 *   peers: Peer[], asks?: Asks[]}} Signals
 * @typedef {{id: string, name: string, url: string, signals: Signals | null, starts_ms?: number,
 *   ended?: {why: string, ago_ms: number} | null}} Member
 * @typedef {{at_ms: number, kind: string, thing: string, what: string}} Changed
 * @typedef {{cause: string, node: string, what: string, certainty: string, harm: string, evidence: string[],
 *   remedy: string, since_ms?: number, change?: Changed}} Incident
 * @typedef {Incident & {from_ms: number, until_ms: number | null}} Past
 * @typedef {{summary: string, incidents: Incident[], warnings: {what: string, remedy: string}[], nodes: Member[],
 *   unusual?: string[], at_ms?: number, events?: [number, string][]}} Diagnosis
 */

const ASIDE_EVERY_MS = 2000;
/** Of one thing's past, so many lines are shown. */
const LATEST = 10;
const RUN_MAX = 3;
/** Causes whose place is a service. */
export const OF_SERVICES = ["service down", "bad version", "check flaps", "clients suffer", "instance fails requests"];

/** The page of what a change is about. @type {Record<string, string>} */
const PAGE_OF = { cell: "cells", service: "services", deployment: "jobs", bucket: "objects" };
export const OF_NODES = ["start", "stop", "setting", "version", "certificate", "clock", "leader", "member", "drain"];

/**
 * @param {Place} place
 * @returns {Promise<Diagnosis>}
 */
export const diagnosis = ({ at }) => ask(`/synod/diagnosis${at === null ? "" : `?at=${at}`}`);

/**
 * Incidents and changes until the moment of a place, the newest first; none while they are not known.
 * @param {Place} place
 */
export function past({ at }) {
  /** @type {() => Promise<[Past[], Changed[]]>} */
  const get = () => Promise.all([ask("/synod/incidents"), ask("/synod/changes")]);
  const { value, why } = aside("past", ASIDE_EVERY_MS, get);
  const [incidents, changes] = value ?? [[], []];
  return {
    incidents: incidents.filter((one) => one.from_ms <= (at ?? Infinity)),
    changes: changes.filter((one) => one.at_ms <= (at ?? Infinity)),
    unknown: value ? "" : (why ?? "…"),
  };
}

/** @param {Changed} change */
export function change_words({ kind, thing, what }) {
  const page = OF_NODES.includes(kind) ? "nodes" : PAGE_OF[kind];
  const at = what.indexOf(thing);
  if (!page || !thing || at < 0) return brief(what);
  return make("span", what.slice(0, at), link_to(page, thing, brief(thing)), brief(what.slice(at + thing.length)));
}

/** @param {Incident & {from_ms?: number, until_ms?: number | null}} incident */
export function incident_item(incident) {
  const { what, certainty, change, until_ms, from_ms = incident.since_ms } = incident;
  const when = !from_ms ? "" : until_ms ? `, ${clock(from_ms)} for ${duration(until_ms - from_ms)}` : `, since ${clock(from_ms)}`;
  const more = [
    OF_SERVICES.includes(incident.cause) ? link_to("services", incident.node, "The service") : "",
    until_ms && from_ms ? link_to("now", "", "That moment", { at: String(Math.round((from_ms + until_ms) / 2)) }) : "",
  ];
  return make(
    "li",
    make("h3", until_ms ? brief(what) : bad(brief(what)), " ", make("span.sure", `(${certainty}${when})`)),
    facts([
      ["Harm", brief(incident.harm)],
      ["Why", make("span", ...incident.evidence.map((text) => make("div", brief(text).replace(/(\d) (%|ms|s)(?!\w)/g, "$1\u00a0$2"))))],
      ["After", change ? make("span", `${clock(change.at_ms)}: `, change_words(change)) : ""],
      ["Do", sentence(incident.remedy)],
      ["See", more.some(Boolean) ? make("span.buttons", ...more) : ""],
    ]),
  );
}

/** Many changes of one kind in a row are one line. @param {Changed[]} changes */
function runs(changes) {
  /** @type {Changed[][]} */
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
 * @param {Past[]} incidents
 * @param {Changed[]} changes
 * @param {string} nothing
 */
export function story(incidents, changes, nothing) {
  const wrong = incidents.map(({ from_ms, until_ms, what }) => {
    const lasted = link_to("incidents", "", until_ms ? `for ${duration(until_ms - from_ms)}` : "goes on", { find: what });
    return { at: from_ms, part: make("span", bad(brief(what)), ", ", lasted) };
  });
  const made = runs(changes).map(({ first, more }) => {
    return { at: first.at_ms, part: make("span", change_words(first), more ? make("span.quiet", `, and ${more} more of this kind`) : "") };
  });
  const all = [...wrong, ...made];
  const latest = all.sort((a, b) => b.at - a.at).slice(0, LATEST);
  const more = all.length > LATEST ? make("p", link_to("incidents", "", `${all.length - LATEST} more`)) : "";
  return make("div", dated(latest.map(({ at, part }) => [clock(at), part]), nothing), more);
}

/**
 * What happened to one thing.
 * @param {Place} place
 * @param {string[]} kinds of its changes
 * @param {(incident: Past) => boolean} is_its
 */
export function story_of(place, kinds, is_its) {
  const { incidents, changes, unknown } = past(place);
  const own = changes.filter(({ kind, thing }) => kinds.includes(kind) && thing === place.thing);
  return section("Incidents and changes", unknown ? quiet(unknown) : story(incidents.filter(is_its), own, "This node has seen none."));
}

/** @param {Incident[]} all */
export const incidents_section = (all) => (all.length ? section("", make("ol.list.incidents", ...all.map(incident_item))) : "");
