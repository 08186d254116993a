// @ts-check
// ZooKeeper's tree, a node at a time, and the clients at each member.

import { ask } from "./ask.js";
import { bad, clock, facts, link_to, make, quiet, section, table, title } from "./base.js";

/**
 * `data`, `names` and `acl` are missing where the ACL hides them.
 * @typedef {{path: string, version: number, mzxid: number, created_ms: number, changed_ms: number,
 *   bytes: number, children: number, owner: string | null, data?: string, names?: string[],
 *   acl?: string[]}} Znode
 * @typedef {{listens: boolean, sessions: number, watches: number, no_session: string,
 *   expired: [string, number][], not_built: [string, string][], unknown: string[]}} Clients
 */

/** The path, each of whose parts leads there. @param {string} path */
function way(path) {
  const names = path.split("/").filter(Boolean);
  const parts = names.flatMap((name, i) => [i ? "/" : "", link_to("zookeeper", `/${names.slice(0, i + 1).join("/")}`, name)]);
  return make("h2", "Path ", link_to("zookeeper", "/", "/"), ...parts);
}

/** @param {Znode} node */
function about(node) {
  const all = facts([
    ["Made", node.created_ms ? clock(node.created_ms) : "with the tree"],
    ["Changed", `${node.changed_ms ? clock(node.changed_ms) : "never"}: version ${node.version}, zxid 0x${node.mzxid.toString(16)}`],
    ["Ends", node.owner ? `with the session 0x${node.owner}` : "when it is deleted"],
    ["ACL", node.acl?.join(", ") ?? "it hides the node's data and children from you"],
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

/** What went wrong at a member in the last minute. @param {Clients} of */
function troubles(of) {
  const all = [
    ...(of.no_session ? [`clients get no session: ${of.no_session}`] : []),
    ...of.expired.map(([client, count]) => `${client} lost ${count === 1 ? "a session" : `${count} sessions`}`),
    ...of.not_built.map(([client, what]) => `${client} asks for what is not built: ${what}`),
    ...of.unknown.map((client) => `${client} shows no certificate of a user`),
  ];
  return all.length ? bad(all.join("; ")) : "nothing";
}

/** Whoever may read the tree need not be allowed to see the members. */
async function members() {
  /** @type {{nodes: {name: string, signals?: {zookeeper?: Clients}}[]} | null} */
  const found = await ask("/synod/diagnosis").catch(() => null);
  if (!found) return [];
  const rows = found.nodes.flatMap(({ name, signals }) => {
    const of = signals?.zookeeper;
    return of?.listens ? [[link_to("nodes", name), String(of.sessions), String(of.watches), troubles(of)]] : [];
  });
  const nobody = "No member listens for ZooKeeper's clients: the setting listen-zookeeper-urls does that.";
  return [section("Clients", table(["Member", "Sessions", "Watches", "Trouble in the last minute"], rows, nobody))];
}

/** @type {import("./base.js").Page} */
export const zookeeper = {
  title: "ZooKeeper",
  every_ms: 2000,
  async show({ thing }) {
    const path = thing || "/";
    /** @type {Promise<Znode | Error>} */
    const asked = ask(`/synod/zookeeper?path=${encodeURIComponent(path)}`).catch((error) => error);
    const [clients, node] = await Promise.all([members(), asked]);
    if (node instanceof Error && !node.message.endsWith("404)")) throw node;
    const missing = path === "/" ? "The first client makes the tree." : "There is no such node.";
    const shown = node instanceof Error ? quiet(missing) : make("div.halves", children(node), about(node));
    return [title("ZooKeeper", ""), way(path), shown, ...clients];
  },
};
