// @ts-check
// The list of services, and the detail pages of a service and an instance.

import { cached, fetch_json } from "./api.js";
import { abbreviate, bad, choice, comma_list, definitions, format_time, good, link_to, make, paginate, plural, quiet, search, section, table, timed_list, title, warn } from "./base.js";
import { SERVICE_CAUSES, history_section, incidents_section, past } from "./diagnosis.js";
import { lanes } from "./graph.js";
import { usage_charts, usage_table } from "./usage.js";

/**
 * @typedef {import("./base.js").Route} Route
 * @typedef {{service: string, instance: string, session: string, address?: string, mode?: string, health?: string,
 *   why?: string, active?: boolean, silent?: string, since_ms?: string, version?: string, weight?: number,
 *   needs?: string[], tags?: string[]}} Instance
 * @typedef {{at_ms: number, state: string, why: string}} Transition
 */

/** Pages of the registry that are read. */
const PAGES_MAX = 10;
const REFRESH_MS = 3000;
/** Maximum lanes in a chart, and lines in a list of transitions. */
const SHOWN = 20;
/** @type {Record<string, string>} */
const KINDS = { healthy: "good", failing: "bad", "not checked": "quiet" };

/** @param {string} service empty: all */
async function instances_of(service) {
  /** @type {Instance[]} */
  const all = [];
  for (let [page, more] = [0, true]; more && page < PAGES_MAX; page++) {
    const last = all.at(-1);
    const found = await fetch_json("/synod/v1/service/list", { service, after: last ? `${last.service}/${last.instance}` : "" });
    all.push(...(found.instances ?? []));
    more = Boolean(found.more);
  }
  return all;
}

/** @param {Instance} one */
const fails = (one) => Boolean(one.silent) || one.health === "FAILING";

/** @param {Instance} one */
function health(one) {
  if (fails(one)) return bad(one.silent ? `silent: ${one.silent}` : `failing${one.why ? `: ${one.why}` : ""}`);
  return one.health === "HEALTHY" ? good("healthy") : "not checked";
}

/** @param {Instance[]} all */
function state(all) {
  const [failing, healthy] = [all.filter(fails).length, all.filter((one) => one.health === "HEALTHY" && !fails(one)).length];
  if (!all.length) return bad("no instance");
  return (healthy === all.length ? good : healthy || !failing ? warn : bad)(`${healthy} of ${all.length} healthy`);
}

/** @param {(string | undefined)[]} all */
const unique = (all) => [...new Set(all.flatMap((one) => (one ? [one] : [])))].sort();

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
    transitions.flatMap((turn, i) => {
      const kind = KINDS[turn.state];
      return kind ? [{ from_ms: turn.at_ms, until_ms: transitions[i + 1]?.at_ms ?? Date.now(), kind, words: `${turn.state} ${turn.why}` }] : [];
    });
  const transitions = all.flatMap(([name, its]) => its.map((turn) => ({ name, ...turn }))).sort((a, b) => b.at_ms - a.at_ms);
  const words = (/** @type {Transition & {name: string}} */ turn) => abbreviate(`${turn.name} is ${turn.state}${turn.why && `: ${turn.why}`}`);
  const chart = lanes(route, all.slice(0, SHOWN).map(([name, its]) => [link_to("services", service, name, { instance: name }), spans(its)]));
  return [
    section("Health over time", chart, make("p.legend", good("healthy"), bad("failing"))),
    section("Health check results", make("div.scrolls", timed_list(transitions.slice(0, SHOWN).map((turn) => [format_time(turn.at_ms), words(turn)]), ""))),
  ];
}

/**
 * @param {Route} route
 * @param {string} name
 * @param {Instance | undefined} one
 */
function one_instance(route, name, one) {
  const [chart = "", results = ""] = checks(route, name);
  const session = BigInt(one?.session ?? 0).toString(16);
  const about = definitions([
    ["Service", link_to("services", route.subject)],
    ["Role", !one ? "" : `${one.active ? "active" : "passive"} since ${format_time(Number(one.since_ms ?? 0))}`],
    ["Address", one?.address ?? ""],
    ["Release", one?.version ?? ""],
    ["Weight", String(one?.weight ?? "")],
    ["Tags", (one?.tags ?? []).join(", ")],
    ["Needs", links(one?.needs ?? [])],
    ["Session", one ? link_to("sessions", "", session, { find: session }) : ""],
  ]);
  return [title(name, one ? health(one) : bad("not registered")), make("div.halves", section("", about), results), usage_charts(route, name), chart];
}

