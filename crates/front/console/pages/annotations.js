// @ts-check
// Releases as marks on a dashboard's graphs. They come from the history, which shows a team only its own applications.

import { make, make_with, quiet, warn } from "./base.js";
import { history_of } from "./history.js";

/** The value of the parameter `releases` that turns the marks off. No application has this name. */
const NONE = "-";
const HOUR_MS = 3_600_000;

/**
 * Returns the marks that the parameter `releases` selects, the control that sets it, and a note if some may be missing.
 * @param {import("./base.js").Route} route
 * @returns {{marks: import("./graph.js").Mark[], control: import("./base.js").Part, note: import("./base.js").Part}}
 */
export function release_annotations({ at, range_s, params }) {
  const chosen = params.get("releases") ?? "";
  const from_ms = (at ?? Date.now()) - 1000 * range_s;
  // A start that seldom changes keeps the answer in the cache.
  const period = { since_ms: Math.max(0, from_ms - (from_ms % HOUR_MS)), until_ms: at };
  const { value, why } = chosen === NONE ? {} : history_of({ ...period, application: chosen || undefined });

  // A run is a release, or the start, stop or restart of several services.
  const runs = (value?.entries ?? []).filter(({ kind, verb, at_ms }) => kind === "run" && verb === "requested" && at_ms >= from_ms);
  const marks = runs.map(({ at_ms, name, by }) => ({ at_ms, label: name, words: `${name}, by ${by}` }));

  const applications = [...new Set([...runs.map(({ application }) => application), chosen])].filter((name) => name && name !== NONE).sort();
  const options = [["", "All"], ...applications.map((name) => [name, name]), [NONE, "None"]];
  const items = options.map(([one = "", label = ""]) => make_with("option", one === chosen ? { value: one, selected: "" } : { value: one }, label));
  const control = runs.length || chosen ? make("label", "Releases", make_with("select", { "data-param": "releases" }, ...items)) : "";

  const is_cut = value?.has_more && (value.entries.at(-1)?.at_ms ?? 0) > from_ms;
  if (is_cut) return { marks, control, note: quiet("Only the latest releases are marked. Choose an application or a shorter time range.") };
  // A user who may read no application is not meant to see releases.
  return { marks, control, note: why && !why.startsWith("You need a permission") ? make("p", warn(`Releases are not marked: ${why}`)) : "" };
}
