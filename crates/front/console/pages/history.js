// @ts-check
// The history of applications: who has changed what.

import { cached, fetch_json } from "./api.js";
import { format_time, link_to, make, make_with, warn } from "./base.js";

/**
 * @typedef {{application: string, at_ms: number, kind: string, name: string, verb: string, job: string | null, is_manual: boolean, by: string,
 *   summary: string, details: string[], author: {is_synod: boolean, credential: string | null, address: string | null}}} Entry
 * @typedef {{application?: string, job_name?: string, since_ms?: number, until_ms?: number | null, limit?: number}} Query
 */

const REFRESH_MS = 4000;
const ENTRIES_MAX = 200;
const DETAILS_SHOWN = 4;

/** Returns the newest entries first, once they have loaded. @param {Query} query */
export function history_of(query) {
  /** @type {() => Promise<{entries: Entry[], has_more: boolean}>} */
  const get = () => fetch_json("/synod/v1/job/history", { limit: ENTRIES_MAX, ...query });
  return cached(`history ${JSON.stringify(query)}`, REFRESH_MS, get);
}

/** @param {Entry} entry */
export function draw_entry({ application, summary, details, by, author }, names_application = false) {
  const origin = [author.address && `from ${author.address}`, author.credential && `credential ${author.credential}`].filter(Boolean).join(", ");
  const owner = names_application && application ? [link_to("applications", application, application, { tab: "timeline" }), ": "] : [];

  const lines = details.map((detail) => make("div.row-note", detail.replace(" -> ", " → ")));
  const rest = lines.splice(DETAILS_SHOWN);
  const folded = rest.length ? make("details", make("summary", `${rest.length} more`), ...rest) : "";
  return make("div.change", ...owner, `${summary} · `, make_with("strong", { title: origin }, by), ...lines, folded);
}

/** Says who has stopped the page's stopped services. @param {import("./application_page.js").Scope} scope */
export function stops_section({ application, part }) {
  const stopped = (part ? [part] : application.parts).filter(({ state, kind }) => state === "stopped" && kind !== "job");
  if (!stopped.length) return "";

  const entries = history_of({ application: application.name, job_name: part?.job }).value?.entries ?? [];
  const switches = entries.filter(({ kind, verb }) => kind === "service" && ["added", "started", "stopped"].includes(verb));
  const lines = stopped.flatMap(({ job }) => {
    const last = switches.find(({ name }) => name === job);
    // A service that has left the file is no news on its application's page.
    return last?.verb === "stopped" && (part || last.is_manual) ? [make("div", warn(`${last.summary} by ${last.by}, ${format_time(last.at_ms)}`))] : [];
  });
  return lines.length ? make("section.stops", ...lines) : "";
}
