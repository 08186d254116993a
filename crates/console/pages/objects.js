// @ts-check
// Which nodes keep objects, how full they are, and which copies are still to be made; the buckets, and one of them.

import { ask, base64_of, keys_below, text_of, why_of } from "./ask.js";
import { bad, clock, counted, facts, good, link_to, make, quiet, search, section, sentence, size, table, title, warn } from "./base.js";
import { story_of } from "./diagnosis.js";
import { charts } from "./graph.js";
import { next_keys } from "./keys.js";

/**
 * @typedef {import("./base.js").Place} Place
 * @typedef {{copies: number, bytes: number, disk: number, free: number, missing: number, lost?: number, made: number,
 *   moved: number}} Status
 * @typedef {{name: string, url: string, lost: boolean, status: Status | null, why: string}} Keeper
 * @typedef {{created: number, versions?: string, lock?: object}} Bucket
 */

const BUCKETS = "synod/s3/bucket/";
const OBJECTS = "synod/s3/object/";
/** The record of a large object lists all its pieces, so a page has few. */
const ROWS = 50;

/** @param {Keeper} node */
function state({ lost, status, why }) {
  if (lost) return bad("lost: others make its copies");
  if (!status) return bad(`does not answer: ${why}`);
  if (status.free === 0 && status.disk > 0) return bad("full");
  if (status.lost) return bad(`${status.lost} copies could not be made yet`);
  return status.missing ? warn(`${status.missing} copies are to be made`) : good("whole");
}

/** @param {Bucket} bucket */
const versions = (bucket) => `${bucket.versions?.toLowerCase() ?? "not kept"}${bucket.lock ? ", with locks" : ""}`;

/** @param {Place} place */
async function one_bucket(place) {
  const [name, below] = [place.thing, `${OBJECTS}${place.thing}/`];
  const [record, found] = await Promise.all([
    ask("/v3/kv/range", { key: base64_of(BUCKETS + name), serializable: true }),
    keys_below(below + (place.asked.get("find") ?? ""), place.asked.get("from"), { limit: ROWS }),
  ]);
  if (!record.kvs) return [title(name, "There is no such bucket.")];
  /** @type {Bucket} */
  const bucket = JSON.parse(text_of(record.kvs[0].value));
  const rows = (found.kvs ?? []).map(({ key, value }) => {
    /** @type {{size: number, modified: number, etag: string}} */
    const head = JSON.parse(text_of(value));
    return [text_of(key).slice(below.length), size(head.size), clock(head.modified), make("code", head.etag)];
  });
  const about = facts([
    ["Made", clock(bucket.created)],
    ["Versions", versions(bucket)],
    ["Copies", sentence(`\`synod explain object ${name}/KEY\` shows where they are`)],
  ]);
  return [
    title(name, counted(Number(found.count ?? 0), "object") + (place.asked.get("from") ? " from here on" : "")),
    make("div.halves", section("", about), story_of(place, ["bucket"], () => false)),
    search(place, "What the names begin with"),
    section("", table(["Object", "Size", "Written", "ETag"], rows, "No object begins so."), next_keys(place, found)),
  ];
}

/** @param {Place} place */
async function buckets(place) {
  const found = await keys_below(BUCKETS + (place.asked.get("find") ?? ""), place.asked.get("from"), { limit: ROWS }).catch(why_of);
  if (typeof found === "string") return section("Buckets", quiet(found));
  const rows = (found.kvs ?? []).map(({ key, value }) => {
    /** @type {Bucket} */
    const bucket = JSON.parse(text_of(value));
    return [link_to("objects", text_of(key).slice(BUCKETS.length)), clock(bucket.created), versions(bucket)];
  });
  return section("Buckets", table(["Bucket", "Made", "Versions"], rows, "There is none."), next_keys(place, found));
}

/** @type {import("./base.js").Page} */
export const objects = {
  title: "Objects",
  every_ms: 5000,
  async show(place) {
    if (place.thing) return one_bucket(place);
    /** @type {[Keeper[] | string, Node]} */
    const [keepers, list] = await Promise.all([ask("/synod/objects").catch(why_of), buckets(place)]);
    if (typeof keepers === "string") return [title("Objects", keepers), search(place, "What the buckets' names begin with"), list];
    const rows = keepers.map((node) => {
      const { name, status } = node;
      const rest = status ? [status.copies.toLocaleString(), size(status.bytes), `${size(status.free)} of ${size(status.disk)}`, `${status.made} made again, ${status.moved} moved`] : [];
      return [link_to("nodes", name), state(node), ...rest];
    });
    const graphs = charts(place, [
      ["Bytes of copies", "max by (node) (synod_object_bytes)", "bytes"],
      ["Copies to be made", "max by (node) (synod_object_missing_copies)", "count"],
    ]);
    return [
      title("Objects", `On ${counted(keepers.length, "node")}`),
      search(place, "What the buckets' names begin with"),
      list,
      section("Nodes", table(["Node", "State", "Copies", "Bytes", "Free", "Since its start"], rows, "No node keeps objects.")),
      graphs,
    ];
  },
};
