// @ts-check
// The slowest, the most frequent and the failing statements that a service sends or receives.

import { bad, link_to, make, section, table } from "./base.js";
import { UNITS } from "./graph.js";
import { usage_of } from "./usage.js";

/**
 * @typedef {{caller: string, service: string, statement: string, calls: number, calls_per_request: number | null,
 *   mean_seconds: number | null, errors: Record<string, number>}} Statement
 * @typedef {{window_seconds: number, slowest: Statement[], most_frequent: Statement[], failing: Statement[]}} Statements
 */

const HEADS = ["Statement", "Caller", "Database", "Mean", "Calls", "Per request", "Errors"];

/**
 * @param {string} subject the page's service
 * @param {Statement} row
 */
function cells(subject, { caller, service, statement, calls, calls_per_request, mean_seconds, errors }) {
  const other = (/** @type {string} */ name) => (name === subject ? "" : link_to("services", name));
  const codes = Object.entries(errors).map(([code, count]) => `${code}: ${count}`).join(", ");
  return [
    make("code", statement),
    other(caller),
    other(service),
    mean_seconds === null ? "" : UNITS.seconds(mean_seconds),
    UNITS.count(calls),
    calls_per_request === null ? "" : calls_per_request.toFixed(2),
    codes && bad(codes),
  ];
}

/** @param {import("./base.js").Route} route */
export function statements_section(route) {
  const { statements } = /** @type {{statements?: Statements | null}} */ (usage_of(route).value ?? {});
  if (!statements) return "";
  const list = (/** @type {string} */ name, /** @type {Statement[]} */ rows) =>
    rows.length ? section(`${name} statements in the last ${statements.window_seconds / 60} minutes`, table(HEADS, rows.map((row) => cells(route.subject, row)), "")) : "";
  return make("div.stack", list("Failing", statements.failing), list("Slowest", statements.slowest), list("Most frequent", statements.most_frequent));
}
