// @ts-check
// The requests of the last moments, by service.

import { cached } from "./api.js";
import { bad, warn } from "./base.js";
import { UNITS, instant } from "./graph.js";
import { latency_quantile } from "./latency.js";
import { ERRORS_HIGH } from "./service_map.js";

const TRAFFIC_EVERY_MS = 4000;
const WINDOW = "30s";
/** The share of failed requests at which a service counts as failing. */
export const ERRORS_DOWN = 0.1;

async function load_traffic() {
  const rate = (/** @type {string} */ metric, /** @type {string} */ by) => `sum by (${by}) (rate(${metric}[${WINDOW}]))`;
  const [requests, latencies, connections] = await Promise.all([
    instant(`${rate("synod_service_requests_total", "caller, service, code_class")} > 0`, null),
    instant(latency_quantile(0.99, "", "service", WINDOW), null),
    instant("max by (service, peer) (synod_task_connections)", null),
  ]);
  /** @type {Map<string, import("./service_map.js").Call & {failed: number}>} */
  const calls = new Map();
  for (const { metric: { caller = "", service = "", code_class }, points } of requests) {
    const [key, value] = [JSON.stringify([caller, service]), points[0]?.[1] ?? 0];
    const call = calls.get(key) ?? { caller, service, rate: 0, failed: 0, errors: 0 };
    call.rate += value;
    call.failed += code_class === "5xx" ? value : 0;
    calls.set(key, { ...call, errors: call.failed / call.rate });
  }
  const peers = connections.map(({ metric: { service = "", peer = "" } }) => ({ caller: service, peer }));
  return { calls: [...calls.values()], peers, p99: new Map(latencies.map(({ metric, points }) => [metric["service"], points[0]?.[1]])) };
}

/** Returns the calls between services, their latencies and the peers of their sockets, once they have loaded. */
export const current_traffic = () => cached("traffic", TRAFFIC_EVERY_MS, load_traffic);

/** The rate of a service's requests, the share that fails, and their latency. @param {string} name */
export function requests_of(name) {
  const { calls = [], p99 } = current_traffic().value ?? {};
  const incoming = calls.filter(({ service }) => service === name);
  const rate = incoming.length ? incoming.reduce((sum, call) => sum + call.rate, 0) : undefined;
  return { rate, errors: rate && incoming.reduce((sum, call) => sum + call.failed, 0) / rate, p99: p99?.get(name) };
}

/**
 * Qualifies the state of a service whose requests fail, since health checks can pass meanwhile.
 * @param {string} name
 * @param {HTMLElement} state from `good`, `warn` or `bad`
 */
export function with_requests(name, state) {
  const { errors = 0 } = requests_of(name);
  if (errors < ERRORS_HIGH) return state;
  const words = `${UNITS.part(+errors.toFixed(2))} of requests fail${state.matches(".good") ? ", although" : ";"} ${state.textContent?.slice(2)}`;
  return (errors >= ERRORS_DOWN || state.matches(".bad") ? bad : warn)(words);
}
