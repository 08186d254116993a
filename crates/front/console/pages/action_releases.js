// @ts-check
// Buttons that follow, cancel and roll back a release, and the differences between releases.

import { button, define, progress_button, send } from "./action_dialog.js";
import { target_of } from "./action_services.js";
import { abbreviate, address, bad, duration, make, quiet } from "./base.js";

/**
 * @typedef {import("./parts.js").Application} Application
 * @typedef {import("./action_state.js").ApplicationState} ApplicationState
 * @typedef {import("./action_state.js").Difference} Difference
 */

const DATA_STAYS = "Data in volumes and databases is not rolled back.";
const SETTING_NAMES = new Map([["image.name", "image"], ["count", "instances"], ["min_healthy_ms", "time that a new instance must stay healthy"]]);

/** @param {string} path */
export const setting_name = (path) => SETTING_NAMES.get(path) ?? path.replace(/_ms$/, "");

/** Describes the change of a variable. Masked values may look equal. @type {(old: unknown, next: unknown) => string} */
function describe_values(old, next) {
  const [from, to] = [old, next].map((value) => abbreviate(String(value) || '""'));
  if (old === null) return `added: ${to}`;
  if (next === null) return `removed, was ${from}`;
  return from === to ? "changed" : `${from} → ${to}`;
}

/**
 * Describes a difference in one line, such as "shop-web: variable MODE slow → fast".
 * @param {Difference} difference
 */
function describe_difference({ setting, old, new: next }) {
  const verb = old === null || old === "absent" ? "added" : next === null || next === "absent" ? "removed" : "changed";
  const [subject, path] = setting.split(": ");
  if (!path) return `${subject} ${verb}`;
  if (path.startsWith("env.")) return `${subject}: variable ${path.slice("env.".length)} ${describe_values(old, next)}`;
  const [, mount, kind] = path.match(/\.mounts\.(.*)\.source\.(file|content)\./i) ?? [];
  if (kind?.toLowerCase() === "file") return `${subject}: secret ${mount} ${verb}`;
  if (mount) return `${subject}: file ${mount} ${verb}`;
  if (path.endsWith("_ms")) return `${subject}: ${setting_name(path)} ${[old, next].map((ms) => (ms === null ? "default" : duration(Number(ms)))).join(" → ")}`;
  const [from, to] = [old, next].map((value) => abbreviate(value === null ? "none" : typeof value === "string" ? value : JSON.stringify(value)));
  return `${subject}: ${setting_name(path)} ${from} → ${to}`;
}

/**
 * Lists differences, beginning with those that widen access.
 * @param {Difference[]} differences
 */
export function draw_diff(differences) {
  if (!differences.length) return quiet("No setting differs.");

  const notes = differences.flatMap((difference) => difference.notes ?? [{ text: describe_difference(difference), widens: false }]);
  const warnings = notes.filter((note) => note.widens).map((note) => bad(note.text));
  const others = new Set(notes.filter((note) => !note.widens).map((note) => note.text));
  return make("ul.steps", ...[...warnings, ...others].map((line) => make("li", line)));
}

/** Names an application as `-p` does. A service without one has its releases under "service NAME". @param {string} name */
const project_of = (name) => name.replace(/^service /, "default/");

/** The pages of an incident, a service and a job show the recovery themselves. @param {import("./action_dialog.js").Params} params */
const destination = ({ application }) => (/^#(incidents|services|jobs)\//.test(location.hash) ? location.hash.replace(/\?.*/, "") : address("applications", application));

/** @type {import("./action_dialog.js").Action} */
const ROLLBACK = {
  label: "Roll back",
  question: ({ name }) => `Roll back ${name.replace(":", " to release ")}?`,
  effect: DATA_STAYS,
  has_plan: true,
  commands({ name }) {
    const [application = "", to] = name.split(":");
    return [["rollback", "-p", application, ...(to ? ["--to", to] : [])]];
  },
  destination,
};

define({
  revert: {
    ...ROLLBACK,
    question: ({ name, release, version }) => `Roll back ${name} to ${release ? `release ${release}` : `v${version}`}?`,
    effect: `Other services stay as they are. ${DATA_STAYS}`,
    commands: (params) => [["rollback", target_of(params), "--to", params["release"] ? `r${params["release"]}` : `v${params["version"]}`]],
  },
  "rollback-release": ROLLBACK,
  // A rollback replaces the running release, so one request does both.
  "undo-release": {
    ...ROLLBACK,
    label: "Cancel and roll back",
    question: ({ name, seen }) => `Cancel release ${seen}, and roll back ${name.replace(":", " to release ")}?`,
    right: "rollback-release",
    send: (params) => send("rollback-release", params),
  },
  "cancel-release": {
    label: "Cancel release",
    question: ({ name, seen }) => `Cancel release ${seen} of ${name}?`,
    effect: "Nothing is rolled back. Services whose update has begun still get this release, and visitors see it. The others stay as they are.",
    is_dangerous: true,
    commands: ({ name }) => [["release", "cancel", "-p", project_of(name)]],
  },
});

/**
 * Returns one service to an earlier state.
 * @param {string} application
 * @param {{job: string, release: number | null, version: number}} goal
 * @param {string} [label]
 */
export const revert_button = (application, { job, release, version }, label) =>
  button("revert", job, release ? { application, release: String(release) } : { application, version: String(version) }, label);

/**
 * Undoes the last change of the application, or of one part. After a rollback, there is no such button.
 * @param {Application} application
 * @param {import("./parts.js").Part} [part]
 */
export function rollback_button({ name, releases, rollback, rollback_release }, part) {
  if (!part && rollback_release) return button("rollback-release", `${name}:${rollback_release}`, { application: name });
  if (!part) return rollback.length && name !== "default" ? button("rollback-release", name, { application: name }) : "";

  const { job, release, previous_release, previous_version } = part;
  if (!previous_version) return "";
  if (!release || previous_release !== release) return revert_button(name, { job, release: previous_release, version: previous_version });

  // The last change was a restart, which stays within its release.
  const goal = releases.find((kept) => kept.job === job && kept.state === "earlier" && kept.release !== release);
  return goal ? revert_button(name, goal) : "";
}

/**
 * Returns the application to a release that the user has chosen, if that has succeeded and is not the newest.
 * @param {ApplicationState} state
 * @param {import("./action_state.js").StoredRelease} release
 */
export function release_button({ name, releases }, { number, state }) {
  const is_offered = state === "succeeded" && number !== releases?.[0]?.number;
  return is_offered ? button("rollback-release", `${name}:${number}`, { application: name }, `Roll back to ${number}`) : "";
}

/**
 * Cancel the newest release while it runs, with or without a rollback.
 * @param {Application} application
 * @param {ApplicationState} state
 */
export function cancel_buttons({ name, rollback_release, newest_release }, { released_as, releases }) {
  if (releases?.[0]?.state !== "running") return [];
  const params = { application: name, seen: String(releases[0].number) };
  const undo = rollback_release && newest_release === releases[0].number ? button("undo-release", `${name}:${rollback_release}`, params) : "";
  if (undo) undo.classList.add("primary");
  return [undo, button("cancel-release", released_as, params, undo ? "Cancel only" : undefined)];
}

/** Shows the progress of the newest release, while it runs. @param {ApplicationState} state */
export function follow_button({ released_as: name, releases, progress }) {
  const release = String(releases?.[0]?.number);
  return releases && progress?.state === "running" ? progress_button(`Release ${release} of ${name}`, { name, release }, ["release", "follow", "-p", project_of(name)]) : "";
}
