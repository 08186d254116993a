// @ts-check
// Releases as marks on a dashboard's graphs. They come from the history, which shows a team only its own applications.

import { make, make_with, quiet, warn } from "./base.js";
import { history_of } from "./history.js";

/** The value of the parameter `releases` that turns the marks off. No application has this name. */
const NONE = "-";
const HOUR_MS = 3_600_000;

/** A user who may read no application is not meant to see releases, and asking again would fill the audit log. */
let is_denied = false;

/**
 * A run is a release, or the start, stop or restart of several services. Services without an application have only entries of their own.
 * @param {import("./history.js").Entry} entry
 */
const is_release = ({ application, kind, verb }) =>
  application === "default" ? kind === "service" && ["added", "changed", "rolled_back", "restarted"].includes(verb) : kind === "run" && verb === "requested";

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
  const { value, why } = chosen === NONE || is_denied ? {} : history_of({ ...period, application: chosen || undefined });
  is_denied ||= !chosen && Boolean(why?.startsWith("You need a permission"));

  const runs = (value?.entries ?? []).filter((entry) => is_release(entry) && entry.at_ms >= from_ms);
  const marks = runs.map(({ at_ms, name, summary, by }) => ({ at_ms, label: name, words: `${summary}, by ${by}` }));

  const applications = [...new Set([...runs.map(({ application }) => application), chosen])].filter((name) => name && name !== NONE).sort();
  const options = [["", "All"], ...applications.map((name) => [name, name]), [NONE, "None"]];
  const items = options.map(([one = "", label = ""]) => make_with("option", one === chosen ? { value: one, selected: "" } : { value: one }, label));
  const control = runs.length || chosen ? make("label", "Releases", make_with("select", { "data-param": "releases" }, ...items)) : "";

  const is_cut = value?.has_more && (value.entries.at(-1)?.at_ms ?? 0) > from_ms;
  if (is_cut) return { marks, control, note: quiet("Only the latest releases are marked. Choose an application or a shorter time range.") };
  return { marks, control, note: why && !is_denied ? make("p", warn(`Releases are not marked: ${why}`)) : "" };
}
