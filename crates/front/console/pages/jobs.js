// @ts-check
// The list of jobs, and the nodes' free resources.

import { fetch_json } from "./api.js";
import { choice, format_time, link_to, make, paginate, plural, quiet, search, section, table, title } from "./base.js";
import { charts } from "./graph.js";
import { state_of } from "./job.js";
import { one_service } from "./service.js";
import { machines } from "./workers.js";

/**
 * @typedef {{cores: number, memory: number, gpus: number}} Amounts
 * @typedef {{job: string, state: string, queue: string, submitted_ms: number, waiting: number,
 *   running: number, unwell?: number, done: number, failed: number, why: string}} Job
 * @typedef {import("./workers.js").NodeStatus} NodeStatus
 * @typedef {{nodes: {node: string, whole: Amounts, free: Amounts}[], queues: {queue: string, share: number}[],
 *   jobs: Job[], states: Record<string, number>, drained: string[], node_states: NodeStatus[],
 *   network?: import("./workers.js").Network | null, own_jobs_only?: boolean}} Report
 */

/** @param {Job} job */
function row({ job, state, queue, submitted_ms, waiting, running, unwell = 0, done, failed, why }) {
  const counts = Object.entries({ waiting, running, done, failed }).filter(([, count]) => count);
  const tasks = counts.map(([word, count]) => `${count} ${word}`).join(", ");
  return [link_to("jobs", job), state_of(state, unwell, running), tasks, queue, format_time(submitted_ms), why.split("\n")[0] ?? ""];
}

/**
 * Adds the running jobs, since a report has only the latest jobs and running ones are often older.
 * @param {Report} report
 * @param {string} find
 */
async function running_first({ jobs: latest, states }, find) {
  /** @type {Job[]} */
  let running = latest.filter(({ state }) => state === "runs");
  if (running.length < (states["runs"] ?? 0)) running = (await fetch_json(`/synod/jobs?${new URLSearchParams({ find, state: "runs" })}`)).jobs;
  const names = new Set(running.map(({ job }) => job));
  return [...running, ...latest.filter(({ job }) => !names.has(job))];
}

/** @type {import("./base.js").Page} */
export const jobs = {
  title: "Jobs",
  every_ms: 2000,
  async show(route) {
    if (route.subject) return one_service(route);
    const [find, state] = [route.params.get("find") ?? "", route.params.get("state") ?? ""];
    /** @type {Report} */
    const found = await fetch_json(`/synod/jobs?${new URLSearchParams({ find, state })}`);
    const total = Object.values(found.states).reduce((sum, count) => sum + count, 0);
    const states = Object.entries(found.states).map(([word, count]) => /** @type {[string, string]} */ ([word, `${word} ${count}`]));
    const [shown, pages] = paginate(route, state ? found.jobs : await running_first(found, find));
    const matching = state ? (found.states[state] ?? 0) : total;
    const cut = matching > found.jobs.length ? quiet(`Showing ${state ? "" : "running jobs and "}the latest of ${matching.toLocaleString()}. Use the search to find others.`) : "";
    const queues = found.own_jobs_only ? undefined : found.queues.map(({ queue, share }) => [queue, `${(share * 100).toFixed(1)} %`]);
    const heads = ["Job", "State", "Tasks", "Queue", "Submitted", "Why it is pending"];
    return [
      title("Jobs", plural(total, "job")),
      search(route, "Search by name", choice(route, "state", [["", "All"], ...states])),
      find || state || found.own_jobs_only ? "" : make("div.halves", charts(route, [["Tasks", "max by (state) (synod_job_tasks)", "count"]]), machines(found)),
      section("", table(heads, shown.map(row), find || state ? "No matching jobs." : "There are no jobs."), pages, cut),
      queues ? section("Queues", table(["Queue", "Share of the cluster"], queues, "All queues are empty.")) : "",
    ];
  },
};
