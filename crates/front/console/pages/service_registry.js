// @ts-check
// What the registry knows of a service's instances, and the page of one instance.

import { cached, fetch_json } from "./api.js";
import { abbreviate, bad, comma_list, definitions, format_time, good, link_to, make, paginate, quiet, section, table, timed_list, title, warn } from "./base.js";
import { last_known } from "./connection.js";
import { UNITS, lanes } from "./graph.js";
import { instance_label } from "./parts.js";
import { error_cell, usage_charts, usage_of } from "./usage.js";

/**
 * @typedef {import("./base.js").Route} Route
 * @typedef {{service: string, instance: string, session: string, address?: string, mode?: string, health?: string,
 *   why?: string, active?: boolean, silent?: string, since_ms?: string, version?: string, weight?: number,
 *   needs?: string[], tags?: string[]}} Instance
 * @typedef {{at_ms: number, state: string, why: string}} Transition
 */

const REFRESH_MS = 3000;
/** Maximum lanes in a chart, and lines in a list of transitions. */
const SHOWN = 20;
/** @type {Record<string, string>} */
const KINDS = { healthy: "good", failing: "bad", "not checked": "quiet" };

/**
 * Returns the registered instances of a service, or of all that the user may see.
 * @param {string} service
 * @returns {Promise<Instance[]>}
 */
export const instances_of = (service) => fetch_json(`/synod/services?${new URLSearchParams({ service })}`);

/** @param {Instance} one */
export const fails = (one) => Boolean(one.silent) || one.health === "FAILING";

/** @param {Instance} one */
function health(one) {
  if (fails(one)) return bad(one.silent ? `silent: ${one.silent}` : `failing${one.why ? `: ${one.why}` : ""}`);
  return one.health === "HEALTHY" ? last_known(good("healthy")) : "not checked";
}

/** @param {Instance[]} all */
export function state(all) {
  const [failing, healthy] = [all.filter(fails).length, all.filter((one) => one.health === "HEALTHY" && !fails(one)).length];
  if (!all.length) return bad("no instance");
  return last_known((healthy === all.length ? good : healthy || !failing ? warn : bad)(`${healthy} of ${all.length} healthy`));
}

/** @param {(string | undefined)[]} all */
export const unique = (all) => [...new Set(all.flatMap((one) => (one ? [one] : [])))].sort();

/**
 * @param {string[]} names
 * @param {(name: string) => import("./base.js").Part} link
 */
const links = (names, link = (name) => link_to("services", name)) =>
  comma_list([...names.slice(0, SHOWN).map(link), ...(names.length > SHOWN ? [`${names.length - SHOWN} more`] : [])]);

/**
 * A link to a service, with its state if it is in trouble.
 * @param {string} name
 * @param {Instance[] | undefined} all of all services, once they are known
 */
function link_with_trouble(name, all) {
  const its = all?.filter(({ service }) => service === name);
  return its?.some(fails) ? make("span", link_to("services", name), " (", state(its), ")") : link_to("services", name);
}

/**
 * The health check history of a service's instances, as this node observed it.
 * @param {Route} route
 * @param {string} instance empty: all
 */
function checks(route, instance) {
  const service = route.subject;
  /** @type {{value?: Record<string, Transition[]>, why?: string}} */
  const { value, why } = cached(`checks ${service}`, REFRESH_MS, () => fetch_json(`/synod/checks?${new URLSearchParams({ service })}`));
  const all = Object.entries(value ?? {}).filter(([name]) => !instance || name === instance);
  if (!all.length) return [section("Health over time", quiet(why ?? "No checks observed yet.")), ""];
  const spans = (/** @type {Transition[]} */ transitions) =>
    transitions.flatMap((transition, i) => {
      const kind = KINDS[transition.state];
      return kind ? [{ from_ms: transition.at_ms, until_ms: transitions[i + 1]?.at_ms ?? Date.now(), kind, words: `${transition.state} ${transition.why}` }] : [];
    });
  const transitions = all.flatMap(([name, its]) => its.map((transition) => ({ name, ...transition }))).sort((a, b) => b.at_ms - a.at_ms);
  const words = (/** @type {Transition & {name: string}} */ transition) => abbreviate(`${transition.name} is ${transition.state}${transition.why && `: ${transition.why}`}`);
  const chart = lanes(route, all.slice(0, SHOWN).map(([name, its]) => [link_to("services", service, name, { instance: name }), spans(its)]));
  return [
    section("Health over time", chart, make("p.legend", good("healthy"), bad("failing"))),
    section("Health check results", make("div.scrolls", timed_list(transitions.slice(0, SHOWN).map((transition) => [format_time(transition.at_ms), words(transition)]), ""))),
  ];
}

/**
 * @param {Route} route
 * @param {string} name
 * @param {Instance | undefined} one
 */
export function one_instance(route, name, one) {
  const [chart = "", results = ""] = checks(route, name);
  const session = BigInt(one?.session ?? 0).toString(16);
  const about = definitions([
    ["Service", link_to("services", route.subject)],
    ["Role", !one ? "" : `${one.active ? "active" : "passive"} since ${format_time(Number(one.since_ms ?? 0))}`],
    ["Address", one?.address ?? ""],
    ["Runs", instance_label(route.subject, one?.version)],
    ["Weight", String(one?.weight ?? "")],
    ["Tags", (one?.tags ?? []).join(", ")],
    ["Needs", links(one?.needs ?? [])],
    ["Session", one ? link_to("sessions", "", session, { find: session }) : ""],
  ]);
  return [title(name, one ? health(one) : bad("not registered")), make("div.halves", section("", about), results), usage_charts(route, name), chart];
}

/** Returns the registered instances of all services, once they have loaded. */
export const all_instances = () => cached("services", REFRESH_MS, () => instances_of(""));

/** The requests between a service and others. @param {Route} route */
export function calls_section(route) {
  const end = (/** @type {string} */ name) => (name === route.subject ? name : link_to("services", name));
  const rows = (usage_of(route).value?.calls ?? []).map(({ caller, service, requests_per_second, error_share }) => {
    return [make("span", end(caller), " → ", end(service)), UNITS.count(+requests_per_second.toFixed(2)), error_cell(error_share)];
  });
  return rows.length ? section("Calls", make("div.scrolls", table(["Call", "Requests/s", "Errors"], rows, ""))) : "";
}

/**
 * @param {Route} route
 * @param {Instance[]} all those of the route's service
 */
export function registry_sections(route, all) {
  const [name, others] = [route.subject, all_instances()];
  const needed = unique((others.value ?? []).filter(({ needs = [] }) => needs.includes(name)).map(({ service }) => service));
  const about = definitions([
    ["Mode", !all.length ? "" : all[0]?.mode === "ACTIVE_ACTIVE" ? "all healthy instances are active" : "one instance is active"],
    ["Needs", links(unique(all.flatMap(({ needs = [] }) => needs)), (other) => link_with_trouble(other, others.value))],
    ["Needed by", links(needed)],
  ]);
  const [shown, pages] = paginate(route, all);
  const rows = shown.map((one) => {
    const link = link_to("services", name, one.instance, { instance: one.instance });
    return [link, health(one), one.active ? "★ active" : "passive", instance_label(name, one.version), one.address ?? "", format_time(Number(one.since_ms ?? 0))];
  });
  const [chart = "", results = ""] = checks(route, "");
  return [
    all.length || needed.length ? section("Registered instances", table(["Instance", "Health", "Role", "Runs", "Address", "Since"], rows, "None."), pages, about) : "",
    results ? make("div.halves", chart, results) : "",
  ];
}
