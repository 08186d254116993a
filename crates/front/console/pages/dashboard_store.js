// @ts-check
// Reads dashboards, which are ordinary keys, and changes them through the node's actions. Every change names the revision that the user has seen.

import { send } from "./action_dialog.js";
import { base64_of, error_message, fetch_json, keys_with_prefix, text_of } from "./api.js";
import { read_released_dashboard } from "./documents.js";
import { read_rows, text, with_inputs } from "./grafana.js";

/**
 * @typedef {{name: string, title: string, panels: number, builtin?: boolean}} Summary
 * `stored`: the JSON as it is stored, and `json` with its inputs filled in. `revision`: empty if it cannot be changed.
 * @typedef {{name: string, stored: any, json: any, rows: import("./grafana.js").Row[], revision: string}} Dashboard
 * `at`, `to`: JSON pointers to panels. See `Edit` in the node's code.
 * @typedef {{kind: "add" | "replace" | "move" | "remove" | "retitle", at?: string, to?: string, panel?: object, title?: string}} Edit
 */

const [JSON_PREFIX, INDEX_PREFIX] = ["synod/dashboard/json/", "synod/dashboard/index/"];
const DASHBOARDS_MAX = 200;
export const PANELS_MAX = 500;
/** Maximum size of a file, and of its dashboard without white space. */
const [FILE_BYTES_MAX, DASHBOARD_BYTES_MAX] = [16 << 20, 1 << 20];
const NAME_BYTES_MAX = 64;
/** The revision of a dashboard that does not exist. */
export const ABSENT = "0";
/** How long a dashboard and the options of its variables are reused. */
const RELOAD_MS = 60_000;

/**
 * Returns a function that reuses its last result while the key stays the same.
 * @template T
 */
export function last_result() {
  /** @type {{key: string, at: number, result: Promise<T>} | undefined} */
  let last;
  addEventListener("hashchange", () => (last = undefined));
  return (/** @type {string} */ key, /** @type {() => Promise<T>} */ get, age_max_ms = RELOAD_MS) => {
    if (last?.key !== key || performance.now() - last.at >= age_max_ms) {
      last = { key, at: performance.now(), result: get() };
      last.result.catch(() => (last = undefined));
    }
    return last.result;
  };
}

/** @type {ReturnType<typeof last_result<Dashboard>>} */
const last_dashboard = last_result();
/** @type {ReturnType<typeof last_result<Summary[]>>} */
const last_builtin = last_result();

export const builtin = () => last_builtin("", () => fetch_json("/console/dashboards.json"));

/** @returns {Promise<Summary[]>} */
export async function stored() {
  const { kvs = [] } = await keys_with_prefix(INDEX_PREFIX, null, { limit: DASHBOARDS_MAX });
  return kvs.map(({ value }) => JSON.parse(text_of(value)));
}

/** @type {(key: string, serializable: boolean) => Promise<import("./api.js").Pair | undefined>} */
const read_key = async (key, serializable) => (await fetch_json("/v3/kv/range", { key: base64_of(key), serializable })).kvs?.[0];

/** Returns the summary and the revision of a stored dashboard, if there is one. @param {string} name */
export async function find_stored(name) {
  const entry = await read_key(INDEX_PREFIX + name, false);
  return entry && { .../** @type {Summary} */ (JSON.parse(text_of(entry.value))), revision: entry.mod_revision ?? "" };
}

/** @type {(name: string, serializable: boolean) => Promise<[any, string]>} */
async function read_stored(name, serializable) {
  // The revision is read first, so that a write in between fails the next edit. Without it, the dashboard can only be viewed.
  const entry = await read_key(INDEX_PREFIX + name, serializable).catch(() => undefined);
  const found = await read_key(JSON_PREFIX + name, serializable);
  if (!found) throw new Error(`There is no dashboard ${name}.`);
  return [JSON.parse(text_of(found.value)), entry?.mod_revision ?? ""];
}

/** Returns a dashboard and its revision. Only a stored one has a revision. @type {(name: string, serializable: boolean) => Promise<[any, string]>} */
async function read_source(name, serializable) {
  if (name.includes("/")) return [await read_released_dashboard(name), ""];
  const is_builtin = (await builtin()).some((one) => one.name === name);
  return is_builtin ? [await fetch_json(`/console/dashboards/${name}.json`), ""] : read_stored(name, serializable);
}

/** @type {(name: string, serializable: boolean) => Promise<Dashboard>} */
async function load_dashboard(name, serializable) {
  const [source, revision] = await read_source(name, serializable);
  const json = with_inputs(source);
  return { name, stored: source, json, rows: read_rows(json), revision };
}

/** Returns a dashboard from this node's replica, which needs no quorum. @param {string} name */
export const open_dashboard = (name) => last_dashboard(name, () => load_dashboard(name, true));

/** Reads the cluster's latest revision of a dashboard, and has the page show it. @param {string} name */
export const reload_dashboard = (name) => last_dashboard(name, () => load_dashboard(name, false), 0).finally(() => dispatchEvent(new Event("loaded")));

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

/** The node checks the rest. @param {string} source */
export function parse_dashboard(source) {
  try {
    return JSON.parse(source.replace(/^\ufeff/, ""));
  } catch (error) {
    throw new Error(`The dashboard is not valid JSON: ${error_message(error)}.`);
  }
}

/**
 * Returns the name that the user has entered, or derives one from the title of a dashboard, which Grafana's API may have wrapped.
 * @type {(entered: string, dashboard: any) => string}
 */
export function name_for(entered, dashboard) {
  const title = text(dashboard?.dashboard?.title ?? dashboard?.spec?.title ?? dashboard?.title);
  const name = entered.trim() || (title.match(/[a-zA-Z0-9]+/g) ?? []).join("-").toLowerCase().slice(0, NAME_BYTES_MAX);
  if (!name) throw new Error(`Give the dashboard a name of 1 to ${NAME_BYTES_MAX} lowercase letters, digits and hyphens.`);
  return name;
}

/**
 * Stores a dashboard in place of its revision `seen`. Returns a line for each panel that cannot be drawn.
 * @type {(name: string, dashboard: unknown, seen: string) => Promise<string[]>}
 */
export async function save_dashboard(name, dashboard, seen) {
  const value = JSON.stringify(dashboard);
  const bytes = new Blob([value]).size;
  if (bytes > DASHBOARD_BYTES_MAX) throw new Error(`The dashboard has ${bytes} bytes; the limit is ${DASHBOARD_BYTES_MAX}.`);
  return (await send("save-dashboard", { name, seen, value })).notices ?? [];
}

/** Whatever the outcome, the page then shows the latest revision. @type {(dashboard: Dashboard, edit: Edit) => Promise<unknown>} */
export const edit_dashboard = ({ name, revision }, edit) =>
  // The page reports a read that fails.
  send("edit-dashboard", { name, seen: revision, value: JSON.stringify(edit) }).finally(() => reload_dashboard(name).catch(() => {}));

/** @param {Dashboard} dashboard */
export const remove_dashboard = ({ name, revision }) => send("remove-dashboard", { name, seen: revision });
