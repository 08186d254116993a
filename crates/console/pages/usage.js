// @ts-check
// The requests, errors, latency, CPU and memory of a service's instances.

import { cached, fetch_json } from "./api.js";
import { abbreviate, bad, link_to, make, paginate, plural, quiet, section, size, table, warn } from "./base.js";
import { UNITS, charts, svg } from "./graph.js";

/**
 * @typedef {import("./base.js").Route} Route
 * @typedef {keyof ReturnType<typeof queries>} Column
 * `slower`: how many times the median latency of its siblings it takes, if that stands out.
 * @typedef {{task: string, slower?: number} & Partial<Record<Column, number>>} Row
 */

const TABLE_EVERY_MS = 4000;
const WINDOW_S = 30;
/** An instance is slow if its median exceeds its siblings' by this factor and by this margin. `synod top` has the same rule. */
const [SLOW_FACTOR, SLOW_MARGIN_S] = [3, 0.02];
/** With fewer requests in the window, an instance is not compared. */
const REQUESTS_MIN = 3;
/** Shares of failed requests, and of the memory limit, that are highlighted. */
const [ERRORS_HIGH, MEMORY_HIGH] = [0.01, 0.9];
const NO_INSTANCE = "no instance";

/**
 * The queries for each column. They add up the balancers.
 * @param {string} matchers
 * @param {string} window
 */
function queries(matchers, window) {
  const rate = (/** @type {string} */ name, more = "", by = "task") => `sum by (${by}) (rate(${name}{${matchers}${more}}[${window}]))`;
  const requests = (more = "") => rate("synod_service_requests_total", more);
  const buckets = rate("synod_service_request_seconds_bucket", "", "task, le");
  return {
    requests: `${requests(',task!=""')} or ${requests(',task=""')} > 0`,
    errors: `${requests(',code_class="5xx"')} / ${requests()}`,
    p50: `histogram_quantile(0.5, ${buckets})`,
    p99: `histogram_quantile(0.99, ${buckets})`,
    cpu: rate("synod_task_cpu_seconds_total"),
    memory: `max by (task) (synod_task_memory_bytes{${matchers}})`,
    limit: `max by (task) (synod_task_memory_limit_bytes{${matchers}})`,
  };
}

/** @param {string} service */
async function load_rows(service) {
  /** @type {Map<string, Row>} */
  const rows = new Map();
  const load = async (/** @type {[string, string]} */ [column, query]) => {
    /** @type {{metric: {task?: string}, value: [number, string]}[]} */
    const found = (await fetch_json(`/api/v1/query?${new URLSearchParams({ query })}`)).data.result;
    for (const { metric: { task = "" }, value } of found) {
      if (Number.isFinite(Number(value[1]))) rows.set(task, { ...rows.get(task), task, [column]: Number(value[1]) });
    }
  };
  await Promise.all(Object.entries(queries(`service=${JSON.stringify(service)}`, `${WINDOW_S}s`)).map(load));
  return mark_slow([...rows.values()]);
}

/** @param {Row[]} rows */
function mark_slow(rows) {
  const busy = rows.filter(({ p50, requests = 0 }) => p50 && requests * WINDOW_S >= REQUESTS_MIN);
  for (const row of busy) {
    const others = busy.filter((other) => other !== row).map(({ p50 = 0 }) => p50).sort((a, b) => a - b);
    const [own, usual] = [row.p50 ?? 0, others[(others.length - 1) >> 1]];
    if (usual && own >= SLOW_FACTOR * usual && own - usual >= SLOW_MARGIN_S) row.slower = own / usual;
  }
  return rows;
}

/**
 * A value with a bar below it. The bar is SVG because the console's policy forbids inline styles.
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
function cells(service, { task, slower, requests, errors, p50, p99, cpu, memory, limit }, slowest) {
  const shown = (/** @type {number | undefined} */ value, /** @type {(value: number) => string} */ unit) => (value === undefined ? "" : unit(value));
  const link = task ? link_to("services", service, abbreviate(task), { instance: task }) : bad(NO_INSTANCE);
  // On a narrow screen the line may break only around "of".
  const used = [memory, limit].map((bytes) => shown(bytes, size).replace(" ", "\u00a0")).join(" of ");
  return [
    slower ? make("span.slow", link, " ", bad(`${Math.round(slower)} times slower`)) : link,
    shown(requests, (value) => UNITS.count(+value.toFixed(2))),
    errors && errors >= ERRORS_HIGH ? bad(UNITS.part(errors)) : shown(errors, UNITS.part),
    p50 ? meter(UNITS.seconds(p50), p50 / slowest) : "",
    shown(p99, UNITS.seconds),
    shown(cpu, (cores) => `${cores.toFixed(2)} cores`),
    memory !== undefined && limit ? meter(memory >= MEMORY_HIGH * limit ? warn(used) : used, memory / limit) : "",
  ];
}

/**
 * The table of a service's instances, and a few words for its title if some are slow.
 * @param {Route} route
 * @param {string[]} registered the names of its instances
 * @returns {[import("./base.js").Part, import("./base.js").Part]}
 */
export function usage_table(route, registered) {
  const { value, why } = cached(`usage ${route.subject}`, TABLE_EVERY_MS, () => load_rows(route.subject));
  const heading = `The last ${WINDOW_S} seconds`;
  if (!value) return [section(heading, quiet(why ?? "…")), ""];
  // Rates outlast an instance by the length of the window.
  const rows = value.filter(({ task, memory }) => !task || memory !== undefined || registered.includes(task));
  rows.sort((a, b) => (b.slower ?? 0) - (a.slower ?? 0) || a.task.localeCompare(b.task, "en", { numeric: true }));
  const slowest = Math.max(...rows.map(({ p50 = 0 }) => p50));
  const [visible, pages] = paginate(route, rows);
  const heads = ["Instance", "Requests/s", "Errors", "p50", "p99", "CPU", "Memory"];
  const all = table(heads, visible.map((row) => cells(route.subject, row, slowest)), "Nothing is recorded yet.");
  const hint = rows.length && rows.every(({ requests }) => requests === undefined) ? quiet("No balancer reports requests for this service.") : "";
  const slow = rows.filter(({ slower }) => slower).length;
  return [section(heading, make("div.usage", all), hint, pages), slow ? bad(plural(slow, "slow instance")) : ""];
}

/**
 * Graphs with a line for each instance.
 * @param {Route} route
 * @param {string} instance empty: all
 */
export function usage_charts(route, instance) {
  const matchers = `service=${JSON.stringify(route.subject)}${instance && `,task=${JSON.stringify(instance)}`}`;
  const { requests, errors, p50, p99, cpu, memory } = queries(matchers, "$w");
  /** @type {[string, string, import("./graph.js").Unit][]} */
  const wanted = [
    ["Requests per second", requests, "count"],
    ["Median latency", p50, "seconds"],
    ["Latency, 99th percentile", p99, "seconds"],
    ["Errors", errors, "part"],
    ["CPU, in cores", cpu, "count"],
    ["Memory", memory, "bytes"],
  ];
  return make("div.thirds", charts(route, wanted, ({ task }) => task ?? NO_INSTANCE));
}
