// @ts-check
// The tab Releases: an application's releases with their differences, and the versions of its services.

import { draw_diff, release_button, setting_name, version_button } from "./action_releases.js";
import { diff_of } from "./action_state.js";
import { includes, missing, row, rows } from "./application_page.js";
import { abbreviate, bad, duration, format_time, make, make_with, quiet, section } from "./base.js";
import { short_name } from "./parts.js";
import { pill } from "./service_health.js";

/**
 * @typedef {import("./application_page.js").Scope} Scope
 * @typedef {import("./action_state.js").StoredRelease} Release
 * @typedef {import("./parts.js").Release & {variables?: string[]}} Version `variables`: the names of those that changed
 */

const VERSIONS_MAX = 30;
/** The newest releases, whose differences load without a click. */
const DIFFS_SHOWN = 3;
/** @type {Record<string, "good" | "warn" | "bad">} */
const COLOURS = { failed: "bad", "rolled back": "bad", cancelled: "warn", running: "warn", finishing: "warn", deploying: "warn" };

/** Compares a release with the one before it, if that is kept. @type {(scope: Scope, release: Release) => ReturnType<typeof diff_of> | undefined} */
function differences({ application, state }, { number }) {
  const before = state?.releases?.find((one) => one.number < number);
  return before && diff_of(application.name, before.number, number);
}

/** @type {(job: string) => (difference: import("./action_state.js").Difference) => boolean} */
const is_about = (job) => ({ setting }) => setting.split(": ")[0] === job;

/**
 * Finds the release that made a version: one that began after the version before it, and changed that service.
 * @param {Scope} scope
 * @param {Version} version
 */
export function release_of(scope, { job, version, at_ms }) {
  const own = scope.application.releases.filter((one) => one.job === job);
  const after_ms = Math.max(0, ...own.map((one) => (one.version < version && one.at_ms !== at_ms ? (one.at_ms ?? 0) : 0)));
  // A version that was rolled back has no time, and only the last of those is kept.
  const found = scope.state?.releases?.find((one) => (at_ms ? one.at_ms <= at_ms : one.state === "failed"));
  if (!found || found.at_ms <= after_ms) return undefined;
  return found.number === 1 || differences(scope, found)?.value?.some(is_about(job)) ? found : undefined;
}

/** The versions of the page's services, newest first. @param {Scope} scope */
export function versions_of(scope) {
  const all = scope.application.releases.filter(({ job }) => includes(scope, job));
  // A version that was rolled back comes just after the one that replaced it.
  const time_of = (/** @type {Version} */ one) => one.at_ms ?? (all.find(({ job, at_ms, version }) => job === one.job && at_ms && version < one.version)?.at_ms ?? 0) + 1;
  return [...all].sort((a, b) => time_of(b) - time_of(a));
}

/** @param {Scope} scope @returns {import("./tab_data.js").Summary} */
export function release_summary(scope) {
  const when = (/** @type {Release | Version} */ { at_ms, user }) => [at_ms && `${duration(Date.now() - at_ms)} ago`, user && `by ${user}`].filter(Boolean).join(" ");
  const [newest, versions] = [scope.state?.releases?.[0], versions_of(scope)];
  const current = versions.find(({ state }) => state !== "earlier" && state !== "rolled back");
  if (newest && !scope.part) {
    const is_changed = current && (current.at_ms ?? 0) > newest.at_ms && differences(scope, newest)?.value && release_of(scope, current) !== newest;
    const note = `${newest.state === "succeeded" ? newest.kind : standing(scope, newest)}, ${when(newest)}${is_changed ? `; ${short_name(scope.application.name, current.job)} has changed since` : ""}`;
    if (newest.verdict?.result === "worse" && !is_changed) return { value: `Release ${newest.number}`, note: `worse than release ${newest.verdict.compared_with}; ${note}`, state: "bad" };
    return { value: `Release ${newest.number}`, note, state: COLOURS[newest.state] };
  }
  if (!current) return { value: "None", note: "no service is deployed" };
  const value = scope.part ? `Version ${current.version}` : `${short_name(scope.application.name, current.job)} v${current.version}`;
  if (versions[0]?.state === "rolled back") return { value, note: `version ${versions[0].version} was rolled back`, state: "warn" };
  const release = release_of(scope, current);
  return { value, note: `${release ? `release ${release.number}, ` : ""}${when(current)}`, state: COLOURS[current.state] };
}

