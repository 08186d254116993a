// @ts-check
// The tab Availability: each route's objective, its error budget, and its last 13 months.

import { fetch_json } from "./api.js";
import { includes } from "./application_page.js";
import { bad, definitions, good, make, quiet, section, sentence, table, warn } from "./base.js";

/**
 * @typedef {{name: string, requests: number, failed: number, availability: string, p50: string, p99: string, budget_left: number | null}} Period
 * @typedef {{route: string, service: string, is_past: boolean, objective: string | null, last_30_days: Period, months: Period[], days: Period[]}} RouteReport
 */

/** The share of the budget below which it is highlighted. */
const BUDGET_LOW = 0.25;

/** @param {number | null} left */
function budget(left) {
  if (left === null) return "";
  if (left < 0) return bad(`none (spent ${(1 - left).toFixed(1)} times)`);
  return (left < BUDGET_LOW ? warn : good)(`${Math.floor(100 * left)} %`);
}

/** @type {(heading: string, periods: Period[]) => HTMLElement} */
function periods_table(heading, periods) {
  const cells = (/** @type {Period} */ { name, requests, failed, availability, p50, p99, budget_left }) =>
    [name, availability, requests.toLocaleString(), failed.toLocaleString(), p50, p99, budget(budget_left)];
  return table([heading, "Availability", "Requests", "Failed", "p50", "p99", "Budget left"], periods.map(cells), "No request is recorded.");
}

/** @param {RouteReport} report */
function route_section({ route, service, is_past, objective, last_30_days: { availability, requests, budget_left }, months, days }) {
  const hint = is_past ? "none" : sentence("none. Set one with `x-synod.objective: 99.9%`, or `synod route set --objective`");
  const facts = definitions([
    ["Service", is_past ? `${service}, to which it no longer leads` : service],
    ["Last 30 days", requests ? `${availability} of ${requests.toLocaleString()} requests` : "no requests"],
    ["Objective", objective ?? hint],
    ["Error budget left", budget(budget_left)],
  ]);
  const by_day = days.length ? make("details", make("summary", "By day"), periods_table("Day (UTC)", days)) : "";
  return section(route, facts, make("div.periods", periods_table("Month (UTC)", months)), by_day);
}

/** @param {import("./application_page.js").Scope} scope */
export async function availability_tab(scope) {
  /** @type {{routes: RouteReport[], warnings: string[]}} */
  const { routes, warnings } = await fetch_json(`/synod/monitor/availability?${new URLSearchParams({ application: scope.application.name })}`);
  const own = routes.filter(({ service }) => includes(scope, service));

  return [...warnings.map((text) => make("p", warn(text))), ...(own.length ? own.map(route_section) : [quiet("No route leads here.")])];
}
