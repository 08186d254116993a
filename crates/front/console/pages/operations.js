// @ts-check
// The backups, moves and restores that the cluster runs.

import { cached, fetch_json } from "./api.js";
import { bad, definitions, format_time, make, section, timed_list } from "./base.js";

const REFRESH_MS = 5000;
const SHOWN_MAX = 20;

/**
 * @typedef {{request: {id: string, kind: string, application: string | null, options: {volume?: string, dry_run?: boolean} | null}, user: string | null,
 *   submitted_ms: number, status: {state: string, node: string, error: string | null, waiting?: {message: string, way_out: string}}}} Operation
 */

/** @param {Operation} operation */
export const operation_name = ({ request }) => `${request.kind.replace("_", " ")} ${request.options?.volume ?? request.application ?? ""}`;

/** The dialog of a restore lists the backups and makes a dry run. Neither may look like a restore. @param {Operation} operation */
const has_effect = ({ request }) => request.kind !== "volume_backups" && !request.options?.dry_run;

/** @param {Operation} operation */
export const is_unfinished = (operation) => has_effect(operation) && ["queued", "running"].includes(operation.status.state);

/** @param {Operation} operation */
function operation_item(operation) {
  const [{ request, user, submitted_ms, status }, what] = [operation, operation_name(operation)];
  const facts = definitions([
    ["User", user ?? ""],
    ["Node", status.node],
    ["Way out", status.waiting?.way_out ?? ""],
    ["Error", status.error ? make("pre", status.error) : ""],
    ["Command", make("code", `synod backup operations ${request.id}`)],
  ]);
  const state = status.waiting?.message ?? status.state;
  const summary = make("summary", ["failed", "unreadable"].includes(status.state) ? bad(what) : what, make("span.quiet", ` (${state})`));
  return /** @type {[string, Node]} */ ([submitted_ms ? format_time(submitted_ms) : "", make("details", summary, facts)]);
}

export function operations() {
  /** @type {() => Promise<Operation[]>} */
  const get = () => fetch_json("/synod/v1/job/operations", {});
  return operations_section(cached("operations", REFRESH_MS, get).value ?? []);
}

/** @param {Operation[]} all oldest first */
export function operations_section(all) {
  const latest = all.filter(has_effect).slice(-SHOWN_MAX).reverse();
  return latest.length ? section("Backups, moves and restores", timed_list(latest.map(operation_item), "")) : "";
}
