// @ts-check
// The table of members, and the detail page of a node.

import { button } from "./actions.js";
import { cached, fetch_json, fetch_text } from "./api.js";
import { bad, comma_list, definitions, duration, format_time, good, link_to, make, quiet, section, size, table, timed_list, title, warn } from "./base.js";
import { NODE_CHANGES, SERVICE_CAUSES, history_section, incidents_section } from "./diagnosis.js";
import { charts } from "./graph.js";
import { machine_tasks } from "./machine_tasks.js";
import { worker_state } from "./workers.js";

/**
 * @typedef {import("./diagnosis.js").Member} Member
 * @typedef {import("./diagnosis.js").Signals} Signals
 */

const REFRESH_MS = 3000;
const EVENTS_SHOWN = 100;
const CLIENTS_SHOWN = 8;
/** Requests that the members and the console make themselves. */
const OWN_CALLS = /^\/(metrics|api\/v1\/read|synod\/(signals|diagnosis|changes|incidents|events|leadership|log|node\/.*))$/;

/**
 * The graphs of nodes, the most useful first.
 * @param {string} node the name of one; empty: of all
 * @returns {[string, string, import("./graph.js").Unit][]}
 */
export function graphs_of(node) {
  const of = `{job="synod-etcd"${node && `, node=${JSON.stringify(node)}`}}`;
  const p99 = (/** @type {string} */ name) => `histogram_quantile(0.99, sum by (node, le) (rate(${name}_bucket${of}[$w])))`;
  return [
    ["Calls per second", `sum by (node) (rate(grpc_server_started_total${of}[$w]))`, "count"],
    ["Log write, p99", p99("etcd_disk_wal_fsync_duration_seconds"), "seconds"],
    ["CPU", `sum by (node) (rate(process_cpu_seconds_total${of}[$w]))`, "part"],
    ["Keyspace", `max by (node) (etcd_mvcc_db_total_size_in_use_in_bytes${of})`, "bytes"],
    ["Memory", `max by (node) (process_resident_memory_bytes${of})`, "bytes"],
    ["Disk free", `max by (node) (synod_host_disk_free_bytes${of})`, "bytes"],
    ["Round trip, p99", p99("etcd_network_peer_round_trip_time_seconds"), "seconds"],
    ["Connections", `max by (node) (synod_client_connections${of})`, "count"],
  ];
}

/** @param {Member} node */
function state({ id, signals, ended, starts_ms }) {
  if (signals) return signals.leader === id ? make("span.good", "★ leader") : good(signals.votes ? "follower" : "learner");
  if (starts_ms !== undefined) return warn("starting");
  return bad(ended ? `exited ${duration(ended.ago_ms)} ago: ${ended.why}` : "unreachable");
}

/**
 * @param {Signals} signals
 * @param {Member[]} all
 */
function peer_links({ peers }, all) {
  const named = peers.map((peer) => ({ ...peer, name: all.find((other) => other.id === peer.id)?.name ?? peer.id }));
  named.sort((a, b) => a.name.localeCompare(b.name));
  return comma_list(named.map((peer) => (peer.suspected || !peer.connected ? bad(peer.name) : `${peer.name}\u00a0${peer.round_trip_ms.toFixed(1)}\u00a0ms`)));
}

/** @param {[number, number] | null | undefined} pair */
const left = (pair) => (pair?.[1] ? `${Math.round((100 * pair[0]) / pair[1])} %` : "");

/** @param {Member[]} nodes */
export function nodes_table(nodes) {
  const row = (/** @type {Member} */ node) => {
    const { name, signals: of } = node;
    const write = of?.writes ? `${of.write_ms.toFixed(1)} ms` : "idle";
    const rest = of ? [of.applied.toLocaleString(), write, left(of.disk), left(of.memory), duration(of.up_ms), peer_links(of, nodes)] : [];
    return [link_to("nodes", name), state(node), ...rest];
  };
  return table(["Node", "State", "Applied", "Log write", "Disk free", "Memory free", "Uptime", "Peers"], nodes.map(row), "None.");
}

/** @param {Member[]} nodes */
export function top_clients(nodes) {
  const all = nodes.flatMap(({ name, signals }) => (signals?.asks ?? []).map((asks) => ({ name, ...asks })));
  const of_clients = all.filter(({ call }) => !OWN_CALLS.test(call)).sort((a, b) => b.rate - a.rate);
  const rows = of_clients.slice(0, CLIENTS_SHOWN).map(({ name, client, call, keys, rate }) => [client, `${call} ${keys}`, name, rate.toFixed(1)]);
  return section("Busiest clients", table(["Client", "Request", "Node", "Per second"], rows, nodes.some(({ signals }) => signals) ? "No recent client requests." : "Unknown."));
}

