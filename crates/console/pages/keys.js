// @ts-check
// The keyspace in pages: what begins with some words, and one key with its earlier values.

import { ask, base64_of, bytes_of, keys_below, text_of } from "./ask.js";
import { A_PAGE, counted, facts, link_to, listed, make, search, section, size, table, title } from "./base.js";

/** @typedef {import("./ask.js").Pair} Pair */

const EARLIER_MAX = 10;
/** Characters of an earlier value that are shown. */
const EARLIER_CHARS = 300;
const PREFIXES_MAX = 30;
/** Each prefix takes a request that counts all keys behind it, so they are not looked for among more keys. */
const PREFIXES_AMONG = 100_000;

/**
 * The link to the next keys, if there are more.
 * @param {import("./base.js").Place} place
 * @param {import("./ask.js").Found} found
 */
export function next_keys(place, { more, kvs = [] }) {
  const asked = { ...Object.fromEntries(place.asked), from: kvs.at(-1)?.key ?? "" };
  return more ? make("p", link_to(place.page, place.thing, "Next", asked)) : "";
}

/**
 * @param {string} key in base64
 * @param {number} revision 0: the newest
 * @returns {Promise<Pair | undefined>}
 */
const pair_at = async (key, revision) => (await ask("/v3/kv/range", { key, revision, serializable: true })).kvs?.[0];

/** The versions before this one, as far as they are not compacted. @param {Pair} pair */
async function earlier(pair) {
  const all = [];
  for (let last = pair; all.length < EARLIER_MAX && Number(last.version) > 1; ) {
    const before = await pair_at(pair.key, Number(last.mod_revision) - 1).catch(() => undefined);
    if (!before) break;
    all.push((last = before));
  }
  return all;
}

/** @param {import("./base.js").Place} place */
async function one_key({ thing, asked }) {
  const pair = await pair_at(asked.get("bytes") ?? base64_of(thing), 0);
  if (!pair) return [title(thing, "There is no such key.")];
  const about = facts([
    ["Key", thing],
    ["Version", `${pair.version}, of revision ${pair.mod_revision}`],
    ["Made at", `revision ${pair.create_revision}`],
    ["Lease", Number(pair.lease) ? BigInt(pair.lease ?? 0).toString(16) : ""],
  ]);
  const rows = (await earlier(pair)).map((one) => [one.version ?? "", one.mod_revision ?? "", text_of(one.value).slice(0, EARLIER_CHARS)]);
  const none = pair.version === "1" ? "It was written once." : "They are compacted.";
  return [
    title(thing, size(bytes_of(pair.value).length)),
    make("div.halves", section("Value", make("pre", text_of(pair.value))), section("", about)),
    section("Earlier values", table(["Version", "Revision", "Value"], rows, none)),
  ];
}

/**
 * The longer prefixes that end with a slash, with how many keys each has.
 * @param {string} prefix
 * @param {import("./ask.js").Found} page the first one
 */
async function prefixes(prefix, page) {
  const skipped = atob(base64_of(prefix)).length;
  const all = [];
  while (page.kvs?.length && all.length < PREFIXES_MAX) {
    const names = page.kvs.map(({ key }) => atob(key));
    const at = names.findIndex((name) => name.includes("/", skipped));
    const first = names[at];
    if (first === undefined) break;
    const longer = first.slice(0, first.indexOf("/", skipped) + 1);
    const behind = await keys_below(prefix, btoa(`${longer}\xff`), { limit: A_PAGE, keys_only: true });
    const [find, count] = [text_of(btoa(longer)), Number(page.count) - at - Number(behind.count ?? 0)];
    all.push(make("span", link_to("keys", "", find, { find }), ` (${count.toLocaleString()})`));
    page = behind;
  }
  return all.length ? section("Prefixes", make("p", listed([...all, ...(page.kvs?.length ? ["and other keys"] : [])]))) : "";
}

/** @type {import("./base.js").Page} */
export const keys = {
  title: "Keys",
  every_ms: 0,
  async show(place) {
    if (place.thing) return one_key(place);
    const [find, from] = [place.asked.get("find") ?? "", place.asked.get("from")];
    // Whoever may read only some keys needs the field to get to them.
    const found = await keys_below(find, from, { limit: A_PAGE, keys_only: true }).catch((/** @type {Error} */ error) => error);
    const field = search(place, "What the keys begin with");
    if (found instanceof Error) return [title("Keys", found.message), field];
    const rows = (found.kvs ?? []).map(({ key, version = "", mod_revision = "" }) => {
      const text = text_of(key);
      return [link_to("keys", text, text, { bytes: base64_of(text) === key ? "" : key }), version, mod_revision];
    });
    return [
      title("Keys", counted(Number(found.count ?? 0), "key") + (from ? " from here on" : "")),
      field,
      found.more && !from && Number(found.count) <= PREFIXES_AMONG ? await prefixes(find, found) : "",
      section("", table(["Key", "Version", "Revision"], rows, "No key begins so."), next_keys(place, found)),
    ];
  },
};
