// @ts-check
// The state of the cluster in one line, the service map, and the list of services.

import { bad, choice, link_to, make, paginate, plural, quiet, search, section, sentence, table, title, warn } from "./base.js";
import { lacks_quorum } from "./connection.js";
import { FAILURE_CAUSES, SERVICE_CAUSES, current_diagnosis, incidents_section } from "./diagnosis.js";
import { UNITS } from "./graph.js";
import { headline_of } from "./now.js";
import { instance_label } from "./parts.js";
import { one_service } from "./service.js";
import { ERRORS_HIGH, service_map } from "./service_map.js";
import { all_instances, fails, state, unique } from "./service_registry.js";
import { ERRORS_DOWN, current_traffic, requests_of } from "./traffic.js";
import { error_cell } from "./usage.js";

/**
 * @typedef {import("./base.js").Route} Route
 * @typedef {import("./service_map.js").Call} Call
 * `trouble`: 0 if it is healthy, 1 if it is degraded, 2 if it is down or fails many requests.
 * @typedef {{name: string, instances: import("./service_registry.js").Instance[], rate?: number, errors?: number, p99?: number,
 *   trouble: number, problem: string}} Service
 */

/** Maximum services on the map. Those in trouble and the busiest come first. */
const MAP_MAX = 40;
const HOSTS_MAX = 10;
const INCIDENTS_SHOWN = 3;

/** Whether a name is the `HOST:PORT` of something that is no service. @param {string} name */
const is_outside = (name) => name.includes(":");

/**
 * Returns the calls that only the tasks' sockets reveal.
 * @returns {Call[]}
 */
export function connections() {
  const [registered, peers] = [all_instances().value ?? [], current_traffic().value?.peers ?? []];
  const host_of = (/** @type {string} */ address) => address.replace(/:\d+$/, "");
  const machines = new Set(registered.map(({ address = "" }) => host_of(address)).filter((host) => !/^(127\.|localhost$)/.test(host)));
  return peers.flatMap(({ caller, peer }) => {
    // The other ports of the cluster's machines are most likely Synod's own.
    const service = registered.find(({ address }) => address === peer)?.service ?? (is_outside(peer) && machines.has(host_of(peer)) ? caller : peer);
    return service === caller ? [] : [{ caller, service, rate: 0, errors: 0 }];
  });
}

/**
 * Combines the registry, the traffic and the diagnosis, as far as they have loaded. The worst service comes first.
 * @returns {Service[]}
 */
export function all_services() {
  const [registered, calls] = [all_instances().value ?? [], current_traffic().value?.calls ?? []];
  const { incidents: every_incident = [], verdicts = [] } = current_diagnosis().value ?? {};
  const [incidents, suffering] = [every_incident.filter(({ cause }) => SERVICE_CAUSES.includes(cause)), verdicts.flatMap((verdict) => verdict.suffering)];
  // The registry knows neither programs that only send traces, nor services whose instances cannot start.
  const callers = [...calls, ...connections()].flatMap(({ caller, service }) => [caller, service]);
  const names = unique([...registered.map(({ service }) => service), ...callers.filter((name) => !is_outside(name)), ...incidents.map(({ node }) => node)]);
  const all = names.map((name) => {
    const instances = registered.filter(({ service }) => service === name);
    const { rate, errors, p99 } = requests_of(name);
    const [incident, failing] = [incidents.find(({ node }) => node === name), instances.find(fails)];
    const is_down = (instances.length > 0 && instances.every(fails)) || (errors ?? 0) >= ERRORS_DOWN || incidents.some(({ node, cause }) => node === name && FAILURE_CAUSES.includes(cause));
    const symptom = suffering.includes(name) ? "affected" : !failing && (errors ?? 0) >= ERRORS_HIGH ? "errors" : "";
    const problem = incident ? (incident.cause === "clients suffer" ? "likely origin" : incident.cause) : symptom;
    return { name, instances, rate, errors, p99, problem, trouble: is_down ? 2 : failing || problem ? 1 : 0 };
  });
  return all.sort((a, b) => b.trouble - a.trouble || (b.rate ?? 0) - (a.rate ?? 0));
}

/** @param {Service} service */
const status = ({ instances, problem, trouble }) => (problem ? (trouble > 1 ? bad : warn)(problem) : instances.length ? state(instances) : make("span.quiet", "not registered"));

/**
 * @param {Service[]} all
 * @param {Call[]} observed
 */
