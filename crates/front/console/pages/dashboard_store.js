// @ts-check
// Stores dashboards as `synod dashboard` does (`dashboard_store.rs` of `synod-changes`). They are ordinary keys, so the user's key permissions apply.

import { base64_of, error_message, fetch_json, keys_with_prefix, text_of } from "./api.js";
import { list } from "./grafana.js";

/** @typedef {{name: string, title: string, panels: number, builtin?: boolean}} Summary */

const [JSON_PREFIX, INDEX_PREFIX] = ["synod/dashboard/json/", "synod/dashboard/index/"];
const DASHBOARDS_MAX = 200;
export const PANELS_MAX = 500;
/** Maximum size of a file, and of its dashboard without white space. */
const [FILE_BYTES_MAX, DASHBOARD_BYTES_MAX] = [16 << 20, 1 << 20];
const [NAME_BYTES_MAX, TITLE_CHARS_MAX] = [64, 200];

/** @returns {Promise<Summary[]>} */
export async function stored() {
  const { kvs = [] } = await keys_with_prefix(INDEX_PREFIX, null, { limit: DASHBOARDS_MAX });
  return kvs.map(({ value }) => JSON.parse(text_of(value)));
}

/** @param {string} name */
export async function read_stored(name) {
  const { kvs = [] } = await fetch_json("/v3/kv/range", { key: base64_of(JSON_PREFIX + name), serializable: true });
  if (!kvs.length) throw new Error(`There is no dashboard ${name}.`);
  return JSON.parse(text_of(kvs[0].value));
}

/** Decodes a file as UTF-8 with an optional byte order mark, or as UTF-16 with one. @param {Blob} file */
export async function read_text(file) {
  if (file.size > FILE_BYTES_MAX) throw new Error(`The file is larger than ${FILE_BYTES_MAX >> 20} MiB.`);
  const bytes = new Uint8Array(await file.arrayBuffer());
  const encoding = { "255,254": "utf-16le", "254,255": "utf-16be" }[bytes.subarray(0, 2).join()];
  if (!encoding && bytes.includes(0)) throw new Error("The file contains NUL bytes and may be UTF-16 without a byte order mark: save it as UTF-8.");
  try {
    return new TextDecoder(encoding, { fatal: true }).decode(bytes);
  } catch {
    throw new Error(`The file is not valid ${encoding ? "UTF-16" : "UTF-8"}: save it as UTF-8.`);
  }
}

/** @param {unknown} value */
const is_object = (value) => Boolean(value) && typeof value === "object" && !Array.isArray(value);

/** Parses an exported dashboard, or a resource or response of Grafana's API that wraps one. @param {string} source */
export function parse_dashboard(source) {
  let json;
  try {
    json = JSON.parse(source.replace(/^\ufeff/, ""));
  } catch (error) {
    throw new Error(`The dashboard is not valid JSON: ${error_message(error)}.`);
  }
  if (is_object(json?.dashboard)) json = json.dashboard;
  if (typeof json?.apiVersion === "string" && is_object(json.spec)) json = json.spec;
  if (Array.isArray(json?.panels) || Array.isArray(json?.rows)) return json;
  if (is_object(json?.elements) && is_object(json.layout)) throw new Error("The dashboard has Grafana's schema v2, which is not supported: export it again with the model Classic or V1 Resource.");
  throw new Error("This is not a Grafana dashboard in the classic format: it has no panels.");
}

/** Derives a name from the title. It is empty if the title has no ASCII letters or digits. @param {any} dashboard */
export const default_name = ({ title }) => (typeof title === "string" ? (title.match(/[a-zA-Z0-9]+/g) ?? []) : []).join("-").toLowerCase().slice(0, NAME_BYTES_MAX);

/**
 * Returns the values of a dashboard's two keys. Throws if it may not be stored.
 * @param {string} name
 * @param {any} dashboard
 */
async function encode(name, dashboard) {
  if (!/^[a-z0-9-]+$/.test(name) || name.length > NAME_BYTES_MAX) throw new Error(`Give the dashboard a name of 1 to ${NAME_BYTES_MAX} lowercase letters, digits and hyphens.`);
  if (list(await fetch_json("/console/dashboards.json")).some((one) => one.name === name)) throw new Error(`The dashboard ${name} is built in and cannot be changed; use another name.`);
  const nested = [...list(dashboard.panels), ...list(dashboard.rows)].flatMap((row) => list(row?.panels));
  const panels = [...list(dashboard.panels), ...nested].filter((panel) => panel?.type !== "row").length;
  const json = JSON.stringify(dashboard);
  const bytes = new Blob([json]).size;
  if (bytes > DASHBOARD_BYTES_MAX) throw new Error(`The dashboard has ${bytes} bytes; the limit is ${DASHBOARD_BYTES_MAX}.`);
  if (panels > PANELS_MAX) throw new Error(`The dashboard has ${panels} panels; the limit is ${PANELS_MAX}.`);
  const title = [...(typeof dashboard.title === "string" ? dashboard.title : name)].slice(0, TITLE_CHARS_MAX).join("");
  return { json, summary: JSON.stringify({ name, title, panels, builtin: false }) };
}

/**
 * Runs a transaction, and returns whether its conditions held.
 * @param {object[]} compare
 * @param {object[]} success
 */
async function write(compare, success) {
  try {
    return Boolean((await fetch_json("/v3/kv/txn", { compare, success })).succeeded);
  } catch (error) {
    throw error_message(error).includes("permission") ? new Error("You need a permission to do this: read and write permission on the prefix synod/dashboard/.") : error;
  }
}

/**
 * Checks a dashboard, and returns the one that it would replace, if any, and a function that stores it. That fails if the name has been written meanwhile.
 * @param {string} name
 * @param {any} dashboard
 */
export async function prepare_import(name, dashboard) {
  const { json, summary } = await encode(name, dashboard);
  const key = base64_of(INDEX_PREFIX + name);
  const { kvs = [] } = await keys_with_prefix(INDEX_PREFIX, null, { limit: DASHBOARDS_MAX });
  /** @type {import("./api.js").Pair | undefined} */
  const old = (await fetch_json("/v3/kv/range", { key })).kvs?.[0];
  if (!old && kvs.length >= DASHBOARDS_MAX) throw new Error(`The limit of ${DASHBOARDS_MAX} dashboards is reached; remove one first.`);
  const store = async () => {
    const unchanged = { key, target: "MOD", result: "EQUAL", mod_revision: old?.mod_revision ?? "0" };
    const puts = [{ key: base64_of(JSON_PREFIX + name), value: base64_of(json) }, { key, value: base64_of(summary) }];
    if (!(await write([unchanged], puts.map((request_put) => ({ request_put }))))) throw new Error(`The dashboard ${name} was changed concurrently; try again.`);
  };
  return { replaced: old && /** @type {Summary} */ (JSON.parse(text_of(old.value))), store };
}

/** @param {string} name */
export async function remove_stored(name) {
  await write([], [INDEX_PREFIX, JSON_PREFIX].map((prefix) => ({ request_delete_range: { key: base64_of(prefix + name) } })));
}
