// @ts-check
// The members beside each other, and one of them with its past.

import { button } from "./actions.js";
import { aside, ask, ask_text } from "./ask.js";
import { bad, clock, counted, dated, duration, facts, good, link_to, listed, make, quiet, section, size, table, title, warn } from "./base.js";
import { OF_NODES, OF_SERVICES, diagnosis, incidents_section, story_of } from "./diagnosis.js";
import { charts } from "./graph.js";
import { worker_state } from "./jobs.js";

/**
 * @typedef {import("./diagnosis.js").Member} Member
 * @typedef {import("./diagnosis.js").Signals} Signals
 */

const ASIDE_EVERY_MS = 3000;
const EVENTS_SHOWN = 100;
const ASKERS_SHOWN = 8;
/** What the members ask each other for, and this page. */
const OWN_CALLS = /^\/(metrics|api\/v1\/read|synod\/(signals|diagnosis|changes|incidents|events|leadership|log|node\/.*))$/;

/**
 * The graphs of nodes, the most telling first.
 * @param {string} node the name of one; empty: of all
 * @returns {[string, string, import("./graph.js").Unit][]}
 */
export function graphs_of(node) {
  const of = `{job="synod-etcd"${node && `, node=${JSON.stringify(node)}`}}`;
  const p99 = (/** @type {string} */ name) => `histogram_quantile(0.99, sum by (node, le) (rate(${name}_bucket${of}[$w])))`;
  return [
    ["Calls a second", `sum by (node) (rate(grpc_server_started_total${of}[$w]))`, "count"],
    ["Log write, p99", p99("etcd_disk_wal_fsync_duration_seconds"), "seconds"],
    ["Processor", `sum by (node) (rate(process_cpu_seconds_total${of}[$w]))`, "part"],
    ["Keyspace", `max by (node) (etcd_mvcc_db_total_size_in_use_in_bytes${of})`, "bytes"],
    ["Memory", `max by (node) (process_resident_memory_bytes${of})`, "bytes"],
    ["Disk free", `max by (node) (synod_host_disk_free_bytes${of})`, "bytes"],
    ["Round trip, p99", p99("etcd_network_peer_round_trip_time_seconds"), "seconds"],
    ["Connections", `max by (node) (synod_client_connections${of})`, "count"],
  ];
}

/** @param {Member} node */
function state({ id, signals, ended, starts_ms }) {
  if (signals) return signals.leader === id ? make("span.good", "★ leads") : good(signals.votes ? "follows" : "learns");
  if (starts_ms !== undefined) return warn("starts");
  return bad(ended ? `ended ${duration(ended.ago_ms)} ago: ${ended.why}` : "does not answer");
}

/**
 * @param {Signals} signals
 * @param {Member[]} all
 */
function hears({ peers }, all) {
  const named = peers.map((peer) => ({ ...peer, name: all.find((other) => other.id === peer.id)?.name ?? peer.id }));
  named.sort((a, b) => a.name.localeCompare(b.name));
  return listed(named.map((peer) => (peer.suspected || !peer.connected ? bad(peer.name) : `${peer.name}\u00a0${peer.round_trip_ms.toFixed(1)}\u00a0ms`)));
}

/** @param {[number, number] | null | undefined} pair */
const left = (pair) => (pair?.[1] ? `${Math.round((100 * pair[0]) / pair[1])} %` : "");

/** @param {Member[]} nodes */
export function nodes_table(nodes) {
  const row = (/** @type {Member} */ node) => {
    const { name, signals: of } = node;
    const write = of?.writes ? `${of.write_ms.toFixed(1)} ms` : "idle";
    const rest = of ? [of.applied.toLocaleString(), write, left(of.disk), left(of.memory), duration(of.up_ms), hears(of, nodes)] : [];
    return [link_to("nodes", name), state(node), ...rest];
  };
  return table(["Node", "State", "Applied", "Log write", "Disk free", "Memory free", "Runs for", "Hears"], nodes.map(row), "There is none.");
}

/** @param {Member[]} nodes */
export function askers(nodes) {
  const all = nodes.flatMap(({ name, signals }) => (signals?.asks ?? []).map((asks) => ({ name, ...asks })));
  const of_clients = all.filter(({ call }) => !OWN_CALLS.test(call)).sort((a, b) => b.rate - a.rate);
  const rows = of_clients.slice(0, ASKERS_SHOWN).map(({ name, client, call, keys, rate }) => [client, `${call} ${keys}`, name, rate.toFixed(1)]);
  return section("Who asks for most", table(["Client", "Asks for", "At", "A second"], rows, "No client asked in the last seconds."));
}

