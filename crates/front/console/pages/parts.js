// @ts-check
// The parts of applications (services, workers, schedules and batch jobs), their states, and the tabs and tiles of their pages.

import { cached, fetch_json } from "./api.js";
import { bad, duration, format_time, good, link_to, make, make_with, table, warn } from "./base.js";
import { FAILURE_CAUSES, SERVICE_CAUSES, current_diagnosis } from "./diagnosis.js";
import { logs_during } from "./log_lines.js";
import { requests_of, with_requests } from "./traffic.js";

/**
 * @typedef {{job: string, run: string | null, state: string, started_ms: number | null, ended_ms: number | null, outcome: string}} Run
 * @typedef {{job: string, kind: string, state: string, wanted: number, healthy: number, unhealthy: string | null, version: number,
 *   release: number | null, is_deploying: boolean, previous_version: number | null, previous_release: number | null,
 *   crash: {at_ms: number, outcome: string, in_a_row: number} | null,
 *   cron: string | null, next_ms: number | null, runs: Run[], is_stale: boolean}} Part
 * @typedef {{job: string, version: number, release: number | null, state: string, image: string | null, changes: string[], error: string | null,
 *   user: string | null, at_ms: number | null}} Release
 * @typedef {{name: string, node: string, is_node_up: boolean, jobs: string[], bytes: number | null, limit: number | null}} Volume
 * @typedef {{name: string, parts: Part[], rollback: [string, number][], rollback_release: number | null, releases: Release[],
 *   newest_release: number | null, has_drifted: boolean, volumes: Volume[], routes: [string, string][], is_in_maintenance?: boolean, environment?: Environment | null}} Application
 * @typedef {{project: string, name: string, is_protected: boolean, expires_after_ms: number | null, deployed_ms: number}} Environment
 */

const REFRESH_MS = 2000;
/** How long a crash is mentioned, and how long a series of them counts as going on. The longest restart delay is a minute. */
const CRASH_SHOWN_MS = 600_000;
const CRASH_LOOP_MS = 120_000;
const CRASHES_MIN = 3;
/** @type {Record<string, string>} */
const STATE_WORDS = { runs: "running", waits: "pending" };

/** @returns {{value?: Application[], why?: string}} */
export const all_applications = () => cached("applications", REFRESH_MS, () => fetch_json("/synod/applications"));

/**
 * @param {{name: string} | {job: string}} which
 * @returns {Promise<Application | undefined>}
 */
export const fetch_application = async (which) => (await fetch_json(`/synod/applications?${new URLSearchParams(which)}`))[0];

/** Returns a job's application with its details, once it has loaded. @param {{job: string}} which */
export const application_of = (which) => cached(`application of ${which.job}`, REFRESH_MS, () => fetch_application(which));

/**
 * @param {string} application
 * @param {string} job
 */
export const short_name = (application, job) => (application && job.startsWith(`${application}-`) ? job.slice(application.length + 1) : job);

/** Names the state of a service. Only one from before Synod 0.6 has no release. @param {{release: number | null, version: number}} state */
export const release_label = ({ release, version }) => (release ? `release ${release}` : `v${version}`);

/** Names the state that has a service's `version`, if its application remembers it. @type {(application: Application | undefined, job: string, version: number | null) => string} */
export function label_in(application, job, version) {
  const kept = application?.releases.find((release) => release.job === job && release.version === version);
  return kept ? release_label(kept) : "";
}

/** Names what a registered instance runs. A program that Synod does not deploy has its own words for that. @type {(service: string, version?: string) => string} */
export function instance_label(service, version = "") {
  const { value, why } = all_applications();
  const part = value?.flatMap(({ parts }) => parts).find(({ job }) => job === service);
  if (!part) return value || why ? version : "";
  return String(part.version) === version ? release_label(part) : label_in(application_of({ job: service }).value, service, Number(version));
}

/** A container needs to declare no port to be called. @param {Part} part */
export const kind_of = ({ job, kind }) => (kind === "worker" && requests_of(job).rate ? "service" : kind);

/** Returns 0 for a state that is fine, 1 for a warning, and 2 for a failure. @param {Element} state */
export const trouble_of = (state) => (state.matches(".bad") ? 2 : state.matches(".warn") ? 1 : 0);

/** @param {Run} run */
function run_state({ state, outcome }) {
  if (state === "failed") return bad(outcome || state);
  return state === "done" || state === "runs" ? good(STATE_WORDS[state] ?? state) : make("span.quiet", STATE_WORDS[state] ?? state);
}

