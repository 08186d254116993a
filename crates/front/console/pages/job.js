// @ts-check
// The page of a batch job or a schedule, and the sections about tasks that a service's page has too.

import { button } from "./action_dialog.js";
import { run_button, start_button } from "./action_services.js";
import { plain } from "./ansi.js";
import { fetch_json } from "./api.js";
import { PAGE_SIZE, bad, comma_list, definitions, duration, format_time, good, link_to, make, paginate, section, table, title, warn } from "./base.js";
import { last_known } from "./connection.js";
import { latest_errors } from "./errors.js";
import { latest_output, logs_during } from "./log_lines.js";
import { application_of, label_in, part_state, runs_table } from "./parts.js";

/**
 * @typedef {{before?: {node: string, at_ms: number, words: string}[], healthy_ms?: number, unwell?: string,
 *   words: string, last_words?: string}} Task
 * @typedef {{number: number, job: {command: string[], image?: {name: string}}}} Version
 * @typedef {{version: number, open?: boolean, before?: Version, past?: Version[], failed?: {version: number, why: string}}} Rollout
 * @typedef {{job: {name: string, command: string[], count: number, queue?: string, stays?: boolean, image?: {name: string},
 *   schedule?: {cron: string, time_zone?: string}, scaling?: {min: number, max: number, requests: number}}, state: string,
 *   submitted_ms: number, rollout?: Rollout, tasks: Task[], why: string, open_requests?: number}} Detail
 */

/** How much of the log before the end of an earlier run its link shows. */
const RUN_SHOWN_MS = 3_600_000;

/**
 * @param {string} word
 * @param {number} unwell tasks whose checks fail
 * @param {number} all
 */
export function state_of(word, unwell, all) {
  if (word === "runs" && unwell) return (unwell < all ? warn : bad)(`running, ${unwell} of ${all} unhealthy`);
  if (word === "failed") return bad(word);
  return word === "runs" ? last_known(good("running")) : word === "waits" ? warn("pending") : word;
}

/** @param {{command: string[], image?: {name: string}}} job */
function program(job) {
  const quoted = (/** @type {string} */ word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);
  return make("code", [job.image?.name ?? "", ...job.command.map(quoted)].filter(Boolean).join(" "));
}

/** @param {Task} task */
const task_state = ({ words }) => words.replace(/^(running|starting) on /, "$1 on machine ").replace(/ for (\d+) s$/, (_, seconds) => ` for ${duration(1000 * Number(seconds))}`);

/** @param {Task} task */
function health(task) {
  if (task.unwell) return bad(task.unwell);
  return task.healthy_ms ? last_known(good(`healthy for ${duration(Date.now() - task.healthy_ms)}`)) : "";
}

/** @param {Detail} found */
export function about_job({ job, rollout, submitted_ms, open_requests }) {
  const { scaling } = job;
  const label = (/** @type {number} */ version) => label_in(application_of({ job: job.name }).value, job.name, version);
  const load = open_requests === undefined ? "no balancer reports its load" : `${Math.round(open_requests)} requests in flight`;
  const size = scaling
    ? `${job.count} (autoscaling from ${scaling.min} to ${scaling.max}): ${load}; target per instance: ${scaling.requests}`
    : String(job.count);
  return definitions([
    ["Command", program(job)],
    ["Schedule", job.schedule ? make("code", `${job.schedule.cron} ${job.schedule.time_zone ?? ""}`.trim()) : ""],
    [job.stays ? "Instances" : "Tasks", size],
    ["Runs", rollout?.version ? `${label(rollout.version)}${rollout.open ? ", which is being rolled out" : ""}` : ""],
    ["Failed", rollout?.failed ? bad([label(rollout.failed.version), rollout.failed.why].filter(Boolean).join(": ")) : ""],
    ["Queue", job.queue ?? ""],
    ["Since", format_time(submitted_ms)],
  ]);
}

/** @type {(job: string) => Promise<Detail>} */
export const fetch_job = (job) => fetch_json(`/synod/jobs?${new URLSearchParams({ job })}`);

/** @param {Detail} found */
export const pending_section = ({ why }) => why && section("Why it is pending", make("pre", why));

/**
 * @param {import("./base.js").Route} route
 * @param {Detail} found
 */
export function tasks_section(route, found) {
  const [tasks, pages] = paginate(route, found.tasks.map((task, number) => ({ number, ...task })));
  const rows = tasks.map((task) => [`${found.job.stays ? "Instance" : "Task"} ${task.number}`, task_state(task), health(task), task.last_words ? make("pre.last-words", task.last_words.split("\n").map(plain).join("\n")) : ""]);
  return section(found.job.stays ? "Instances" : "Tasks", table(["Number", "State", "Health", "Last output"], rows, "It has no tasks."), pages);
}

/**
 * @param {Detail} found
 * @param {import("./parts.js").Part} [part]
 */
export function earlier_runs(found, part) {
  const { name } = found.job;
  const ends = found.tasks.flatMap((task, number) => (task.before ?? []).map((run) => ({ number, ...run })));
  const latest = ends.sort((one, other) => other.at_ms - one.at_ms).slice(0, PAGE_SIZE);
  const ended = latest.map(({ at_ms, number, node, words }) => {
    const run = part?.runs.find((one) => one.ended_ms === at_ms && one.run?.startsWith(`${name}.${number}.`))?.run;
    const log = logs_during("Log", { job: name, instance: run ?? `${name}.${number}` }, at_ms - RUN_SHOWN_MS, at_ms);
    return [format_time(at_ms), String(number), link_to("nodes", node), words, log];
  });
  return ended.length ? section("Earlier runs", table(["When", "Number", "Node", "Result", ""], ended, "")) : "";
}

/**
 * @param {import("./base.js").Route} route
 * @param {import("./parts.js").Application} [application]
 * @param {import("./parts.js").Part} [part] missing for the run of a schedule, and for an old job
 */
export async function one_job(route, application, part) {
  const [name, params] = [route.subject, { application: application?.name ?? "" }];
  const found = await fetch_job(name);
  const is_schedule = application && part?.kind === "schedule";
  const owner = application ? make("span", "in ", link_to("applications", application.name)) : "";
  const state = part ? part_state(part) : state_of(found.state, found.tasks.filter((task) => task.unwell).length, found.tasks.length);
  const buttons = is_schedule ? [run_button(application, part), start_button(application, part)] : [button("rerun", name, params)];
  return [
    title(name, comma_list([state, owner].filter(Boolean)), ...buttons, ["runs", "waits", "scheduled"].includes(found.state) ? button("stop", name, params) : ""),
    application ? latest_errors({ route, application, part }, name) : "",
    is_schedule ? section(`Runs${part.next_ms ? `; the next is at ${format_time(part.next_ms)}` : ""}`, runs_table(part.runs)) : "",
    latest_output(route, name),
    pending_section(found),
    section("", about_job(found)),
    is_schedule ? "" : tasks_section(route, found),
    earlier_runs(found, part),
  ];
}
