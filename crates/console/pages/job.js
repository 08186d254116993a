// @ts-check
// One job: what it runs, where, how its instances are, and how that was.

import { ask, clock, duration, make, make_with, table } from "./base.js";
import { series } from "./graph.js";

/**
 * @typedef {{why: string, code?: number}} End
 * @typedef {{state: string, node?: string, address?: string, token?: number, since_ms?: number, at_ms?: number, end?: End}} State
 * @typedef {{state: State, before?: {node: string, at_ms: number, words: string}[], healthy_ms?: number,
 *   unwell?: string, words: string, last_words: string}} Task
 * @typedef {{number: number, job: {command: string[], image?: {name: string}}}} Version
 * @typedef {{version: number, open?: boolean, past?: Version[], failed?: {version: number, why: string}}} Rollout
 * @typedef {{job: {name: string, command: string[], count: number, stays?: boolean, image?: {name: string},
 *   scaling?: {min: number, max: number, requests: number}}, state: string, submitted_ms: number, rollout?: Rollout,
 *   tasks: Task[], why: string, open_requests?: number}} Detail
 */

/** A graph reaches back for so long. */
const RANGE_S = 900;
/** Lines of a task's output that are shown. */
const LINES_MAX = 10;
/** Between two looks at a graph. */
const GRAPHS_EVERY_MS = 5000;

/** @type {{of: string, at: number, made: Node[]}} */
let graphs = { of: "", at: 0, made: [] };

/** @param {{command: string[], image?: {name: string}}} job */
function program(job) {
  return [job.image?.name ?? "", ...job.command].filter(Boolean).join(" ");
}

/** @param {Task} task */
function health(task) {
  if (task.unwell) return `✕ ${task.unwell}`;
  return task.healthy_ms ? `well for ${duration(Date.now() - task.healthy_ms)}` : "";
}

/** @param {Detail} found */
function facts({ job, rollout, submitted_ms, open_requests }) {
  const { scaling } = job;
  const load = open_requests === undefined ? "no balancer tells of its load" : `${Math.round(open_requests)} requests are open`;
  const size = scaling
    ? `${job.count}, of ${scaling.min} to ${scaling.max}: ${load}, and an instance is to have ${scaling.requests}`
    : String(job.count);
  const version = rollout?.version ? `${rollout.version}${rollout.open ? ", which is being rolled out" : ""}` : "";
  /** @type {[string, string][]} */
  const all = [
    ["Runs", program(job)],
    [job.stays ? "Instances" : "Tasks", size],
    ["Version", version],
    ["Given up", rollout?.failed ? `✕ version ${rollout.failed.version}: ${rollout.failed.why}` : ""],
    ["Since", clock(submitted_ms)],
  ];
  const shown = all.filter(([, text]) => text).flatMap(([name, text]) => [make("dt", name), make("dd", text)]);
  return make("dl", ...shown);
}

/**
 * How a service was: what people look at first when it is slow.
 * @param {string} name
 * @param {number | null} at
 */
async function history(name, at) {
  const of = JSON.stringify(name);
  const key = `${of} ${at}`;
  if (graphs.of === key && Date.now() - graphs.at < GRAPHS_EVERY_MS) return graphs.made;
  const wanted = [
    ["Instances that are well", `max(synod_service_instances{service=${of}, state="well"})`],
    ["Open requests at all balancers", `max(synod_service_open_requests{service=${of}})`],
  ];
  const made = await Promise.all(
    wanted.map(async ([title = "", promql = ""]) => {
      const { lines, picture } = await series(promql, at, RANGE_S);
      const shown = lines.length ? picture : make_with("p", { class: "quiet" }, "Nothing is known of this time.");
      return make("section", make("h2", title), shown);
    }),
  );
  graphs = { of: key, at: Date.now(), made: [make_with("div", { class: "halves" }, ...made)] };
  return graphs.made;
}

/**
 * The last that its tasks have written.
 * @param {string} job
 */
async function logs(job) {
  /** @type {{task: number, stdout?: string, stderr?: string, error?: string}[]} */
  const all = await ask(`/synod/job/logs?${new URLSearchParams({ job })}`);
  const last = (text = "") => (text ? make("pre", text.trimEnd().split("\n").slice(-LINES_MAX).join("\n")) : "");
  const rows = all.map(({ task, stdout, stderr, error }) => [String(task), error ? `✕ ${error}` : last(stdout), last(stderr)]);
  return table(["Number", "Standard output", "Standard error"], rows, "None has begun.");
}

/**
 * @param {HTMLElement} root
 * @param {import("./base.js").Moment} when
 */
export async function one_job(root, { thing, at }) {
  /** @type {Detail} */
  const found = await ask(`/synod/jobs?${new URLSearchParams({ job: thing })}`);
  const tasks = found.tasks.map((task, number) => {
    const last = task.last_words ? make("pre", task.last_words) : "";
    return [String(number), task.words, health(task), last];
  });
  const ends = found.tasks.flatMap((task, number) =>
    (task.before ?? []).map((run) => ({ at: run.at_ms, cells: [clock(run.at_ms), String(number), run.node, run.words] })),
  );
  ends.sort((one, other) => other.at - one.at);
  const past = (found.rollout?.past ?? []).map(({ number, job }) => [String(number), program(job)]);
  root.replaceChildren(
    make("h2", found.job.name),
    facts(found),
    ...(found.why ? [make("p", `✕ ${found.why}`)] : []),
    table(["Number", "State", "Health", "Last words"], tasks, "It has no tasks."),
    ...(found.job.stays ? await history(thing, at) : []),
    make("h2", "Latest output"),
    await logs(thing),
    make("h2", "Runs that ended"),
    table(["When", "Number", "Node", "How"], ends.map(({ cells }) => cells), "None."),
    ...(found.job.stays ? [make("h2", "Earlier versions"), table(["Version", "Runs"], past, "None.")] : []),
  );
}