/** @param {string} name */
function events(name) {
  const { value, why } = cached(`events ${name}`, REFRESH_MS, () => fetch_text(`/synod/node/events?${new URLSearchParams({ name })}`));
  const lines = (value ?? "").split("\n").flatMap((line) => {
    const [, ago = "", what = ""] = /^([\d.]+) s ago: (.*)$/.exec(line) ?? [];
    return what ? [{ when: `${duration(Number(ago) * 1000)} ago`, what }] : [];
  });
  const list = (/** @type {boolean} */ slow) => {
    const some = lines.filter(({ what }) => what.startsWith("slow request") === slow).slice(0, EVENTS_SHOWN);
    return value === undefined ? quiet(why ?? "…") : make("div.scrolls", timed_list(some.map(({ when, what }) => [when, what.replace("slow request: ", "")]), "None since it started."));
  };
  return [section("Decisions", list(false)), section("Slow requests", list(true))];
}

/** @param {string} name */
function log(name) {
  const { value, why } = cached(`log ${name}`, REFRESH_MS, () => fetch_text(`/synod/node/log?${new URLSearchParams({ name })}`));
  const lines = value?.trimEnd().split("\n").reverse().join("\n");
  return section("Log, newest first", lines ? make("pre", lines) : quiet(why ?? (value === undefined ? "…" : "The log is empty.")));
}

/**
 * @param {Member} node
 * @param {Member[]} all
 */
function about({ id, url, signals: of }, all) {
  const part = (/** @type {[number, number] | null | undefined} */ pair, /** @type {(amount: number) => string} */ words) =>
    pair ? `${words(pair[0])} of ${words(pair[1])}` : "";
  const count = (/** @type {number} */ amount) => amount.toLocaleString();
  return definitions([
    ["Address", url],
    ["Member", id],
    ["Version", of ? `${of.version}, up for ${duration(of.up_ms)}` : ""],
    ["Last exit", of?.before ?? ""],
    ["Log", of ? `term ${of.term}, applied ${count(of.applied)}` : ""],
    ["Peers", of ? peer_links(of, all) : ""],
    ["Disk free", part(of?.disk, size)],
    ["Inodes free", part(of?.inodes, count)],
    ["Memory free", part(of?.memory, size)],
    ["Open files", part(of?.files, count)],
    ["Certificate", of?.certificate_ends_s ? `until ${format_time(of.certificate_ends_s * 1000)}` : ""],
    ["Other cells", comma_list((of?.cells ?? []).map(({ name }) => link_to("cells", name)))],
  ]);
}

/**
 * @param {import("./base.js").Route} route
 * @param {import("./diagnosis.js").Diagnosis} found
 */
export function one_node(route, { nodes: all, incidents }) {
  const name = route.subject;
  const node = all.find((one) => one.name === name);
  /** @type {import("./jobs.js").Report | undefined} */
  const jobs = cached("jobs", REFRESH_MS, () => fetch_json("/synod/jobs").then((report) => (report.own_jobs_only ? undefined : report))).value;
  const [takes, drained] = [jobs?.nodes.some((one) => one.node === name), jobs?.drained.includes(name)];
  const drain = route.at === null && (takes || drained) ? button(drained ? "undrain" : "drain", name) : "";
  const matches = (/** @type {import("./diagnosis.js").Incident} */ one) => !SERVICE_CAUSES.includes(one.cause) && `-${one.node}-`.includes(`-${name}-`);
  const history_list = history_section(route, NODE_CHANGES, matches);
  const worker = jobs?.node_states.find((one) => one.node === name);
  // The records know only the present.
  const tasks = route.at === null && worker ? machine_tasks(name, node ? !node.signals : worker.state === "lost") : "";
  if (!node && worker) {
    const about_worker = comma_list([worker_state(worker), "a worker, not a member"]);
    return [title(name, about_worker, drain), incidents_section(incidents.filter(matches)), tasks, history_list];
  }
  if (!node) return [title(name, "No member has this name.", drain), history_list];
  const lead = route.at === null && node.signals?.votes && node.signals.leader !== node.id ? button("lead", name) : "";
  const [decisions = "", slow = ""] = events(name);
  return [
    title(name, comma_list([state(node), ...(drained ? [warn("drained")] : [])]), lead, drain),
    incidents_section(incidents.filter(matches)),
    tasks,
    make("div.halves", section("", about(node, all)), history_list),
    charts(route, graphs_of(name)),
    make("div.halves", decisions, make("div.stack", top_clients([node]), slow)),
    log(name),
  ];
}
