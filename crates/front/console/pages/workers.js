// @ts-check
// The nodes that run jobs: a summary by zone and state, and a list with the problems first.

import { button } from "./actions.js";
import { bad, choice, format_time, good, link_to, make, paginate, search, section, table, warn } from "./base.js";
import { last_known } from "./connection.js";

/**
 * @typedef {import("./jobs.js").Report} Report
 * @typedef {{node: string, state: string, since_ms: number | null, zone?: string}} NodeStatus
 * @typedef {{range: string, nodes: {node: string, path: string, subnet: string | null, containers: number, problems: {summary: string}[]}[]}} Network
 */

/** The states, the most urgent first. */
const STATES = ["lost", "full", "recovering", "reloading", "stopped", "ready"];
/** The name for nodes without the attribute `zone`. */
const NO_ZONE = "-";
/** The paths of calls between the containers of two nodes. @type {Record<string, string>} */
const PATHS = { kernel: "WireGuard", userspace: "WireGuard in user space", relay: "relay" };
/** Rows on the page Jobs. */
const BRIEF_ROWS = 8;

/** @param {string} state */
const mark = (state) => (/** @type {string} */ text) => last_known((state === "lost" || state === "full" ? bad : state === "ready" ? good : warn)(text));

/** @param {NodeStatus} status */
const zone_of = ({ zone }) => zone ?? NO_ZONE;

/** A worker's state and its start time. @param {NodeStatus} status */
export function worker_state({ state, since_ms }) {
  return mark(state)(since_ms ? `${state} since ${format_time(since_ms)}` : state);
}

/**
 * Formats a free amount and its total.
 * @param {number} free
 * @param {number} whole
 */
function part(free, whole) {
  const round = (/** @type {number} */ amount) => String(Math.round(amount * 10) / 10);
  return whole ? `${round(free)} of ${round(whole)}` : "";
}

/** @param {Report} report */
function problems_first({ node_states, drained }) {
  const draining = new Set(drained);
  const rank = (/** @type {NodeStatus} */ { node, state }) => 2 * STATES.indexOf(state) + (draining.has(node) ? 0 : 1);
  return [...node_states].sort((a, b) => rank(a) - rank(b));
}

/**
 * Returns the states that occur, each with its number of workers.
 * @param {NodeStatus[]} all
 */
function count(all) {
  return STATES.map((state) => ({ state, number: all.filter((one) => one.state === state).length })).filter(({ number }) => number);
}

/**
 * @param {Report} report
 * @param {NodeStatus[]} shown
 * @param {string} empty_text
 */
function list({ nodes, drained }, shown, empty_text) {
  const offers = new Map(nodes.map((offer) => [offer.node, offer]));
  const rows = shown.map((status) => {
    const { node, zone = "" } = status;
    const offer = offers.get(node);
    const free = (/** @type {"cores" | "memory" | "gpus"} */ kind, /** @type {number} */ unit) => (offer ? part(offer.free[kind] / unit, offer.whole[kind] / unit) : "");
    const drain = offer || drained.includes(node) ? button(drained.includes(node) ? "undrain" : "drain", node) : "";
    return [link_to("nodes", node), worker_state(status), zone, free("cores", 1000), free("memory", 2 ** 30), free("gpus", 1000), drain];
  });
  return table(["Node", "State", "Zone", "Cores free", "GiB free", "GPUs free", ""], rows, empty_text);
}

/** The workers in brief, for the page Jobs. @param {Report} report */
export function machines(report) {
  const all = problems_first(report);
  const links = count(all).map(({ state, number }) => link_to("machines", "", `${number} ${state}`, { state }));
  const summary = all.length > BRIEF_ROWS ? make("p.buttons", link_to("machines", "", `All ${all.length}`), ...links) : "";
  return section("Machines", summary, list(report, all.slice(0, BRIEF_ROWS), "No node accepts jobs."));
}

/** A row for each zone, whose numbers lead to the workers that they count. @param {NodeStatus[]} all */
function zones(all) {
  const names = [...new Set(all.map(zone_of))].sort();
  if (names.every((zone) => zone === NO_ZONE)) return "";
  const rows = names.map((zone) => {
    const own = all.filter((one) => zone_of(one) === zone);
    const cell = (/** @type {string} */ state) => {
      const number = own.filter((one) => one.state === state).length;
      const link = link_to("machines", "", "", { zone, state });
      link.append(mark(state)(String(number)));
      return number ? link : "";
    };
    return [link_to("machines", "", zone === NO_ZONE ? "no zone" : zone, { zone }), String(own.length), ...STATES.map(cell)];
  });
  const heads = STATES.map((state) => state.charAt(0).toUpperCase() + state.slice(1));
  return section("", table(["Zone", "Workers", ...heads], rows, ""));
}

/**
 * The containers' network on the workers that are shown.
 * @param {Report} report
 * @param {NodeStatus[]} shown
 */
function network_section({ network }, shown) {
  if (!network) return "";
  const listed = network.nodes.filter(({ node }) => shown.some((status) => status.node === node));
  const rows = listed.map(({ node, path, subnet, containers, problems }) => [
    link_to("nodes", node),
    subnet ?? "",
    String(containers),
    PATHS[path] ?? "",
    problems.length ? warn(problems.map(({ summary }) => summary).join(". ")) : "",
  ]);
  return section(`Containers' network ${network.range}`, table(["Node", "Subnet", "Containers", "Calls to other nodes", "Problems"], rows, "No matching workers."));
}

/**
 * The workers on the page Machines.
 * @param {import("./base.js").Route} route
 * @param {Report} report
 */
export function workers_parts(route, report) {
  const [find = "", state = "", zone = ""] = ["find", "state", "zone"].map((name) => route.params.get(name) ?? "");
  const all = problems_first(report);
  const found = all.filter((one) => one.node.includes(find) && (!zone || zone_of(one) === zone));
  const states = count(found).map((one) => /** @type {[string, string]} */ ([one.state, `${one.state} ${one.number}`]));
  const [shown, pages] = paginate(route, state ? found.filter((one) => one.state === state) : found);
  const zone_choice = zone ? choice(route, "zone", [[zone, `zone ${zone}`], ["", "All zones"]]) : "";
  const has_filter = all.length > BRIEF_ROWS || find || state || zone;
  return [
    zones(all),
    has_filter ? search(route, "Search workers by name", choice(route, "state", [["", "All"], ...states]), zone_choice) : "",
    make("section.workers", make("h2", "Workers"), list(report, shown, all.length ? "No matching workers." : "No node accepts jobs."), pages),
    network_section(report, shown),
  ];
}
