// @ts-check
// The health of services and applications. Good news needs evidence, and only its record resolves an incident.

import { cached, fetch_json } from "./api.js";
import { bad, format_time, good, make, warn } from "./base.js";
import { SERVICE_CAUSES, current_diagnosis } from "./diagnosis.js";
import { series } from "./graph.js";
import { part_state, release_label, short_name, trouble_of } from "./parts.js";
import { current_traffic, requests_of } from "./traffic.js";

/**
 * @typedef {import("./action_state.js").Incident} Incident
 * @typedef {import("./parts.js").Application} Application
 * @typedef {import("./parts.js").Part} Part
 * @typedef {{word: keyof typeof STATES, detail: string}} Health
 */

/** The colour of each word, the worst first. */
export const STATES = /** @type {const} */ ({
  Failing: "bad",
  Recovering: "warn",
  Degraded: "warn",
  Unknown: "warn",
  Maintenance: "warn",
  Checking: undefined,
  Healthy: "good",
  Idle: undefined,
  Stopped: undefined,
});

/** @type {Health} */
export const MAINTENANCE = { word: "Maintenance", detail: "visitors get the maintenance page" };

const REFRESH_MS = 2000;
/** The period in which the last failed request is sought, and the resolution of its time. */
const [EVIDENCE_S, STEP_S] = [600, 2];
/** The least time of successes that counts as a recovery, and the number of failures whose pauses it must exceed. */
const [QUIET_MIN_S, FAILURES_COMPARED] = [4, 5];
/** The causes that healthy instances of another release disprove. */
const INSTANCE_CAUSES = ["crash loop", "service down"];

/** @param {Incident} incident */
export const is_open = ({ state }) => state === "open" || state === "unknown";

/** @returns {{value?: Incident[], why?: string}} */
export const open_incidents = () => cached("open incidents", REFRESH_MS, async () => (await fetch_json(`/synod/incident-records?since=${Date.now()}`)).filter(is_open));

/** @type {(incident: Incident, job: string) => boolean} */
export const concerns = ({ service, origin, harms }, job) => service === job || origin === job || harms.includes(`job/${job}`);

/** @param {Part} part */
export const is_service = ({ kind }) => kind === "service" || kind === "worker";

/**
 * Returns the time of the last failure, if requests have succeeded since for longer than failures used to pause.
 * @param {number[]} failures the times at which some were counted, s, oldest first
 * @param {number[]} successes
 */
export function quiet_since(failures, successes) {
  const [last, latest] = [failures.at(-1), failures.slice(-FAILURES_COMPARED)];
  const pauses = latest.map((time, i) => time - (latest[i - 1] ?? time));
  return last !== undefined && (successes.at(-1) ?? 0) - last > Math.max(QUIET_MIN_S, ...pauses) ? last : undefined;
}

/** Finds out when a service's requests stopped failing. A rate would show that only after its window. @param {string} job */
async function load_failures(job) {
  const counter = `synod_service_requests_total{service=${JSON.stringify(job)}}`;
  // A counter that is new, or was reset, has grown by its whole value.
  const query = `sum by (code_class) ((${counter} - ${counter} offset ${STEP_S}s >= 0) or ${counter}) > 0`;
  const at = Date.now() - (Date.now() % (STEP_S * 1000));
  const { lines } = await series(query, { page: "", subject: "", params: new URLSearchParams(), at, range_s: EVIDENCE_S }, STEP_S);
  const times = (/** @type {boolean} */ has_failed) =>
    lines.filter(({ metric }) => (metric["code_class"] === "5xx") === has_failed).flatMap(({ points }) => points.map(([time]) => time)).sort((a, b) => a - b);
  return { last_ms: 1000 * (times(true).at(-1) ?? 0), have_ended: quiet_since(times(true), times(false)) !== undefined };
}

/**
 * Returns the evidence that a service is recovering, or "" if there is none.
 * @param {Application} application
 * @param {Part} part
 * @param {Incident} [incident]
 */
function recovery_of({ releases }, part, incident) {
  const { job, healthy, wanted, crash } = part;
  const { cause = "", since_ms = 0 } = incident ?? {};
  const shows_in_requests = !cause || ([...SERVICE_CAUSES, ...INSTANCE_CAUSES].includes(cause) && cause !== "release unfinished");
  if (!shows_in_requests || !is_service(part) || part.is_stale || !healthy || healthy < wanted) return "";
  const { value } = cached(`failures ${job}`, REFRESH_MS, () => load_failures(job));
  if (!value || (crash && crash.at_ms > Math.max(since_ms, value.last_ms))) return "";
  if (value.last_ms > since_ms) return value.have_ended ? `no failed request since ${format_time(value.last_ms)}` : "";
  const is_replaced = releases.some((one) => one.job === job && one.state === "current" && (one.at_ms ?? 0) > since_ms);
  return INSTANCE_CAUSES.includes(cause) && is_replaced ? `${healthy} of ${wanted} healthy on ${release_label(part)}, without a crash` : "";
}

