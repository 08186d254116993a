// @ts-check
// What a machine runs, and where the tasks went that it ran when it was lost.

import { cached, fetch_json } from "./api.js";
import { bad, format_time, good, link_to, make, plural, quiet, section, table, warn } from "./base.js";
import { last_known } from "./connection.js";

/**
 * `lost_ms`: when the loss of the machine ended its run. The other fields describe it now.
 * @typedef {{job: string, task: number, is_service: boolean, lost_ms: number | null, state: "waiting" | "starting" | "running" | "ended",
 *   node?: string, is_healthy?: boolean, outcome?: string}} Task
 */

const REFRESH_MS = 3000;
/** How long a machine's page lists a task that it has lost. */
const LOSS_SHOWN_MS = 86_400_000;
/** The start of an incident is an estimate, and the scheduler may notice a loss only after a quorum has returned. */
const MARGIN_MS = 120_000;

/** @type {(machine: string) => {value?: {tasks: Task[], omitted: number}, why?: string}} */
const tasks_of = (machine) => cached(`tasks of ${machine}`, REFRESH_MS, () => fetch_json(`/synod/applications/machine?${new URLSearchParams({ name: machine })}`));

/** @type {(task: Task, dead_machine: string) => HTMLElement} */
function whereabouts({ state, node, is_service, is_healthy, outcome }, dead_machine) {
  if (state === "waiting") return bad("waits for a machine");
  if (state === "ended") return make("span", `ended: ${outcome}`);
  if (node === dead_machine) return warn("not moved, and its state is unknown");
  if (state === "starting") return warn(`starts on ${node}`);
  return is_service && !is_healthy ? warn(`runs on ${node}, but is not healthy`) : last_known(good(`runs on ${node}`));
}

/** @type {(machine: string, is_down: boolean, is_listed: (task: Task) => boolean, heading: string) => HTMLElement} */
function tasks_section(machine, is_down, is_listed, heading) {
  const { value, why } = tasks_of(machine);
  if (!value) return section(heading, why ? make("p", warn(`Unknown: ${why}`)) : quiet("…"));

  const rows = value.tasks.filter(is_listed).map((one) => [
    link_to(one.is_service ? "services" : "jobs", one.job),
    String(one.task),
    one.lost_ms ? format_time(one.lost_ms) : "",
    whereabouts(one, is_down ? machine : ""),
  ]);
  const rest = value.omitted ? quiet(`Left out: ${plural(value.omitted, "more task")}.`) : "";
  return make("section.machine-tasks", make("h2", heading), table(["Service or job", "Instance", "Lost at", "Now"], rows, "No task is recorded."), rest);
}

/** For a machine's page. @type {(machine: string, is_down: boolean) => HTMLElement} */
export function machine_tasks(machine, is_down) {
  const is_listed = (/** @type {Task} */ { node, lost_ms }) => node === machine || is_down || (lost_ms ?? 0) > Date.now() - LOSS_SHOWN_MS;
  return tasks_section(machine, is_down, is_listed, is_down ? "What it ran, and where that is now" : "What it runs, or has lost in the last day");
}

/** For the page of an incident, if that is the outage of a machine. @param {import("./action_state.js").Incident} incident */
export function lost_tasks({ machine, harms, since_ms, until_ms }) {
  if (!harms.includes(`node/${machine}`)) return "";

  const is_open = until_ms === null;
  const was_lost = (/** @type {number} */ at_ms) => at_ms >= since_ms - MARGIN_MS && at_ms <= (until_ms ?? Infinity) + MARGIN_MS;
  return tasks_section(machine, is_open, ({ node, lost_ms }) => was_lost(lost_ms ?? 0) || (is_open && node === machine), `What ${machine} ran, and where that is now`);
}