/** @param {string} name */
function events(name) {
  const { value, why } = aside(`events ${name}`, ASIDE_EVERY_MS, () => ask_text(`/synod/node/events?${new URLSearchParams({ name })}`));
  const lines = (value ?? "").split("\n").flatMap((line) => {
    const [, ago = "", what = ""] = /^([\d.]+) s ago: (.*)$/.exec(line) ?? [];
    return what ? [{ when: `${duration(Number(ago) * 1000)} ago`, what }] : [];
  });
  const list = (/** @type {boolean} */ slow) => {
    const some = lines.filter(({ what }) => what.startsWith("slow request") === slow).slice(0, EVENTS_SHOWN);
    return value === undefined ? quiet(why ?? "…") : make("div.scrolls", dated(some.map(({ when, what }) => [when, what.replace("slow request: ", "")]), "None since it started."));
  };
  return [section("Its decisions", list(false)), section("Slow requests", list(true))];
}

/** @param {string} name */
function log(name) {
  const { value, why } = aside(`log ${name}`, ASIDE_EVERY_MS, () => ask_text(`/synod/node/log?${new URLSearchParams({ name })}`));
  const lines = value?.trimEnd().split("\n").reverse().join("\n");
  return section("Its log, the latest line first", lines ? make("pre", lines) : quiet(why ?? (value === undefined ? "…" : "It has logged nothing.")));
}

/**
 * @param {Member} node
 * @param {Member[]} all
 */
function about({ id, url, signals: of }, all) {
  const part = (/** @type {[number, number] | null | undefined} */ pair, /** @type {(amount: number) => string} */ words) =>
    pair ? `${words(pair[0])} of ${words(pair[1])}` : "";
  const count = (/** @type {number} */ amount) => amount.toLocaleString();
  return facts([
    ["Address", url],
    ["Member", id],
    ["Runs", of ? `version ${of.version}, for ${duration(of.up_ms)}` : ""],
    ["Last end", of?.before ?? ""],
    ["Log", of ? `term ${of.term}, applied ${count(of.applied)}` : ""],
    ["Hears", of ? hears(of, all) : ""],
    ["Disk free", part(of?.disk, size)],
    ["Inodes free", part(of?.inodes, count)],
    ["Memory free", part(of?.memory, size)],
    ["Open files", part(of?.files, count)],
    ["Certificate", of?.certificate_ends_s ? `until ${clock(of.certificate_ends_s * 1000)}` : ""],
    ["Other cells", listed((of?.cells ?? []).map(({ name }) => link_to("cells", name)))],
  ]);
}

/**
 * @param {import("./base.js").Place} place
 * @param {import("./diagnosis.js").Diagnosis} found
 */
function one_node(place, { nodes: all, incidents }) {
  const name = place.thing;
  const node = all.find((one) => one.name === name);
  /** @type {import("./jobs.js").Report | undefined} */
  const jobs = aside("jobs", ASIDE_EVERY_MS, () => ask("/synod/jobs")).value;
  const [takes, drained] = [jobs?.nodes.some((one) => one.node === name), jobs?.drained.includes(name)];
  const drain = place.at === null && (takes || drained) ? button(drained ? "undrain" : "drain", name) : "";
  const is_its = (/** @type {import("./diagnosis.js").Incident} */ one) => !OF_SERVICES.includes(one.cause) && `-${one.node}-`.includes(`-${name}-`);
  const story = story_of(place, OF_NODES, is_its);
  const worker = jobs?.node_states.find((one) => one.node === name);
  if (!node && worker) {
    const about_worker = listed([worker_state(worker), "a worker: it runs jobs, and is no member"]);
    return [title(name, about_worker, drain), incidents_section(incidents.filter(is_its)), story];
  }
  if (!node) return [title(name, "No member has this name.", drain), story];
  const lead = place.at === null && node.signals?.votes && node.signals.leader !== node.id ? button("lead", name) : "";
  const [decisions = "", slow = ""] = events(name);
  return [
    title(name, listed([state(node), ...(drained ? [warn("drained")] : [])]), lead, drain),
    incidents_section(incidents.filter(is_its)),
    make("div.halves", section("", about(node, all)), story),
    charts(place, graphs_of(name)),
    make("div.halves", decisions, make("div.stack", askers([node]), slow)),
    log(name),
  ];
}

/** @type {import("./base.js").Page} */
export const nodes = {
  title: "Nodes",
  every_ms: 1000,
  past: true,
  async show(place) {
    const found = await diagnosis(place);
    if (place.thing) return one_node(place, found);
    return [title("Nodes", counted(found.nodes.length, "member")), section("", nodes_table(found.nodes)), charts(place, graphs_of(""))];
  },
};