/**
 * Returns the evidence that all services of an open incident are recovering, or "".
 * @param {Application} application
 * @param {Incident} incident
 */
export function incident_recovery(application, incident) {
  const parts = application.parts.filter(({ job }) => concerns(incident, job));
  const evidence = parts.map((part) => recovery_of(application, part, incident));
  // The origin may be a database, none of whose own requests has failed.
  const is_unharmed = (/** @type {Part} */ { job, healthy, wanted }) => job !== incident.service && healthy === wanted && !requests_of(job).errors;
  if (!is_open(incident) || !parts.every((part, i) => evidence[i] || is_unharmed(part))) return "";
  return parts.flatMap(({ job }, i) => (!evidence[i] ? [] : parts.length > 1 ? `${short_name(application.name, job)}: ${evidence[i]}` : evidence[i])).join("; ");
}

/**
 * @param {Application} application
 * @param {Part} part
 * @returns {Health}
 */
export function part_health(application, part) {
  const state = part_state(part);
  const [detail, trouble] = [(state.textContent ?? "").replace(/^[✓!✕] /, ""), trouble_of(state)];
  if (part.is_stale) return { word: trouble > 1 ? "Failing" : "Unknown", detail };
  if (state.matches(".quiet")) return { word: part.state === "stopped" ? "Stopped" : "Idle", detail };
  const incidents = (open_incidents().value ?? []).filter((one) => concerns(one, part.job));
  const evidence = incidents.length ? incidents.map((one) => incident_recovery(application, one)) : [trouble && requests_of(part.job).errors ? recovery_of(application, part) : ""];
  if (evidence.every(Boolean)) return { word: "Recovering", detail: evidence[0] ?? "" };
  if (trouble) return { word: trouble > 1 ? "Failing" : "Degraded", detail };
  if (incidents.length) return { word: "Degraded", detail: `${detail}, but an incident is open` };
  const sources = Object.entries({ "the diagnosis": current_diagnosis(), "its incidents": open_incidents(), "its requests": current_traffic() });
  const [unread] = sources.find(([, { why }]) => why) ?? [];
  if (unread) return { word: "Unknown", detail: `${detail}, but ${unread} cannot be read` };
  return { word: sources.every(([, { value }]) => value) ? "Healthy" : "Checking", detail };
}

/** Returns 0 for the worst health. @param {Health} health */
export const rank_of = ({ word }) => Object.keys(STATES).indexOf(word);

/** An application's services, workers and schedules, stopped or not, and its unfinished jobs. @param {Application} application */
export function lasting_parts({ parts }) {
  const kinds = ["service", "worker", "schedule", "job"];
  return parts.filter(({ kind, state }) => kind !== "job" || ["runs", "waits"].includes(state)).sort((a, b) => kinds.indexOf(a.kind) - kinds.indexOf(b.kind));
}

/**
 * The health of an application is that of its worst part.
 * @param {Application} application
 * @returns {Health}
 */
export function application_health(application) {
  const all = lasting_parts(application).map((part) => ({ part, ...part_health(application, part) }));
  const [worst] = all.sort((a, b) => rank_of(a) - rank_of(b));
  const stopped = all.filter(({ word }) => word === "Stopped").map(({ part }) => part.job);
  if (!worst || worst.word === "Stopped") return { word: worst?.word ?? "Idle", detail: "nothing runs" };
  const name_of = (/** @type {string} */ job) => short_name(application.name, job);
  const [host, job = ""] = application.routes.find(([, service]) => stopped.includes(service)) ?? [];
  if (host) return { word: "Failing", detail: `${name_of(job)} is stopped, so nothing serves ${host}` };
  if (worst.word !== "Healthy") return { word: worst.word, detail: `${name_of(worst.part.job)}: ${worst.detail}` };
  if (open_incidents().value?.some((one) => one.application === application.name)) return { word: "Degraded", detail: "an incident is open" };
  if (application.is_in_maintenance) return MAINTENANCE;
  return { word: "Healthy", detail: stopped.length ? `stopped: ${stopped.map(name_of).join(", ")}` : "no open incident" };
}

/**
 * @param {"good" | "warn" | "bad" | undefined} state
 * @param {string} text
 */
export const label = (state, text) => (state ? { good, warn, bad }[state](text) : make("span.quiet", text));

/** @param {Health} health */
export const health_label = ({ word, detail }) => label(STATES[word], word === "Recovering" ? `recovering: ${detail}` : detail);

/** @type {typeof label} */
export const pill = (state, text) => make("span.pill", label(state, text));
