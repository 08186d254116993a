// @ts-check
// The keyspace by prefix, and the detail page of a key.

import { base64_of, bytes_of, fetch_json, keys_with_prefix, text_of } from "./api.js";
import { PAGE_SIZE, comma_list, definitions, link_to, make, plural, search, section, size, table, title } from "./base.js";

/** @typedef {import("./api.js").Pair} Pair */

const EARLIER_MAX = 10;
/** Characters of an earlier value that are shown. */
const EARLIER_CHARS = 300;
const PREFIXES_MAX = 30;
/** Prefixes are listed only up to this many keys, since each one costs a request that counts the remaining keys. */
const PREFIXES_AMONG = 100_000;

/**
 * The link to the next keys, if there are more.
 * @param {import("./base.js").Route} route
 * @param {import("./api.js").Found} found
 */
export function next_keys(route, { more, kvs = [] }) {
  const params = { ...Object.fromEntries(route.params), from: kvs.at(-1)?.key ?? "" };
  return more ? make("p", link_to(route.page, route.subject, "Next", params)) : "";
}

/**
 * @param {string} key in base64
 * @param {number} revision 0: the newest
 * @returns {Promise<Pair | undefined>}
 */
const pair_at = async (key, revision) => (await fetch_json("/v3/kv/range", { key, revision, serializable: true })).kvs?.[0];

/** Returns the earlier versions that are not compacted. @param {Pair} pair */
async function earlier(pair) {
  const all = [];
  for (let last = pair; all.length < EARLIER_MAX && Number(last.version) > 1; ) {
    const before = await pair_at(pair.key, Number(last.mod_revision) - 1).catch(() => undefined);
    if (!before) break;
    all.push((last = before));
  }
  return all;
}

/** @param {import("./base.js").Route} route */
async function one_key({ subject, params }) {
  const pair = await pair_at(params.get("bytes") ?? base64_of(subject), 0);
  if (!pair) return [title(subject, "There is no such key.")];
  const about = definitions([
    ["Key", subject],
    ["Version", `${pair.version}, at revision ${pair.mod_revision}`],
    ["Created at", `revision ${pair.create_revision}`],
    ["Lease", Number(pair.lease) ? BigInt(pair.lease ?? 0).toString(16) : ""],
  ]);
  const rows = (await earlier(pair)).map((one) => [one.version ?? "", one.mod_revision ?? "", text_of(one.value).slice(0, EARLIER_CHARS)]);
  const none = pair.version === "1" ? "It was written once." : "Earlier values were compacted.";
  return [
    title(subject, size(bytes_of(pair.value).length)),
    make("div.halves", section("Value", make("pre", text_of(pair.value))), section("", about)),
    section("Earlier values", table(["Version", "Revision", "Value"], rows, none)),
  ];
}

/**
 * The longer prefixes that end with a slash, with how many keys each has.
 * @param {string} prefix
 * @param {import("./api.js").Found} page the first one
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
    const behind = await keys_with_prefix(prefix, btoa(`${longer}\xff`), { limit: PAGE_SIZE, keys_only: true });
    const [find, count] = [text_of(btoa(longer)), Number(page.count) - at - Number(behind.count ?? 0)];
    all.push(make("span", link_to("keys", "", find, { find }), ` (${count.toLocaleString()})`));
    page = behind;
  }
  return all.length ? section("Prefixes", make("p", comma_list([...all, ...(page.kvs?.length ? ["and other keys"] : [])]))) : "";
}

/** @type {import("./base.js").Page} */
export const keys = {
  title: "Keys",
  every_ms: 0,
  async show(route) {
    if (route.subject) return one_key(route);
    const [find, from] = [route.params.get("find") ?? "", route.params.get("from")];
    // Keep the search field on errors: a user may have access to some prefixes only.
    const found = await keys_with_prefix(find, from, { limit: PAGE_SIZE, keys_only: true }).catch((/** @type {Error} */ error) => error);
    const field = search(route, "Key prefix");
    if (found instanceof Error) return [title("Keys", found.message), field];
    const rows = (found.kvs ?? []).map(({ key, version = "", mod_revision = "" }) => {
      const text = text_of(key);
      return [link_to("keys", text, text, { bytes: base64_of(text) === key ? "" : key }), version, mod_revision];
    });
    return [
      title("Keys", plural(Number(found.count ?? 0), "key") + (from ? " from here on" : "")),
      field,
      found.more && !from && Number(found.count) <= PREFIXES_AMONG ? await prefixes(find, found) : "",
      section("", table(["Key", "Version", "Revision"], rows, "No keys with this prefix."), next_keys(route, found)),
    ];
  },
};
