// @ts-check
// The object store: its nodes and buckets, and the detail page of a bucket.

import { base64_of, error_message, fetch_json, keys_with_prefix, text_of } from "./api.js";
import { bad, definitions, format_time, good, link_to, make, plural, quiet, search, section, sentence, size, table, title, warn } from "./base.js";
import { history_section } from "./diagnosis.js";
import { charts } from "./graph.js";
import { next_keys } from "./keys.js";

/**
 * @typedef {import("./base.js").Route} Route
 * @typedef {{copies: number, bytes: number, disk: number, free: number, missing: number, lost?: number, made: number,
 *   moved: number}} Status
 * @typedef {{name: string, url: string, lost: boolean, status: Status | null, why: string}} StorageNode
 * @typedef {{created: number, versions?: string, lock?: object}} Bucket
 */

const BUCKETS = "synod/s3/bucket/";
const OBJECTS = "synod/s3/object/";
/** The record of a large object lists all its pieces, so a page has few. */
const ROWS = 50;

/** @param {StorageNode} node */
function state({ lost, status, why }) {
  if (lost) return bad("lost: its replicas are rebuilt elsewhere");
  if (!status) return bad(`unreachable: ${why}`);
  if (status.free === 0 && status.disk > 0) return bad("full");
  if (status.lost) return bad(`${status.lost} replicas could not be repaired yet`);
  return status.missing ? warn(`${status.missing} replicas are missing`) : good("healthy");
}

/** @param {Bucket} bucket */
const versions = (bucket) => `${bucket.versions?.toLowerCase() ?? "off"}${bucket.lock ? ", with locks" : ""}`;

/** @param {Route} route */
async function one_bucket(route) {
  const [name, below] = [route.subject, `${OBJECTS}${route.subject}/`];
  const [record, found] = await Promise.all([
    fetch_json("/v3/kv/range", { key: base64_of(BUCKETS + name), serializable: true }),
    keys_with_prefix(below + (route.params.get("find") ?? ""), route.params.get("from"), { limit: ROWS }),
  ]);
  if (!record.kvs) return [title(name, "There is no such bucket.")];
  /** @type {Bucket} */
  const bucket = JSON.parse(text_of(record.kvs[0].value));
  const rows = (found.kvs ?? []).map(({ key, value }) => {
    /** @type {{size: number, modified: number, etag: string}} */
    const head = JSON.parse(text_of(value));
    return [text_of(key).slice(below.length), size(head.size), format_time(head.modified), make("code", head.etag)];
  });
  const about = definitions([
    ["Created", format_time(bucket.created)],
    ["Versions", versions(bucket)],
    ["Copies", sentence(`\`synod explain object ${name}/KEY\` shows where they are`)],
  ]);
  return [
    title(name, plural(Number(found.count ?? 0), "object") + (route.params.get("from") ? " from here on" : "")),
    make("div.halves", section("", about), history_section(route, ["bucket"], () => false)),
    search(route, "Object prefix"),
    section("", table(["Object", "Size", "Written", "ETag"], rows, "No objects with this prefix."), next_keys(route, found)),
  ];
}

/** @param {Route} route */
async function buckets(route) {
  const found = await keys_with_prefix(BUCKETS + (route.params.get("find") ?? ""), route.params.get("from"), { limit: ROWS }).catch(error_message);
  if (typeof found === "string") return section("Buckets", quiet(found));
  const rows = (found.kvs ?? []).map(({ key, value }) => {
    /** @type {Bucket} */
    const bucket = JSON.parse(text_of(value));
    return [link_to("objects", text_of(key).slice(BUCKETS.length)), format_time(bucket.created), versions(bucket)];
  });
  return section("Buckets", table(["Bucket", "Created", "Versions"], rows, "None."), next_keys(route, found));
}

/** @type {import("./base.js").Page} */
export const objects = {
  title: "Objects",
  every_ms: 5000,
  async show(route) {
    if (route.subject) return one_bucket(route);
    /** @type {[StorageNode[] | string, Node]} */
    const [storage_nodes, list] = await Promise.all([fetch_json("/synod/objects").catch(error_message), buckets(route)]);
    if (typeof storage_nodes === "string") return [title("Objects", storage_nodes), search(route, "Bucket prefix"), list];
    const rows = storage_nodes.map((node) => {
      const { name, status } = node;
      const rest = status ? [status.copies.toLocaleString(), size(status.bytes), `${size(status.free)} of ${size(status.disk)}`, `${status.made} repaired, ${status.moved} moved`] : [];
      return [link_to("nodes", name), state(node), ...rest];
    });
    const graphs = charts(route, [
      ["Stored bytes", "max by (node) (synod_object_bytes)", "bytes"],
      ["Missing replicas", "max by (node) (synod_object_missing_copies)", "count"],
    ]);
    return [
      title("Objects", `On ${plural(storage_nodes.length, "node")}`),
      search(route, "Bucket prefix"),
      list,
      section("Nodes", table(["Node", "State", "Replicas", "Bytes", "Free", "Since start"], rows, "No node stores objects.")),
      graphs,
    ];
  },
};