/** @param {Route} route */
async function one_service(route) {
  const [name, instance] = [route.subject, route.params.get("instance")];
  const all = await instances_of(name);
  if (instance) return one_instance(route, instance, all.find((one) => one.instance === instance));
  const others = cached("services", 3 * REFRESH_MS, () => instances_of(""));
  const job = cached(`deployed ${name}`, 10 * REFRESH_MS, () => fetch_json(`/synod/jobs?${new URLSearchParams({ find: name })}`)).value;
  const needed = unique((others.value ?? []).filter(({ needs = [] }) => needs.includes(name)).map(({ service }) => service));
  const about = definitions([
    ["Mode", !all.length ? "" : all[0]?.mode === "ACTIVE_ACTIVE" ? "all healthy instances are active" : "one instance is active"],
    ["Releases", unique(all.map(({ version }) => version)).join(", ")],
    ["Needs", links(unique(all.flatMap(({ needs = [] }) => needs)), (other) => link_with_trouble(other, others.value)) || "no other service"],
    ["Needed by", others.value ? links(needed) || "no other service" : (others.why ?? "…")],
    ["Deployed as", job?.jobs.some((/** @type {{job: string}} */ one) => one.job === name) ? link_to("jobs", name, "a job, with its logs") : ""],
  ]);
  const [shown, pages] = paginate(route, all);
  const rows = shown.map((one) => {
    const link = link_to("services", name, one.instance, { instance: one.instance });
    return [link, health(one), one.active ? "★ active" : "passive", one.version ?? "", one.address ?? "", format_time(Number(one.since_ms ?? 0))];
  });
  const matches = (/** @type {import("./diagnosis.js").IncidentRecord} */ { cause, node }) => SERVICE_CAUSES.includes(cause) && node === name;
  const [chart = "", results = ""] = checks(route, "");
  const [usage, slow] = usage_table(route, all.map((one) => one.instance));
  return [
    title(name, comma_list([state(all), slow].filter(Boolean))),
    incidents_section(past(route).incidents.filter((one) => matches(one) && !one.until_ms)),
    usage,
    usage_charts(route, ""),
    make("div.halves", section("", about), chart),
    section("Instances", table(["Instance", "Health", "Role", "Release", "Address", "Since"], rows, "No instances are registered."), pages),
    make("div.halves", history_section(route, ["service", "deployment"], matches), results),
  ];
}

/** @type {import("./base.js").Page} */
export const services = {
  title: "Services",
  every_ms: 2000,
  async show(route) {
    if (route.subject) return one_service(route);
    /** @type {Map<string, Instance[]>} */
    const by_name = new Map();
    for (const one of await instances_of("")) by_name.set(one.service, [...(by_name.get(one.service) ?? []), one]);
    // The registry does not know a service whose instances cannot start.
    const down = past({ ...route, at: null }).incidents.filter(({ cause, node, until_ms }) => cause === "service down" && !until_ms && !by_name.has(node));
    for (const { node } of down) by_name.set(node, []);
    const all = [...by_name].map(([name, its]) => ({ name, its, failing_share: its.length ? its.filter(fails).length / its.length : 1 }));
    const matching = all.filter(({ name, failing_share }) => name.toLowerCase().includes((route.params.get("find") ?? "").toLowerCase()) && (failing_share || !route.params.get("only")));
    const [shown, pages] = paginate(route, matching.sort((a, b) => b.failing_share - a.failing_share));
    const rows = shown.map(({ name, its }) => {
      const [faulty, releases] = [its.find(fails), unique(its.map(({ version }) => version))];
      const why = faulty?.silent || faulty?.why || down.find(({ node }) => node === name)?.evidence[0] || "";
      return [link_to("services", name), state(its), releases.join(", "), links(unique(its.flatMap(({ needs = [] }) => needs))), why];
    });
    const failing_share = all.filter((one) => one.failing_share).length;
    return [
      title("Services", `${plural(all.length, "service")}, ${failing_share} unhealthy`),
      search(route, "Search by name", choice(route, "only", [["", "All"], ["trouble", "Unhealthy only"]])),
      section("", table(["Service", "Instances", "Releases", "Needs", "Failure"], rows, all.length ? "No matching services." : "No service is registered."), pages),
    ];
  },
};
