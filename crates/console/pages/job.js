// @ts-check
// One job: what it runs, where, how its instances are, and how that was.

import { button } from "./actions.js";
import { aside, ask } from "./ask.js";
import { A_PAGE, bad, clock, duration, facts, good, link_to, make, paged, quiet, section, table, title, warn } from "./base.js";
import { OF_SERVICES, story_of } from "./diagnosis.js";
import { charts } from "./graph.js";

/**
 * @typedef {{before?: {node: string, at_ms: number, words: string}[], healthy_ms?: number, unwell?: string,
 *   words: string, last_words?: string}} Task
 * @typedef {{number: number, job: {command: string[], image?: {name: string}}}} Version
 * @typedef {{version: number, open?: boolean, past?: Version[], failed?: {version: number, why: string}}} Rollout
 * @typedef {{job: {name: string, command: string[], count: number, queue?: string, stays?: boolean, image?: {name: string},
 *   scaling?: {min: number, max: number, requests: number}}, state: string, submitted_ms: number, rollout?: Rollout,
 *   tasks: Task[], why: string, open_requests?: number}} Detail
 */

/** Lines of a task's output that are shown. */
const LINES_MAX = 10;
const LOGS_EVERY_MS = 2000;

/**
 * @param {string} word
 * @param {number} unwell tasks whose checks fail
 * @param {number} all
 */
export function state_of(word, unwell, all) {
  if (word === "runs" && unwell) return (unwell < all ? warn : bad)(`runs, ${unwell} of ${all} not well`);
  if (word === "failed") return bad(word);
  return word === "runs" ? good(word) : word === "waits" ? warn(word) : word;
}

/** @param {{command: string[], image?: {name: string}}} job */
function program(job) {
  const quoted = (/** @type {string} */ word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);
  return make("code", [job.image?.name ?? "", ...job.command.map(quoted)].filter(Boolean).join(" "));
}

/** @param {Task} task */
function health(task) {
  if (task.unwell) return bad(task.unwell);
  return task.healthy_ms ? good(`well for ${duration(Date.now() - task.healthy_ms)}`) : "";
}

/** @param {Detail} found */
function about({ job, rollout, submitted_ms, open_requests }) {
  const { scaling } = job;
  const load = open_requests === undefined ? "no balancer tells of its load" : `${Math.round(open_requests)} requests are open`;
  const size = scaling
    ? `${job.count}, of ${scaling.min} to ${scaling.max}: ${load}, and an instance is to have ${scaling.requests}`
    : String(job.count);
  return facts([
    ["Runs", program(job)],
    [job.stays ? "Instances" : "Tasks", size],
    ["Version", rollout?.version ? `${rollout.version}${rollout.open ? ", which is being rolled out" : ""}` : ""],
    ["Given up", rollout?.failed ? bad(`version ${rollout.failed.version}: ${rollout.failed.why}`) : ""],
    ["Queue", job.queue ?? ""],
    ["Since", clock(submitted_ms)],
    ["Serves as", job.stays ? link_to("services", job.name) : ""],
  ]);
}

/**
 * How a service was: what people look at first when it is slow.
 * @param {import("./base.js").Place} place
 */
function history(place) {
  const of = `{service=${JSON.stringify(place.thing)}}`;
  return charts(place, [
    ["Instances", `max by (state) (synod_service_instances${of})`, "count"],
    ["Open requests at all balancers", `max(synod_service_open_requests${of})`, "count"],
  ]);
}

/**
 * The last that its tasks have written.
 * @param {string} job
 */
function logs(job) {
  /** @type {{value?: {task: number, stdout?: string, stderr?: string, error?: string}[], why?: string}} */
  const { value, why } = aside(`logs ${job}`, LOGS_EVERY_MS, () => ask(`/synod/job/logs?${new URLSearchParams({ job })}`));
  const last = (text = "") => (text ? make("pre", text.trimEnd().split("\n").slice(-LINES_MAX).join("\n")) : "");
  const one = (/** @type {NonNullable<typeof value>[number]} */ { task, stdout, stderr, error }) => {
    const nothing = error ? bad(error) : stdout || stderr ? "" : "It has written nothing.";
    return make("li", facts([[`Task ${task}`, nothing], [`Task ${task}`, last(stdout)], [`Errors of ${task}`, last(stderr)]]));
  };
  return section("Latest output", value?.length ? make("ol.list.logs", ...value.map(one)) : quiet(why ?? (value ? "None has begun." : "…")));
}

/** @param {import("./base.js").Place} place */
export async function one_job(place) {
  const name = place.thing;
  /** @type {Detail} */
  const found = await ask(`/synod/jobs?${new URLSearchParams({ job: name })}`);
  const { stays } = found.job;
  const [tasks, pages] = paged(place, found.tasks.map((task, number) => ({ number, ...task })));
  const rows = tasks.map((task) => [String(task.number), task.words, health(task), task.last_words ? make("pre", task.last_words) : ""]);
  const ends = found.tasks.flatMap((task, number) => (task.before ?? []).map((run) => ({ number, ...run })));
  const latest = ends.sort((one, other) => other.at_ms - one.at_ms).slice(0, A_PAGE);
  const ended = latest.map(({ at_ms, number, node, words }) => [clock(at_ms), String(number), link_to("nodes", node), words]);
  const past = (found.rollout?.past ?? []).map(({ number, job }) => [String(number), program(job)]);
  const goes_on = ["runs", "waits"].includes(found.state);
  const state = state_of(found.state, found.tasks.filter((task) => task.unwell).length, found.tasks.length);
  const before = stays
    ? story_of(place, ["deployment"], ({ cause, node }) => OF_SERVICES.includes(cause) && node === name)
    : "";
  return [
    title(name, state, stays ? (goes_on ? button("restart", name) : "") : button("rerun", name), goes_on ? button("stop", name) : ""),
    found.why && section("Why it waits", make("pre", found.why)),
    before ? make("div.halves", section("", about(found)), before) : section("", about(found)),
    section(stays ? "Instances" : "Tasks", table(["Number", "State", "Health", "Last words"], rows, "It has no tasks."), pages),
    stays ? history(place) : "",
    logs(name),
    ended.length ? section("Runs that ended", table(["When", "Number", "Node", "How"], ended, "")) : "",
    past.length ? section("Earlier versions", table(["Version", "Runs"], past, "")) : "",
  ];
}