export function map_section(all, observed) {
  const declared = all.flatMap(({ name: caller, instances }) => instances.flatMap((one) => one.needs ?? []).map((service) => ({ caller, service, rate: 0, errors: 0 })));
  // A later entry replaces an earlier one, so a call with figures wins.
  const every_call = [...new Map([...declared, ...connections(), ...observed].map((call) => [JSON.stringify([call.caller, call.service]), call])).values()];
  const hosts = unique(every_call.map(({ service }) => service)).filter((name) => is_outside(name) && !all.some((one) => one.name === name));
  const linked = all.filter(({ name }) => every_call.some(({ caller, service }) => caller === name || service === name));
  const shown = linked.slice(0, MAP_MAX).sort((a, b) => a.name.localeCompare(b.name));
  const is_called = (/** @type {string} */ host) => every_call.some(({ caller, service }) => service === host && shown.some(({ name }) => name === caller));
  const shown_hosts = hosts.filter(is_called).sort().slice(0, HOSTS_MAX);
  const is_shown = (/** @type {string} */ name) => !name || shown_hosts.includes(name) || shown.some((one) => one.name === name);
  const calls = every_call.filter(({ caller, service }) => is_shown(caller) && is_shown(service));
  if (!shown.length) return section("Service map", quiet("It appears when requests pass through a load balancer, or when programs send OTLP traces."));
  const nodes = shown.map((one) => {
    const figures = [one.rate && `${UNITS.count(+one.rate.toFixed(1))}/s`, one.p99 && `p99 ${UNITS.seconds(one.p99)}`].filter(Boolean).join(" · ");
    if (!one.trouble && lacks_quorum()) return { name: one.name, level: "warn", status: "! unknown", figures };
    return { name: one.name, level: ["good", "warn", "bad"][one.trouble] ?? "", status: status(one).textContent ?? "", figures };
  });
  const outside = calls.filter(({ caller }) => !caller).reduce((sum, { rate }) => sum + rate, 0);
  const clients = outside ? [{ name: "", level: "outside", status: "or unknown callers", figures: `${UNITS.count(+outside.toFixed(1))}/s` }] : [];
  const externals = shown_hosts.map((name) => ({ name, level: "outside", status: "outside host", figures: "" }));
  const [drawn, total] = [shown.length + shown_hosts.length, linked.length + hosts.length];
  const cut = total > drawn ? quiet(`Showing ${drawn} of ${total} services and hosts.`) : "";
  return section("Service map", make("div.wide", service_map([...clients, ...nodes, ...externals], calls)), cut);
}

/**
 * @param {Route} route
 * @param {Service[]} all
 */
export function list_section(route, all, heading = "") {
  const find = (route.params.get("find") ?? "").toLowerCase();
  const [shown, pages] = paginate(route, all.filter(({ name, trouble }) => name.toLowerCase().includes(find) && (trouble || !route.params.get("only"))));
  const rows = shown.map((one) => {
    const { name, instances, rate, errors, p99 } = one;
    const failing = instances.find(fails);
    const figures = [rate ? UNITS.count(+rate.toFixed(2)) : "", error_cell(errors), p99 ? UNITS.seconds(p99) : ""];
    return [link_to("services", name), status(one), ...figures, unique(instances.map(({ version }) => instance_label(name, version))).join(", "), failing?.silent || failing?.why || ""];
  });
  return section(heading, table(["Service", "State", "Requests/s", "Errors", "p99", "Runs", "Failure"], rows, "No matching services."), pages);
}

/**
 * The cluster's verdict in one line.
 * @param {Route} route
 * @param {string} failure what the page knows to be wrong, which replaces a verdict that all is well
 */
export function banner(route, failure = "") {
  const { value, why } = current_diagnosis();
  if (!value) return section("", quiet(why ?? "…"));
  const { sign, verdict, count, firing } = headline_of({ ...route, at: null }, value.summary, value.incidents);
  const is_replaced = Boolean(failure) && !value.incidents.length && /^(All is well|No fault)/.test(verdict);
  const line = make("p", is_replaced ? make("strong", make("span.bad", "✕ "), failure) : make("strong", sign, verdict), " ", value.own_services_only ? "" : link_to("now", "", count || "Cluster"));
  return make(value.incidents.length || is_replaced ? "section.verdict.banner.ill" : "section.verdict.banner", make("div", line, firing));
}

/** @type {import("./base.js").Page} */
export const services = {
  title: "Services",
  every_ms: 2000,
  async show(route) {
    if (route.subject) return one_service(route);
    // Nothing is awaited, so that the verdict appears even if the registry or the series are slow.
    const [registry, traffic, all] = [all_instances(), current_traffic(), all_services()];
    const incidents = (current_diagnosis().value?.incidents ?? []).filter(({ cause }) => SERVICE_CAUSES.includes(cause));
    const failures = [registry.why && `Cannot list the services: ${registry.why}`, traffic.why && `Cannot load the requests: ${traffic.why}`];
    const top = [banner(route), ...failures.map((text) => (text ? make("p", warn(text)) : ""))];
    if (!all.length) {
      const hint = make("p", sentence("Start one with `synod deploy`, register a running program with `synod service register`, or send OTLP traces."));
      return [title("Services", ""), ...top, registry.value ? section("No services yet", hint) : ""];
    }
    return [
      title("Services", `${plural(all.length, "service")}, ${all.filter(({ trouble }) => trouble).length} unhealthy`),
      ...top,
      map_section(all, traffic.value?.calls ?? []),
      incidents_section(incidents.slice(0, INCIDENTS_SHOWN)),
      search(route, "Search by name", choice(route, "only", [["", "All"], ["trouble", "Unhealthy only"]])),
      list_section(route, all),
    ];
  },
};
