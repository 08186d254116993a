// @ts-check
// Buttons that start, stop, restart and scale, run a schedule, begin maintenance, and ignore an error.

import { button, define, send } from "./action_dialog.js";

/**
 * @typedef {import("./parts.js").Application} Application
 * @typedef {import("./parts.js").Part} Part
 * @typedef {import("./action_dialog.js").Params} Params
 */

const COUNT = { type: "number", min: "1", required: "" };

/** Names a job as commands do, in any directory. @param {{name: string, application?: string}} params */
export function target_of({ name, application = "default" }) {
  const short = name.slice(application.length + 1);
  // A number would name an instance.
  return `${application}/${application !== "default" && name.startsWith(`${application}-`) && /\D/.test(short) ? short : name}`;
}

/** @type {(label: string, effect: string) => import("./action_dialog.js").Action} */
const on_job = (label, effect) => ({
  label,
  effect,
  is_dangerous: label === "Stop",
  question: ({ name }) => `${label} ${name}?`,
  commands: (params) => [[label.toLowerCase(), target_of(params)]],
});

/** @type {typeof on_job} */
const on_application = (label, effect) => ({ ...on_job(label, effect), question: ({ name }) => `${label} all of ${name}?`, commands: ({ name }) => [[label.toLowerCase(), "-p", name]] });

/** @type {(state: string) => (params: Params) => string[][]} */
const maintenance_commands = (state) => ({ name }) => name.split(",").map((service) => ["route", "maintenance", state, service]);

define({
  start: on_job("Start", "It starts with the settings and the volumes that it had."),
  stop: on_job("Stop", "Its tasks are sent a stop signal, and are killed if they do not exit in time. Its volumes are kept, and other files in its containers are lost."),
  restart: on_job("Restart", "Its instances are restarted one at a time, as in an update."),
  "start-application": on_application("Start", "Its stopped services and schedules start, each after those that it depends on. Migrations do not run again."),
  "stop-application": on_application("Stop", "Its services, schedules and jobs stop, so visitors get errors. A running release is cancelled. Volumes are kept, and other files in its containers are lost."),
  "restart-application": on_application("Restart", "Its running services are restarted in the order of their dependencies, one instance at a time."),
  rerun: {
    ...on_job("Restart", "Running tasks are stopped. Then all tasks start again, including completed ones."),
    label: "Run again",
    question: ({ name }) => `Run ${name} again?`,
    right: "restart",
    send: (params) => send("restart", params),
  },
  scale: {
    ...on_job("Scale", "Instances are started or stopped to match. The others keep running. The next deployment of a Compose file applies the file's count again, so change it there too."),
    inputs: ({ count }) => (count ? [["count", "Instances", COUNT]] : [["min", "Minimum instances", COUNT], ["max", "Maximum instances", COUNT]]),
    commands: (params) => [["scale", `${target_of(params)}=${params["count"] ?? `${params["min"]}..${params["max"]}`}`]],
  },
  "run-schedule": {
    label: "Run now",
    question: ({ name }) => `Run ${name} now?`,
    effect: "An extra run starts, even if another is unfinished. The schedule stays as it is.",
    commands: ({ name }) => [["job", "trigger", name]],
  },
  "maintenance-on": {
    label: "Start maintenance",
    question: ({ routes }) => `Start maintenance of ${routes}?`,
    effect: "Visitors get the maintenance page, with HTTP status 503, until you end it. The services keep running.",
    is_dangerous: true,
    commands: maintenance_commands("on"),
  },
  "maintenance-off": { label: "End maintenance", question: ({ routes }) => `End maintenance of ${routes}?`, effect: "Visitors reach the services again.", commands: maintenance_commands("off") },
  "ignore-error": {
    label: "Ignore",
    question: ({ name }) => `Ignore this error of ${name}?`,
    effect: "It starts no incident, and makes no message. It stays in the logs.",
    commands: (params) => [["errors", target_of(params), "--ignore", params["id"] ?? ""]],
  },
  "unignore-error": {
    label: "Stop ignoring",
    question: ({ name }) => `Stop ignoring this error of ${name}?`,
    effect: "It can start an incident again.",
    commands: (params) => [["errors", target_of(params), "--unignore", params["id"] ?? ""]],
  },
});

/** @param {Part} part */
const is_active = ({ state }) => ["runs", "waits", "scheduled"].includes(state);
/** @param {Part} part */
export const is_running_service = ({ kind, state }) => ["service", "worker"].includes(kind) && !["stopped", "stopping", "done"].includes(state);

/**
 * Makes the button function of an action on one part, or without a part on the whole application.
 * @type {(action: string, applies: (part: Part) => boolean) => (application: Application, part?: Part) => HTMLElement | ""}
 */
const for_part_or_all = (action, applies) => ({ name, parts }, part) => {
  if (part) return applies(part) ? button(action, part.job, { application: name }) : "";
  return name !== "default" && parts.some(applies) ? button(`${action}-application`, name, { application: name }) : "";
};

export const start_button = for_part_or_all("start", ({ kind, state }) => kind !== "job" && state === "stopped");
export const stop_button = for_part_or_all("stop", (part) => is_active(part) || is_running_service(part));
export const restart_button = for_part_or_all("restart", is_running_service);

/**
 * @param {Application} application
 * @param {Part & {scaling?: [number, number] | null}} part
 */
export function scale_button({ name }, part) {
  if (!is_running_service(part)) return "";
  if (part.scaling) return button("scale", part.job, { application: name, min: String(part.scaling[0]), max: String(part.scaling[1]) });
  return button("scale", part.job, { application: name, count: String(part.wanted) });
}

/**
 * Runs a schedule now, or a batch job again.
 * @param {Application} application
 * @param {Part} part
 */
export const run_button = ({ name }, { job, kind }) => (["schedule", "job"].includes(kind) ? button(kind === "job" ? "rerun" : "run-schedule", job, { application: name }) : "");

/**
 * Starts or ends the maintenance of all routes of an application, or of one service.
 * @param {import("./action_state.js").ApplicationState} state
 * @param {string} [job]
 */
export function maintenance_button({ name, addresses }, job) {
  const own = (addresses ?? []).filter(({ service, may_change }) => may_change && (!job || service === job));
  const closed = own.filter(({ is_in_maintenance }) => is_in_maintenance);
  const changed = closed.length ? closed : own;
  const [services, routes] = [[...new Set(changed.map(({ service }) => service))].join(","), changed.map(({ route }) => route).join(", ")];
  return own.length ? button(closed.length ? "maintenance-off" : "maintenance-on", services, { application: name, routes }) : "";
}

/**
 * Ignores an error, or stops ignoring it. Only an error with a record can be ignored.
 * @param {string} application
 * @param {import("./action_state.js").ErrorRecord | undefined} record
 */
export const ignore_button = (application, record) => (record ? button(record.state === "ignored" ? "unignore-error" : "ignore-error", record.service, { application, id: record.id }) : "");
