// @ts-check
// The requests, errors, latency, CPU and memory of a service's instances.

import { cached, fetch_json } from "./api.js";
import { abbreviate, bad, link_to, make, paginate, plural, quiet, section, size, table, warn } from "./base.js";
import { release_marks } from "./diagnosis.js";
import { UNITS, charts, svg } from "./graph.js";
import { latency_quantile } from "./latency.js";
import { ERRORS_HIGH } from "./service_map.js";

/**
 * @typedef {import("./base.js").Route} Route
 * @typedef {{instance: string, requests_per_second: number | null, error_share: number | null, p50_seconds: number | null,
 *   p99_seconds: number | null, cpu_cores: number | null, memory_bytes: number | null, memory_limit_bytes: number | null,
 *   times_slower: number | null}} Row
 * @typedef {{resource: string, name: string, used: number, limit: number | null, amount: string, is_reached: boolean, holder: string | null}} Resource
 * @typedef {{window_seconds: number, instances: Row[], resources?: Resource[], warnings: string[],
 *   calls: {caller: string, service: string, requests_per_second: number, error_share: number}[]}} Usage
 */

const TABLE_EVERY_MS = 4000;
/** The share of the memory limit that is highlighted. */
const MEMORY_HIGH = 0.9;
/** The limit of a Compose service that sets none. */
const MEMORY_UNLIMITED = 2 ** 40;
const RESOURCES_SHOWN = 20;
const NO_INSTANCE = "no instance";

/**
 * Returns the node's report on the route's service.
 * @param {Route} route
 * @returns {{value?: Usage, why?: string}}
 */
export function usage_of({ subject: service }) {
  return cached(`usage ${service}`, TABLE_EVERY_MS, async () => (await fetch_json(`/synod/usage?${new URLSearchParams({ service })}`)).data);
}

/** A share of failed requests, highlighted if it is high. @param {number | null | undefined} share */
export const error_cell = (share) => (typeof share !== "number" ? "" : share >= ERRORS_HIGH ? bad(UNITS.part(share)) : UNITS.part(share));

/**
 * A value with a bar below it.
 * @param {import("./base.js").Part} text
 * @param {number} share of the bar that is filled
 */
function meter(text, share) {
  const filled = svg("rect", { width: `${Math.min(100, Math.max(1, 100 * share)).toFixed(0)}%`, height: "100%" });
  return make("span.meter", text, svg("svg", { "aria-hidden": "true" }, filled));
}

/**
 * @param {string} service
 * @param {Row} row
 * @param {number} slowest the highest median of all rows
 */
function cells(service, row, slowest) {
  const { instance: task, times_slower: slower, p50_seconds: p50, memory_bytes: memory, memory_limit_bytes: limit } = row;
  const shown = (/** @type {number | null} */ value, /** @type {(value: number) => string} */ unit) => (value === null ? "" : unit(value));
  const link = task ? link_to("services", service, abbreviate(task), { instance: task }) : bad(NO_INSTANCE);
  // On a narrow screen the line may break only around "of".
  const used = [memory, limit].map((bytes) => shown(bytes, size).replace(" ", "\u00a0")).join(" of ");
  return [
    slower ? make("span.slow", link, " ", bad(`${Math.round(slower)} times slower`)) : link,
    shown(row.requests_per_second, (value) => UNITS.count(+value.toFixed(2))),
    error_cell(row.error_share),
    p50 ? meter(UNITS.seconds(p50), p50 / slowest) : "",
    shown(row.p99_seconds, UNITS.seconds),
    shown(row.cpu_cores, (cores) => `${cores.toFixed(2)} cores`),
    memory !== null && limit && limit >= MEMORY_UNLIMITED ? size(memory) : memory !== null && limit ? meter(memory >= MEMORY_HIGH * limit ? warn(used) : used, memory / limit) : "",
  ];
}

/**
 * The table of a service's instances, and a few words for its title if some are slow.
 * @param {Route} route
 * @param {string[]} registered the names of its instances
 * @returns {[import("./base.js").Part, import("./base.js").Part]}
 */
export function usage_table(route, registered) {
  const { value, why } = usage_of(route);
  if (!value) return [section("Instances", quiet(why ?? "…")), ""];
  // Rates outlast an instance by the length of the window.
  const rows = value.instances.filter(({ instance, memory_bytes }) => !instance || memory_bytes !== null || !registered.length || registered.includes(instance));
  rows.sort((a, b) => (b.times_slower ?? 0) - (a.times_slower ?? 0) || a.instance.localeCompare(b.instance, "en", { numeric: true }));
  const slowest = Math.max(...rows.map(({ p50_seconds }) => p50_seconds ?? 0));
  const [visible, pages] = paginate(route, rows);
  const heads = ["Instance", "Requests/s", "Errors", "p50", "p99", "CPU", "Memory"];
  const all = table(heads, visible.map((row) => cells(route.subject, row, slowest)), "Nothing is recorded yet.");
  const hint = rows.length && rows.every(({ requests_per_second }) => requests_per_second === null) ? quiet("No balancer reports requests for this service.") : "";
  const slow = rows.filter(({ times_slower }) => times_slower).length;
  return [section(`Instances in the last ${value.window_seconds} seconds`, make("div.usage", all), hint, ...value.warnings.map((text) => make("p", warn(text))), pages), slow ? bad(plural(slow, "slow instance")) : ""];
}

/** The table of what can run out, with the fullest first. @param {Route} route */
export function resources_section(route) {
  const share = (/** @type {Resource} */ { used, limit }) => (limit ? used / limit : 0);
  const all = [...(usage_of(route).value?.resources ?? [])].sort((a, b) => +b.is_reached - +a.is_reached || share(b) - share(a));
  const row = (/** @type {Resource} */ one) => {
    const amount = one.is_reached ? warn(`${one.amount}, at its limit`) : one.amount;
    return [one.resource.replace("_", " "), one.name, one.limit ? meter(amount, share(one)) : amount, one.holder ?? ""];
  };

  const rest = all.length > RESOURCES_SHOWN ? quiet(`${all.length - RESOURCES_SHOWN} more are further from their limits.`) : "";
  return all.length ? section("Resources", make("div.usage", table(["Resource", "Of", "Used", "Largest holder"], all.slice(0, RESOURCES_SHOWN).map(row), "")), rest) : "";
}

/**
 * Graphs with a line for each instance.
 * @param {Route} route
 * @param {string} instance empty: all
 */
export function usage_charts(route, instance) {
  const matchers = `service=${JSON.stringify(route.subject)}${instance && `,task=${JSON.stringify(instance)}`}`;
  const rate = (/** @type {string} */ name, more = "", by = "task") => `sum by (${by}) (rate(${name}{${matchers}${more}}[$w]))`;
  const requests = (more = "") => rate("synod_service_requests_total", more);
  /** @type {[string, string, import("./graph.js").Unit][]} */
  const wanted = [
    ["Requests per second", `${requests(',task!=""')} or ${requests(',task=""')} > 0`, "count"],
    ["Median latency", latency_quantile(0.5, matchers, "task"), "seconds"],
    ["Latency, 99th percentile", latency_quantile(0.99, matchers, "task"), "seconds"],
    ["Errors", `(${requests(',code_class="5xx"')} or 0 * ${requests()}) / ${requests()}`, "part"],
    ["CPU, in cores", rate("synod_task_cpu_seconds_total"), "count"],
    ["Memory", `max by (task) (synod_task_memory_bytes{${matchers}})`, "bytes"],
  ];
  return make("div.thirds", charts(route, wanted, ({ task }) => task ?? NO_INSTANCE, release_marks(route)));
}
