// @ts-check
// The tab Releases: an application's releases with their differences, or those that have changed one service.

import { draw_diff, release_button, revert_button, setting_name } from "./action_releases.js";
import { diff_of } from "./action_state.js";
import { includes, missing, row, rows } from "./application_page.js";
import { abbreviate, bad, duration, format_time, make, make_with, quiet, section } from "./base.js";
import { release_label, short_name } from "./parts.js";
import { pill } from "./service_health.js";

/**
 * @typedef {import("./application_page.js").Scope} Scope
 * @typedef {import("./action_state.js").StoredRelease} Release
 * @typedef {import("./parts.js").Release & {variables?: string[]}} Version the state that a release has given one service.
 * `variables`: the names of those that changed
 */

const VERSIONS_MAX = 30;
/** The newest releases, whose differences load without a click. */
const DIFFS_SHOWN = 3;
/** @type {Record<string, "good" | "warn" | "bad">} */
const COLOURS = { failed: "bad", "rolled back": "bad", cancelled: "warn", running: "warn", finishing: "warn", deploying: "warn" };

/** Compares a release with the one before it, if that is kept. @type {(scope: Scope, release: Release) => ReturnType<typeof diff_of> | undefined} */
function differences({ state }, { number }) {
  const before = state?.releases?.find((one) => one.number < number);
  return state && before && diff_of(state.released_as, before.number, number);
}

/** @type {(job: string) => (difference: import("./action_state.js").Difference) => boolean} */
const is_about = (job) => ({ setting }) => setting.split(": ")[0] === job;

/** @param {string} label */
export const capitalized = (label) => label.replace(/^release/, "Release");

/** Returns the release that has made a version, if it is kept. @type {(scope: Scope, version: Version) => Release | undefined} */
export const stored_release = ({ state }, { release }) => state?.releases?.find(({ number }) => number === release);

/** @param {Version} version */
const is_running = ({ state }) => state === "current" || state === "deploying";

/** The versions of the page's services, newest first. A restart is a part of its release. @param {Scope} scope */
export function versions_of(scope) {
  /** @type {Map<string, Version>} */
  const distinct = new Map();
  for (const version of scope.application.releases.filter(({ job }) => includes(scope, job))) {
    const key = `${version.job} ${release_label(version)}`;
    const restart = distinct.get(key);
    distinct.set(key, restart && restart.state !== "rolled back" ? { ...version, state: restart.state } : version);
  }

  const all = [...distinct.values()];
  // A version that was rolled back comes just after the one that replaced it.
  const time_of = (/** @type {Version} */ one) => one.at_ms ?? (all.find(({ job, at_ms, version }) => job === one.job && at_ms && version < one.version)?.at_ms ?? 0) + 1;
  return all.sort((a, b) => time_of(b) - time_of(a));
}

/** @param {Scope} scope @returns {import("./tab_data.js").Summary} */
export function release_summary(scope) {
  const when = (/** @type {Release | Version} */ { at_ms, user }) => [at_ms && `${duration(Date.now() - at_ms)} ago`, user && `by ${user}`].filter(Boolean).join(" ");
  const newest = scope.state?.releases?.[0];
  if (newest && !scope.part) {
    const { has_drifted } = scope.application;
    const note = `${newest.state === "succeeded" ? newest.kind : standing(scope, newest)}, ${when(newest)}${has_drifted ? "; a service has changed since" : ""}`;
    if (newest.verdict?.result === "worse" && !has_drifted) return { value: `Release ${newest.number}`, note: `worse than release ${newest.verdict.compared_with}; ${note}`, state: "bad" };
    return { value: `Release ${newest.number}`, note, state: COLOURS[newest.state] };
  }

  const versions = versions_of(scope);
  const current = versions.find(({ state }) => state !== "earlier" && state !== "rolled back");
  if (!current) return { value: "None", note: "no service is deployed" };

  const value = capitalized(release_label(current));
  const subject = scope.part ? "" : `of ${short_name(scope.application.name, current.job)}, `;
  const [last] = versions;
  if (last?.state === "rolled back") return { value, note: `${subject}${release_label(last)} ${version_standing(scope, last) === "failed" ? "has failed" : "was rolled back"}`, state: "warn" };
  return { value, note: subject + when(current), state: COLOURS[current.state] };
}

/** @param {Release | Version} made */
const made_by = ({ at_ms, user }) => [at_ms && format_time(at_ms), user && `by ${user}`].filter(Boolean).join(" ");

/** Returns the releases after one, oldest first. @type {(scope: Scope, release: Release) => Release[]} */
const later_than = ({ state }, release) => (state?.releases ?? []).filter(({ number }) => number > release.number).reverse();

/** Returns whether a release is a rollback that has undone release `number`. @type {(release: Release | undefined, number: number) => boolean} */
const undoes = (release, number) => release?.state === "succeeded" && Boolean(release.rollback) && (release.rollback?.to ?? 0) < number;

