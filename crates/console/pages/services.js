// @ts-check
// Who serves what, and why an instance does not: all services, one of them, one instance.

import { aside, ask } from "./ask.js";
import { bad, brief, choice, clock, counted, dated, facts, good, link_to, listed, make, paged, quiet, search, section, table, title, warn } from "./base.js";
import { OF_SERVICES, incidents_section, past, story_of } from "./diagnosis.js";
import { lanes } from "./graph.js";
import { usage_charts, usage_table } from "./usage.js";

/**
 * @typedef {import("./base.js").Place} Place
 * @typedef {{service: string, instance: string, session: string, address?: string, mode?: string, health?: string,
 *   why?: string, active?: boolean, silent?: string, since_ms?: string, version?: string, weight?: number,
 *   needs?: string[], tags?: string[]}} Instance
 * @typedef {{at_ms: number, state: string, why: string}} Turn
 */

/** Pages of the registry that are read. */
const PAGES_MAX = 10;
const ASIDE_EVERY_MS = 3000;
/** Lanes of a picture, and lines of a list of turns. */
const SHOWN = 20;
/** @type {Record<string, string>} */
const KINDS = { healthy: "good", failing: "bad", "not checked": "quiet" };

/** @param {string} service empty: all */
async function instances_of(service) {
  /** @type {Instance[]} */
  const all = [];
  for (let [page, more] = [0, true]; more && page < PAGES_MAX; page++) {
    const last = all.at(-1);
    const found = await ask("/synod/v1/service/list", { service, after: last ? `${last.service}/${last.instance}` : "" });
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
const each_once = (all) => [...new Set(all.flatMap((one) => (one ? [one] : [])))].sort();

/**
 * @param {string[]} names
 * @param {(name: string) => import("./base.js").Part} link
 */
const links = (names, link = (name) => link_to("services", name)) =>
  listed([...names.slice(0, SHOWN).map(link), ...(names.length > SHOWN ? [`${names.length - SHOWN} more`] : [])]);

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
 * How the checks of a service's instances went, as this node saw it.
 * @param {Place} place
 * @param {string} instance empty: all
 */
function checks(place, instance) {
  const service = place.thing;
  /** @type {{value?: Record<string, Turn[]>, why?: string}} */
  const { value, why } = aside(`checks ${service}`, ASIDE_EVERY_MS, () => ask(`/synod/checks?${new URLSearchParams({ service })}`));
  const all = Object.entries(value ?? {}).filter(([name]) => !instance || name === instance);
  if (!all.length) return [section("Health over time", quiet(why ?? "This node has not seen it yet.")), ""];
  const spans = (/** @type {Turn[]} */ turns) =>
    turns.flatMap((turn, i) => {
      const kind = KINDS[turn.state];
      return kind ? [{ from_ms: turn.at_ms, until_ms: turns[i + 1]?.at_ms ?? Date.now(), kind, words: `${turn.state} ${turn.why}` }] : [];
    });
  const turns = all.flatMap(([name, its]) => its.map((turn) => ({ name, ...turn }))).sort((a, b) => b.at_ms - a.at_ms);
  const words = (/** @type {Turn & {name: string}} */ turn) => brief(`${turn.name} is ${turn.state}${turn.why && `: ${turn.why}`}`);
  const picture = lanes(place, all.slice(0, SHOWN).map(([name, its]) => [link_to("services", service, name, { instance: name }), spans(its)]));
  return [
    section("Health over time", picture, make("p.legend", good("healthy"), bad("failing"))),
    section("What its checks said", make("div.scrolls", dated(turns.slice(0, SHOWN).map((turn) => [clock(turn.at_ms), words(turn)]), ""))),
  ];
}

/**
 * @param {Place} place
 * @param {string} name
 * @param {Instance | undefined} one
 */
function one_instance(place, name, one) {
  const [picture = "", said = ""] = checks(place, name);
  const session = BigInt(one?.session ?? 0).toString(16);
  const about = facts([
    ["Service", link_to("services", place.thing)],
    ["Role", !one ? "" : `${one.active ? "active" : "passive"} since ${clock(Number(one.since_ms ?? 0))}`],
    ["Address", one?.address ?? ""],
    ["Release", one?.version ?? ""],
    ["Weight", String(one?.weight ?? "")],
    ["Tags", (one?.tags ?? []).join(", ")],
    ["Needs", links(one?.needs ?? [])],
    ["Session", one ? link_to("sessions", "", session, { find: session }) : ""],
  ]);
  return [title(name, one ? health(one) : bad("not registered")), make("div.halves", section("", about), said), usage_charts(place, name), picture];
}

/** @param {Place} place */
async function one_service(place) {
  const [name, instance] = [place.thing, place.asked.get("instance")];
  const all = await instances_of(name);
  if (instance) return one_instance(place, instance, all.find((one) => one.instance === instance));
  const others = aside("services", 3 * ASIDE_EVERY_MS, () => instances_of(""));
  const job = aside(`deployed ${name}`, 10 * ASIDE_EVERY_MS, () => ask(`/synod/jobs?${new URLSearchParams({ find: name })}`)).value;
  const needed = each_once((others.value ?? []).filter(({ needs = [] }) => needs.includes(name)).map(({ service }) => service));
  const about = facts([
    ["Mode", !all.length ? "" : all[0]?.mode === "ACTIVE_ACTIVE" ? "all healthy instances are active" : "one instance is active"],
    ["Releases", each_once(all.map(({ version }) => version)).join(", ")],
    ["Needs", links(each_once(all.flatMap(({ needs = [] }) => needs)), (other) => link_with_trouble(other, others.value)) || "no other service"],
    ["Needed by", others.value ? links(needed) || "no other service" : (others.why ?? "…")],
    ["Deployed as", job?.jobs.some((/** @type {{job: string}} */ one) => one.job === name) ? link_to("jobs", name, "a job, with its logs") : ""],
  ]);
  const [shown, pages] = paged(place, all);
  const rows = shown.map((one) => {
    const link = link_to("services", name, one.instance, { instance: one.instance });
    return [link, health(one), one.active ? "★ active" : "passive", one.version ?? "", one.address ?? "", clock(Number(one.since_ms ?? 0))];
  });
  const is_its = (/** @type {import("./diagnosis.js").Past} */ { cause, node }) => OF_SERVICES.includes(cause) && node === name;
  const [picture = "", said = ""] = checks(place, "");
  const [usage, slow] = usage_table(place, all.map((one) => one.instance));
  return [
    title(name, listed([state(all), slow].filter(Boolean))),
    incidents_section(past(place).incidents.filter((one) => is_its(one) && !one.until_ms)),
    usage,
    usage_charts(place, ""),
    make("div.halves", section("", about), picture),
    section("Instances", table(["Instance", "Health", "Role", "Release", "Address", "Since"], rows, "None is registered."), pages),
    make("div.halves", story_of(place, ["service", "deployment"], is_its), said),
  ];
}

/** @type {import("./base.js").Page} */
export const services = {
  title: "Services",
  every_ms: 2000,
  async show(place) {
    if (place.thing) return one_service(place);
    /** @type {Map<string, Instance[]>} */
    const by_name = new Map();
    for (const one of await instances_of("")) by_name.set(one.service, [...(by_name.get(one.service) ?? []), one]);
    // The registry does not know a service whose instances cannot start.
    const down = past({ ...place, at: null }).incidents.filter(({ cause, node, until_ms }) => cause === "service down" && !until_ms && !by_name.has(node));
    for (const { node } of down) by_name.set(node, []);
    const all = [...by_name].map(([name, its]) => ({ name, its, ill: its.length ? its.filter(fails).length / its.length : 1 }));
    const fit = all.filter(({ name, ill }) => name.toLowerCase().includes((place.asked.get("find") ?? "").toLowerCase()) && (ill || !place.asked.get("only")));
    const [shown, pages] = paged(place, fit.sort((a, b) => b.ill - a.ill));
    const rows = shown.map(({ name, its }) => {
      const [sick, releases] = [its.find(fails), each_once(its.map(({ version }) => version))];
      const why = sick?.silent || sick?.why || down.find(({ node }) => node === name)?.evidence[0] || "";
      return [link_to("services", name), state(its), releases.join(", "), links(each_once(its.flatMap(({ needs = [] }) => needs))), why];
    });
    const ill = all.filter((one) => one.ill).length;
    return [
      title("Services", `${counted(all.length, "service")}, ${ill} in trouble`),
      search(place, "A part of the name", choice(place, "only", [["", "All"], ["trouble", "Only those in trouble"]])),
      section("", table(["Service", "Instances", "Releases", "Needs", "Why one fails"], rows, all.length ? "No service fits." : "No service is registered."), pages),
    ];
  },
};