/** @param {Release | Version} made */
const made_by = ({ at_ms, user }) => [at_ms && format_time(at_ms), user && `by ${user}`].filter(Boolean).join(" ");

/** A release that was undone has succeeded too, but is no good one to return to. @type {(scope: Scope, release: Release) => string} */
function standing({ state }, release) {
  if (release.state === "running" || release.state === "finishing") return "deploying";
  if (release.state !== "succeeded") return release.state;
  const next = state?.releases?.filter(({ number }) => number > release.number).at(-1);
  const goal = Number(/^rollback to (\d+)/.exec(next?.kind ?? "")?.[1]);
  return !next ? "current" : next.state === "succeeded" && goal < release.number ? "rolled back" : "earlier";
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

/** Returns whether the release that made a version was rolled back. @type {(scope: Scope, version: Version) => boolean} */
function was_undone(scope, version) {
  const latest = scope.state?.releases?.find(({ at_ms }) => at_ms <= (version.at_ms ?? 0));
  return latest !== undefined && standing(scope, { ...latest, state: "succeeded" }) === "rolled back" && release_of(scope, version) === latest;
}

/** @type {(scope: Scope, version: Version, button?: string | Node) => HTMLElement} */
export function version_row(scope, one, button = "") {
  const { job, version, image, changes, error } = one;
  const release = scope.part && release_of(scope, one);
  const state = one.state === "earlier" && was_undone(scope, one) ? "rolled back" : one.state;
  const diff = release && differences(scope, release)?.value?.filter(is_about(job));
  const facts = [release && `release ${release.number}`, made_by(one) && `deployed ${made_by(one)}`, image && abbreviate(image)].filter(Boolean).join(" · ");
  const fields = changes.map((field) => (field === "env" ? `variables ${one.variables?.join(", ") ?? ""}`.trim() : setting_name(field))).join("; ");
  const name = make("span", `${short_name(scope.application.name, job)} v${version} `, pill(COLOURS[state], state));
  return row(name, [facts, error ? bad(error) : "", diff?.length ? draw_diff(diff) : fields && `Changed: ${fields}`], button);
}

/** @param {Scope} scope */
export function releases_tab(scope) {
  const { application, state, route } = scope;
  const versions = versions_of(scope).slice(0, VERSIONS_MAX).map((one) => {
    const part = application.parts.find(({ job }) => job === one.job);
    return version_row(scope, one, part && part.state !== "stopped" && one.state === "earlier" ? version_button(application.name, part, one.version) : "");
  });
  const own = make("section.releases", make("h2", "Versions"), rows(versions, "No service is deployed."));
  if (scope.part || state?.releases?.length === 0) return [own];
  if (!state?.releases) return [section("Releases", missing(scope, "releases")), state || scope.why ? own : ""];
  const releases = state.releases.map((one, i) => release_row(scope, one, i < DIFFS_SHOWN || route.params.get("diff") === String(one.number), release_button(state, one)));
  return [make("section.releases", make("h2", "Releases"), rows(releases)), section("", make("details", make("summary", "Versions of each service"), rows(versions, "None.")))];
}

/**
 * The application's releases, as marks in a graph.
 * @param {import("./application_page.js").Scope} scope
 * @returns {import("./graph.js").Mark[]}
 */
export const marks_of = ({ state }) => (state?.releases ?? []).map(({ number, kind, state: outcome, at_ms }) => ({ at_ms, label: `release ${number}`, words: `Release ${number} (${kind}): ${outcome}` }));