/** The state of a service or a worker, by its instances alone. @param {Part} part */
function instances_state({ kind, wanted, healthy, crash, is_deploying, release, version }) {
  const count = `${healthy} of ${wanted} ${kind === "worker" ? "running" : "healthy"}`;
  const ago_ms = crash ? Date.now() - crash.at_ms : Infinity;
  if (crash && crash.in_a_row >= CRASHES_MIN && ago_ms < CRASH_LOOP_MS) return bad(`keeps crashing: ${crash.outcome}`);
  const words = [count, is_deploying && `deploying ${release_label({ release, version })}`, ago_ms < CRASH_SHOWN_MS && `crashed ${duration(ago_ms)} ago`].filter(Boolean).join(", ");
  return (healthy === wanted && ago_ms >= CRASH_SHOWN_MS ? good : healthy || is_deploying ? warn : bad)(words);
}

/** The state of a part, which is only the last known one without a quorum. @param {Part} part */
export function part_state(part) {
  const state = recorded_state(part);
  return part.is_stale && state.matches(".good") ? warn(`last known: ${state.textContent?.slice(2)}. The cluster has no quorum`) : state;
}

/** The state of a part, by its instances, its requests and the diagnosis. @param {Part} part */
function recorded_state(part) {
  const [last] = part.runs.filter(({ state }) => state === "done" || state === "failed");
  if (part.kind === "job" && part.runs[0]) return run_state(part.runs[0]);
  if (["stopped", "stopping", "done"].includes(part.state)) return make("span.quiet", part.state);
  if (part.kind === "schedule") return !last ? make("span.quiet", "has not run yet") : last.state === "done" ? good("the last run succeeded") : bad(`the last run ${last.outcome.startsWith("failed") ? "" : "failed: "}${last.outcome}`);
  const state = with_requests(part.job, instances_state(part));
  const { incidents = [], verdicts = [] } = current_diagnosis().value ?? {};
  const own = incidents.filter(({ cause, node }) => SERVICE_CAUSES.includes(cause) && node === part.job);
  const is_origin = own.some(({ cause }) => cause !== "release unfinished");
  const is_affected = verdicts.some(({ suffering }) => suffering.includes(part.job));
  const has_failed = own.some(({ cause }) => FAILURE_CAUSES.includes(cause));
  if (trouble_of(state) || !(own.length || is_affected)) return state;
  if (!is_origin && !is_affected) return warn(`${state.textContent?.slice(2)}, but the release is unfinished`);
  return (has_failed ? bad : warn)(`${is_origin ? "has" : "is affected by"} an incident, although ${state.textContent?.slice(2)}`);
}

/** The runs of a schedule, each with its log. @param {Run[]} runs */
export function runs_table(runs) {
  const rows = runs.map((run) => {
    const [from_ms, until_ms] = [run.started_ms ?? 0, run.ended_ms];
    return [link_to("jobs", run.job, format_time(from_ms)), run_state(run), until_ms ? duration(until_ms - from_ms) : "", logs_during("Log", { job: run.job }, from_ms, until_ms)];
  });
  return table(["Started", "Result", "Took", ""], rows, "It has not run yet.");
}

/**
 * Links that set the parameter `tab`, and keep only the time. The first tab is open unless the URL names another.
 * @param {import("./base.js").Route} route
 * @param {[string, string][]} all names and their titles
 */
export function tabs(route, all) {
  const [open] = all.find(([name]) => name === route.params.get("tab")) ?? all[0] ?? [];
  const links = all.map(([name, text]) => {
    const link = link_to(route.page, route.subject, text, { tab: name });
    if (name === open) link.setAttribute("aria-current", "page");
    return link;
  });
  return make_with("nav.tabs", { "aria-label": "Tabs" }, ...links);
}

/**
 * One figure. With `href` the whole tile is a link, so nothing in it may be one. `graph` fills its lower edge.
 * @typedef {{title: string, value: string | Node, note?: string | Node | undefined, state?: "good" | "warn" | "bad" | undefined,
 *   href?: string | undefined, graph?: string | Node | undefined}} Tile
 */

/** The symbol of a tile's state, and its name for screen readers. @type {Record<"good" | "warn" | "bad", [string, string]>} */
const TILE_MARKS = { good: ["✓", "Fine"], warn: ["!", "Warning"], bad: ["✕", "Failing"] };

/** @param {Tile} tile */
function tile({ title, value, note, state, href, graph }) {
  const mark = state ? make_with(`span.tile-mark.${state}`, { role: "img", "aria-label": TILE_MARKS[state][1] }, TILE_MARKS[state][0]) : "";
  const inside = [make("div.tile-title", title, mark), make("div.tile-value", value), note ? make("div.tile-note", note) : "", graph ? make("div.tile-graph", graph) : ""];
  return make_with(href ? "a.tile" : "div.tile", { "data-tile": title, ...(state && { "data-state": state }), ...(href && { href }) }, ...inside);
}

/** A grid of the figures that matter most. @param {Tile[]} all */
export const tiles = (all) => make("div.tiles", ...all.map(tile));
