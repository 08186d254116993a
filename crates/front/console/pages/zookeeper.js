// @ts-check
// ZooKeeper's tree, a node at a time, and the clients at each member.

import { fetch_json } from "./api.js";
import { bad, definitions, format_time, link_to, make, quiet, section, table, title } from "./base.js";

/**
 * `data`, `names` and `acl` are missing where the ACL hides them.
 * @typedef {{path: string, version: number, mzxid: number, created_ms: number, changed_ms: number,
 *   bytes: number, children: number, owner: string | null, data?: string, names?: string[],
 *   acl?: string[]}} Znode
 * @typedef {{listens: boolean, sessions: number, watches: number, no_session: string,
 *   expired: [string, number][], not_built: [string, string][], unknown: string[]}} Clients
 */

/** The path as breadcrumbs. @param {string} path */
function breadcrumbs(path) {
  const names = path.split("/").filter(Boolean);
  const parts = names.flatMap((name, i) => [i ? "/" : "", link_to("zookeeper", `/${names.slice(0, i + 1).join("/")}`, name)]);
  return make("h2", "Path ", link_to("zookeeper", "/", "/"), ...parts);
}

/** @param {Znode} node */
function about(node) {
  const all = definitions([
    ["Created", node.created_ms ? format_time(node.created_ms) : "with the tree"],
    ["Changed", `${node.changed_ms ? format_time(node.changed_ms) : "never"}: version ${node.version}, zxid 0x${node.mzxid.toString(16)}`],
    ["Type", node.owner ? `ephemeral, owned by session 0x${node.owner}` : "persistent"],
    ["ACL", node.acl?.join(", ") ?? "you may not read this node's data and children"],
    ["Data", `${node.bytes} bytes`],
  ]);
  return section("This node", make("div.stack", all, node.data ? make("pre", node.data) : ""));
}

/** @param {Znode} node */
function children(node) {
  const names = node.names ?? [];
  const rows = names.map((name) => make("li", link_to("zookeeper", `${node.path === "/" ? "" : node.path}/${name}`, name)));
  const more = names.length && names.length < node.children ? [quiet(`These are the first ${names.length}.`)] : [];
  const none = node.children ? `It has ${node.children} children.` : "It has no children.";
  return section(`Children: ${node.children}`, rows.length ? make("ul.list.scrolls", ...rows) : quiet(none), ...more);
}

/** A member's client problems in the last minute. @param {Clients} of */
function problems(of) {
  const all = [
    ...(of.no_session ? [`clients cannot open sessions: ${of.no_session}`] : []),
    ...of.expired.map(([client, count]) => `${client} lost ${count === 1 ? "a session" : `${count} sessions`}`),
    ...of.not_built.map(([client, what]) => `${client} requests an unsupported feature: ${what}`),
    ...of.unknown.map((client) => `${client} presents no user certificate`),
  ];
  return all.length ? bad(all.join("; ")) : "none";
}

/** A user who may read the tree may lack permission to see the members. */
async function members() {
  /** @type {{nodes: {name: string, signals?: {zookeeper?: Clients}}[], own_services_only?: boolean} | null} */
  const found = await fetch_json("/synod/diagnosis").catch(() => null);
  if (!found || found.own_services_only) return [];
  const rows = found.nodes.flatMap(({ name, signals }) => {
    const of = signals?.zookeeper;
    return of?.listens ? [[link_to("nodes", name), String(of.sessions), String(of.watches), problems(of)]] : [];
  });
  const nobody = "No member listens for ZooKeeper clients. Set listen-zookeeper-urls to enable it.";
  return [section("Clients", table(["Member", "Sessions", "Watches", "Problems in the last minute"], rows, nobody))];
}

/** @type {import("./base.js").Page} */
export const zookeeper = {
  title: "ZooKeeper",
  every_ms: 2000,
  async show({ subject }) {
    const path = subject || "/";
    /** @type {Promise<Znode | Error>} */
    const request = fetch_json(`/synod/zookeeper?path=${encodeURIComponent(path)}`).catch((error) => error);
    const [clients, node] = await Promise.all([members(), request]);
    if (node instanceof Error && !node.message.endsWith("404)")) throw node;
    const missing = path === "/" ? "The tree is created when the first client connects." : "There is no such node.";
    const shown = node instanceof Error ? quiet(missing) : make("div.halves", children(node), about(node));
    return [title("ZooKeeper", ""), breadcrumbs(path), shown, ...clients];
  },
};