/** A release that was undone has succeeded too, but is no good one to return to. @type {(scope: Scope, release: Release) => string} */
function standing(scope, release) {
  if (release.state === "running" || release.state === "finishing") return "deploying";
  if (release.state !== "succeeded") return release.state;

  const { name, parts, releases, has_drifted } = scope.application;
  const later = later_than(scope, release);
  const [next] = later;
  if (undoes(next, release.number)) {
    const job = next?.rollback?.job;
    if (!job || name === "default") return "rolled back";
    if (releases.some((version) => version.job === job && version.release === release.number)) return `${short_name(name, job)} rolled back`;
  }

  // A later release that has not succeeded may have left its services behind.
  const has_left_changes = releases.some((version) => includes(scope, version.job) && is_running(version) && (version.release ?? 0) > release.number);
  if (has_drifted || has_left_changes || later.some(({ state }) => state === "succeeded")) return "earlier";
  return parts.some(({ job, kind, state }) => includes(scope, job) && kind !== "job" && !state.startsWith("stop")) ? "current" : "stopped";
}

/** @type {(scope: Scope, version: Version) => string} */
function version_standing(scope, version) {
  const release = stored_release(scope, version);
  if (version.state === "rolled back") return release?.state === "failed" ? "failed" : version.state;
  if (version.state !== "earlier" || !release) return version.state;

  const made = versions_of(scope).filter(({ job }) => job === version.job).map((kept) => kept.release);
  return undoes(later_than(scope, release).find(({ number }) => made.includes(number)), release.number) ? "rolled back" : "earlier";
}

/** @param {Release} release */
function verdict_lines({ verdict }) {
  if (!verdict) return [];

  const line = `Compared with release ${verdict.compared_with}: ${verdict.label}`;
  return [verdict.result === "worse" ? bad(line) : line, ...verdict.evidence];
}

/** @type {(scope: Scope, release: Release, shows_diff: boolean, button?: string | Node) => HTMLElement} */
export function release_row(scope, release, shows_diff, button = "") {
  const [{ number, kind, commit, error }, state] = [release, standing(scope, release)];
  const diff = shows_diff ? differences(scope, release) : undefined;
  const changes = diff?.value ? draw_diff(diff.value) : diff ? quiet(diff.why ?? "…") : shows_diff && number > 1 ? "No earlier release is kept." : "";
  const facts = [kind, made_by(release), commit && `commit ${commit.slice(0, 12)}`].filter(Boolean).join(" · ");
  const opener = shows_diff ? "" : make_with("button", { type: "button", "data-param": "diff", value: String(number) }, "Show changes");
  return row(make("span", `Release ${number} `, pill(COLOURS[state], state)), [facts, error && bad(error), ...verdict_lines(release), changes], opener, button);
}

/** @type {(scope: Scope, version: Version, button?: string | Node) => HTMLElement} */
export function version_row(scope, version, button = "") {
  const { job, image, changes, error } = version;
  const release = stored_release(scope, version);
  const state = version_standing(scope, version);
  const diff = release && differences(scope, release)?.value?.filter(is_about(job));
  const facts = [release?.kind, made_by(release ?? version), image && abbreviate(image)].filter(Boolean).join(" · ");
  const fields = changes.map((field) => (field === "env" ? `variables ${version.variables?.join(", ") ?? ""}`.trim() : setting_name(field))).join("; ");
  const subject = scope.part ? "" : ` of ${short_name(scope.application.name, job)}`;
  const name = make("span", `${capitalized(release_label(version))}${subject} `, pill(COLOURS[state], state));
  return row(name, [facts, error ? bad(error) : "", diff?.length ? draw_diff(diff) : fields && `Changed: ${fields}`], button);
}

/** The releases that have changed the page's services. @param {Scope} scope */
function service_releases(scope) {
  const { name, parts } = scope.application;
  const items = versions_of(scope).slice(0, VERSIONS_MAX).map((version) => {
    const is_offered = version.state === "earlier" && parts.some(({ job, state }) => job === version.job && state !== "stopped");
    return version_row(scope, version, is_offered ? revert_button(name, version, `Roll back to ${version.release ?? release_label(version)}`) : "");
  });
  return make("section.releases", make("h2", "Releases"), rows(items, "No service is deployed."));
}

/** @param {Scope} scope */
export function releases_tab(scope) {
  const { state, route } = scope;
  if (scope.part || state?.releases?.length === 0) return [service_releases(scope)];
  if (!state?.releases) return [section("Releases", missing(scope, "releases"))];

  const releases = state.releases.map((release, i) => release_row(scope, release, i < DIFFS_SHOWN || route.params.get("diff") === String(release.number), release_button(state, release)));
  return [make("section.releases", make("h2", "Releases"), rows(releases))];
}

/**
 * The application's releases, as marks in a graph.
 * @param {import("./application_page.js").Scope} scope
 * @returns {import("./graph.js").Mark[]}
 */
export const marks_of = ({ state }) => (state?.releases ?? []).map(({ number, kind, state: outcome, at_ms }) => ({ at_ms, label: `release ${number}`, words: `Release ${number} (${kind}): ${outcome}` }));
