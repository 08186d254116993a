// @ts-check
// The cluster's plan for an action that makes a release, as `--dry-run` prints it.

import { abbreviate, bad, make, quiet, sentence } from "./base.js";

/**
 * `seen`: the newest release at the time of the plan. `settings`: lines such as "env.MODE: slow -> fast", without secrets.
 * @typedef {{seen: number, destination: string | null, steps: {job: string, action: string, settings: string[]}[],
 *   deletions: string[], widenings: string[], notices: string[]}} Plan
 */

/** @param {Plan["steps"][number]} step */
function draw_step({ job, action, settings }) {
  const lines = settings.map((setting) => make("li", abbreviate(setting)));
  return make("li", make("span", `${job}: ${action}`), lines.length ? make("ul", ...lines) : "");
}

/** @param {Plan} plan */
export function draw_plan({ destination, steps, deletions, widenings, notices }) {
  const changes = [...steps.map(draw_step), ...deletions.map((deletion) => make("li", make("span", `${deletion}: remove`)))];
  return make(
    "div.plan",
    ...widenings.map((widening) => make("p", bad(widening))),
    destination ? make("p.destination", destination) : "",
    changes.length ? make("ul.steps", ...changes) : quiet("No service changes."),
    ...notices.map((notice) => make("p.note", sentence(notice))),
  );
}
