// @ts-check
// Buttons that follow, cancel and roll back a release, and the differences between releases.

import { button, define, progress_button, send } from "./action_dialog.js";
import { target_of } from "./action_services.js";
import { fetch_diff } from "./action_state.js";
import { abbreviate, address, bad, duration, make, quiet } from "./base.js";

/**
 * `newest_release`: the number to which a rollback is pinned.
 * @typedef {import("./parts.js").Application & {newest_release?: number | null}} Application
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
 * @param {string} of_secret the words for a secret that has another value
 */
export function describe_difference({ setting, old, new: next }, of_secret = "changed") {
  const verb = old === null || old === "absent" ? "added" : next === null || next === "absent" ? "removed" : "changed";
  const [subject, path] = setting.split(": ");
  if (!path) return `${subject} ${verb}`;
  if (path.startsWith("env.")) return `${subject}: variable ${path.slice("env.".length)} ${describe_values(old, next)}`;
  const [, mount, kind] = path.match(/\.mounts\.(.*)\.source\.(file|content)\./i) ?? [];
  if (kind?.toLowerCase() === "file") return `${subject}: secret ${mount} ${verb === "changed" ? of_secret : verb}`;
  if (mount) return `${subject}: file ${mount} ${verb}`;
  if (path.endsWith("_ms")) return `${subject}: ${setting_name(path)} ${[old, next].map((ms) => (ms === null ? "default" : duration(Number(ms)))).join(" → ")}`;
  const [from, to] = [old, next].map((value) => abbreviate(value === null ? "none" : typeof value === "string" ? value : JSON.stringify(value)));
  return `${subject}: ${setting_name(path)} ${from} → ${to}`;
}

/**
 * Lists differences, beginning with a warning of migrated data, and those that widen access.
 * @param {Difference[]} differences
 * @param {string} [of_secret]
 */
export function draw_diff(differences, of_secret) {
  if (!differences.length) return quiet("No setting differs.");

  const notes = differences.flatMap((difference) => difference.notes ?? [{ text: describe_difference(difference, of_secret), widens: false }]);
  const of_data = differences.find(({ setting }) => setting === "data")?.notes?.[0];
  const warnings = notes.filter((note) => note.widens || note === of_data).map((note) => bad(note.text));
  const others = new Set(notes.filter((note) => !note.widens && note !== of_data).map((note) => note.text));
  return make("ul.steps", ...[...warnings, ...others].map((line) => make("li", line)));
}

/** Splits `NAME:NUMBER,…`. @param {string} steps */
const goals_of = (steps) => steps.split(",").map((step) => ({ name: step.replace(/:\d+$/, ""), number: step.replace(/.*:/, "") }));

/** The pages of an incident, a service and a job show the recovery themselves. @param {import("./action_dialog.js").Params} params */
const destination = ({ application }) => (/^#(incidents|services|jobs)\//.test(location.hash) ? location.hash.replace(/\?.*/, "") : address("applications", application));

/** @type {import("./action_dialog.js").Action} */
const ROLLBACK = {
  label: "Roll back",
  question: ({ name }) => `Roll back ${name.replace(":", " to release ")}?`,
  effect: `Its services, schedules and routes return to that release. Secrets keep their values. Routes keep their restrictions, and changes by hand. Removed hosts and closed ports return only if you run the command with --widen-access. ${DATA_STAYS}`,
  commands: (params) => goals_of(params.name).map(({ name, number }) => ["rollback", "-p", name, "--to", number]),
  preview: async ({ name, application = "", seen }) => draw_diff(await fetch_diff(application, Number(seen), Number(goals_of(name)[0]?.number), true), "keeps its current value"),
  destination,
};

define({
  rollback: {
    label: "Roll back",
    question: ({ name }) => `Roll back ${goals_of(name).map((goal) => `${goal.name} to version ${goal.number}`).join(", and ")}?`,
    effect: `The earlier version is rolled out one instance at a time. Ports that have been closed since stay closed. ${DATA_STAYS}`,
    commands: (params) => goals_of(params.name).map(({ name, number }) => ["rollback", target_of({ ...params, name }), "--to", number]),
    destination,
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
    effect: "Nothing is rolled back. Services whose update has begun still get the new version, and visitors see it. The others keep their version.",
    is_dangerous: true,
    commands: ({ name }) => [["release", "cancel", "-p", name]],
  },
});

/**
 * Undoes the last change of the application, or the last version of one part. After a rollback, there is no such button.
 * @param {Application} application
 * @param {import("./parts.js").Part} [part]
 */
export function rollback_button({ name, parts, rollback, rollback_release, newest_release }, part) {
  if (!part && rollback_release) return button("rollback-release", `${name}:${rollback_release}`, { application: name, seen: String(newest_release) });
  if (part) return part.previous_version ? version_button(name, part, part.previous_version) : "";
  const seen = rollback.map(([job]) => parts.find((one) => one.job === job)?.version).join(",");
  return rollback.length ? button("rollback", rollback.map((step) => step.join(":")).join(","), { application: name, seen }) : "";
}

/**
 * Returns one service to a version that the user has chosen.
 * @param {string} application
 * @param {import("./parts.js").Part} part
 * @param {number} version
 */
export const version_button = (application, part, version) => button("rollback", `${part.job}:${version}`, { application, seen: String(part.version) }, `Roll back to v${version}`);

/**
 * Returns the application to a release that the user has chosen, if that has succeeded and is not the newest.
 * @param {ApplicationState} state
 * @param {import("./action_state.js").StoredRelease} release
 */
export function release_button({ name, releases }, { number, state }) {
  const seen = releases?.[0]?.number;
  return state === "succeeded" && number !== seen ? button("rollback-release", `${name}:${number}`, { application: name, seen: String(seen) }, `Roll back to ${number}`) : "";
}

/**
 * Cancel the newest release while it runs, with or without a rollback.
 * @param {Application} application
 * @param {ApplicationState} state
 */
export function cancel_buttons({ name, rollback_release, newest_release }, { releases }) {
  if (releases?.[0]?.state !== "running") return [];
  const params = { application: name, seen: String(releases[0].number) };
  const undo = rollback_release && newest_release === releases[0].number ? button("undo-release", `${name}:${rollback_release}`, params) : "";
  if (undo) undo.classList.add("primary");
  return [undo, button("cancel-release", name, params, undo ? "Cancel only" : undefined)];
}

/** Shows the progress of the newest release, while it runs. @param {ApplicationState} state */
export function follow_button({ name, releases, progress }) {
  const release = String(releases?.[0]?.number);
  return releases && progress?.state === "running" ? progress_button(`Release ${release} of ${name}`, { name, release }, ["release", "follow", "-p", name]) : "";
}
