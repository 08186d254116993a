// @ts-check
// Requests to the node's HTTP API.

import { confirm_link, has_link, show_instructions } from "./sign_in.js";

const TIMEOUT_MS = 10_000;
/** Maximum number of cached responses. */
const CACHE_MAX = 1000;
/** Maximum queries in flight. Browsers open six connections, and one stays free for the rest of the page. */
const QUERIES_MAX = 5;
/** The permission that a request needs, by the start of its path. The first match counts. @type {[string, string][]} */
const PERMISSIONS = [
  ["/api/v1/", "READ on synod/api/series"],
  ["/synod/usage", "READ on synod/api/series, or a grant of the service's application"],
  ["/synod/job", "READ on the prefix synod/job/, or a grant of the job's application"],
  ["/synod/event/query", "READ on the prefix synod/job/, or a grant of the events' application"],
  ["/synod/applications/machine", "READ on the prefix synod/job/"],
  ["/synod/applications", "READ on the prefix synod/job/, or a grant of an application"],
  ["/synod/services", "READ on the prefix synod/service/, or a grant of an application"],
  ["/synod/console", "a valid user"],
  ["/synod/consul", "READ on the prefix synod/service/"],
  ["/synod/zookeeper", "READ on the prefix synod/zookeeper/"],
  ["/synod/monitor/change", "the root role, or a grant of the rules' application"],
  ["/synod/monitor/", "READ on synod/api/series or a grant of the application, and the root role for scrape targets"],
  ["/synod/node/log", "the root role"],
  ["/synod/notify", "the root role"],
  ["/synod/silences/", "a grant of the silence's application, or the root role"],
  ["/synod/v1/job/history", "READ on the prefix synod/job/, or a grant of an application"],
  ["/synod/v1/job/remedies", "READ on the prefix synod/job/, or a grant of an application"],
  ["/synod/v1/session/", "READ on the prefix synod/session/"],
  ["/synod/v1/lock/", "READ on the lock's keys"],
  ["/synod/", "READ on synod/api/metrics"],
];

/**
 * Names the permission that a request needs. An action's dialog names its own.
 * @param {string} path
 * @param {string} [body]
 */
function permission_for(path, body) {
  if (path !== "/v3/kv/range") return path.startsWith("/synod/action/") ? undefined : PERMISSIONS.find(([start]) => path.startsWith(start))?.[1];
  const { key, range_end } = JSON.parse(body ?? "{}");
  return !range_end ? `READ on ${text_of(key)}` : range_end === btoa("\0") ? "READ on all keys" : `READ on the keys from ${text_of(key)}`;
}

/** @param {string} permission */
export const permission_error = (permission) => new Error(`You need a permission to see this: ${permission}.`);

/** @type {{user?: string | null, session?: string, console_url?: string}} */
let login = {};
let is_logged_in = false;

/** The user, once `log_in` has resolved. `public_host`: whether this page is on the console's host. `url`: the console's address for sharing. */
export function identity() {
  const { user = null, session = null, console_url = location.origin + location.pathname } = login;
  return { user, session, public_host: session !== null, url: console_url };
}

/** There is no timeout, which would close the browser's prompt for a password. */
const fetch_login = () => fetch("/synod/login", { headers: { "synod-console": "1" } }).catch(() => null);

/** Only the public host refuses a request by HTTPS without asking for a password. @param {Response | null} response */
const is_signed_out = (response) => response?.status === 401 && location.protocol === "https:" && !response.headers.has("www-authenticate");

/** Resolves once the user is signed in. A node asks for a password if the cluster has users, and the public host shows its sign-in screen. */
export async function log_in() {
  addEventListener("hashchange", () => has_link() && location.reload());
  const response = await fetch_login();
  if (response?.ok) login = await response.json().catch(() => ({}));
  if (has_link()) {
    await confirm_link((body) => fetch_json("/synod/console/sign-in", body), error_message, identity().user);
  } else if (is_signed_out(response)) {
    show_instructions();
    // Another tab may sign in.
    for (const kind of ["focus", "visibilitychange", "storage"]) addEventListener(kind, () => void fetch_login().then((now) => now?.ok && location.reload()));
  } else {
    is_logged_in = true;
    return;
  }
  await new Promise(() => {});
}

/** The application whose dashboard is open, if one is. Its queries see only that application's series. */
const dashboard_owner = () => /^#dashboards\/([\w.-]+)(%2F|\/)/i.exec(location.hash)?.[1] ?? "";

/** The refusal to change a protected environment without a confirmation. */
export class Unconfirmed extends Error {}
/** The refusal of a request that does not fit the state of the cluster. */
export class Conflict extends Error {}
/** The refusal of a change to something that has been changed since the user saw it. */
export class Stale extends Error {}

/** The failure of a request that got no response. Like the error of `fetch`, it leaves open whether the request has arrived. */
class Unreachable extends TypeError {}

/** When the node last answered, and when the first request since then was sent in vain. Both are Unix time in ms. */
let [answered_ms, silent_ms] = [0, 0];

/** Returns since when the node has not answered, or 0 if it does. */
export const silent_since = () => silent_ms;

/** @type {(path: string, how: RequestInit) => Promise<Response>} */
async function request(path, how) {
  const sent_ms = Date.now();
  try {
    const response = await fetch(path, how);
    [answered_ms, silent_ms] = [Date.now(), 0];
    return response;
  } catch (error) {
    // A slow query times out at a node that answers others, and a page cancels its own.
    const is_cancelled = error instanceof DOMException && error.name === "AbortError";
    if (!is_cancelled && answered_ms <= sent_ms) silent_ms ||= sent_ms;
    throw error instanceof TypeError ? new Unreachable("The node does not answer.") : error;
  }
}

/**
 * Returns the response body, or throws with the node's error message.
 * @param {string} path
 * @param {{method?: string, body?: string, headers?: Record<string, string>, signal?: AbortSignal}} how
 */
export async function fetch_text(path, how = {}) {
  if (dashboard_owner() && /^\/(api\/v1\/|synod\/event\/query)/.test(path)) path += `${path.includes("?") ? "&" : "?"}for_application=${dashboard_owner()}`;
  const response = await request(path, { ...how, headers: { ...how.headers, "synod-console": "1" }, signal: how.signal ?? AbortSignal.timeout(TIMEOUT_MS) });
  const text = await response.text();
  if (response.ok) return text;
  if (is_logged_in && is_signed_out(response) && is_signed_out(await fetch_login())) location.reload();
  const permission = response.status === 403 && !text.startsWith("cross-origin") && permission_for(path, how.body);
  if (permission) throw permission_error(permission);
  let why = text.trim();
  try {
    const details = JSON.parse(text);
    why = details.message ?? details.error ?? why;
  } catch {
    // The body is plain text.
  }
  if (response.status === 428) throw new Unconfirmed(why);
  if (response.status === 412) throw new Stale(why);
  throw new (response.status === 409 ? Conflict : Error)(`${why} (HTTP status ${response.status})`);
}

/**
 * Fetches JSON from the node.
 * @param {string} path
 * @param {object} [body] makes it a POST
 * @returns {Promise<any>}
 */
export async function fetch_json(path, body) {
  return JSON.parse(await fetch_text(path, body === undefined ? {} : { method: "POST", body: JSON.stringify(body) }));
}

/** Queries that wait for their turn, so that their timeout does not run meanwhile. @type {(() => void)[]} */
const waiting = [];
let queries_in_flight = 0;

/**
 * Runs a PromQL query, and returns its data with the warnings.
 * @param {"query" | "query_range"} endpoint
 * @param {Record<string, string>} params
 */
export async function fetch_query(endpoint, params) {
  if (queries_in_flight < QUERIES_MAX) queries_in_flight++;
  else await new Promise((resolve) => waiting.push(() => resolve(null)));
  try {
    const { data, warnings = [] } = await fetch_json(`/api/v1/${endpoint}?${new URLSearchParams({ ...params, coverage: "1" })}`);
    return { ...data, warnings };
  } finally {
    const next = waiting.shift();
    if (next) next();
    else queries_in_flight--;
  }
}

/** @param {unknown} error */
export function error_message(error) {
  if (!(error instanceof Error)) return String(error);
  return error.name === "TimeoutError" ? `The node did not respond within ${TIMEOUT_MS / 1000} s.` : error.message;
}

/** @type {Map<string, {at: number, value?: any, why?: string}>} */
const cache = new Map();

/**
 * Returns a cached result and refreshes it in the background, so a page neither waits for it nor fails with it. Fires `loaded` when the first result arrives.
 * @template T
 * @param {string} key
 * @param {number} every_ms
 * @param {() => Promise<T>} get
 * @returns {{value?: T, why?: string}}
 */
export function cached(key, every_ms, get) {
  if (dashboard_owner()) key = `${dashboard_owner()}/${key}`;
  const known = cache.get(key) ?? { at: -Infinity };
  cache.delete(key);
  cache.set(key, known);
  if (cache.size > CACHE_MAX) cache.delete(cache.keys().next().value ?? "");
  if (performance.now() - known.at >= every_ms) {
    const first = known.at === -Infinity;
    known.at = Infinity;
    void get()
      .then((value) => ({ value, why: undefined }), (error) => ({ value: undefined, why: error_message(error) }))
      .then((response) => {
        Object.assign(known, response, { at: performance.now() });
        if (first) dispatchEvent(new Event("loaded"));
      });
  }
  return known;
}

/** Has each cached result loaded again at its next use, and shown as soon as it arrives. */
export function refresh() {
  for (const known of cache.values()) if (known.at !== Infinity) known.at = -Infinity;
  dispatchEvent(new Event("loaded"));
}

/** @param {string | undefined} base64 */
export const bytes_of = (base64) => Uint8Array.from(atob(base64 ?? ""), (c) => c.charCodeAt(0));

/**
 * Decodes base64 as UTF-8, or as hex if it is not valid UTF-8.
 * @param {string | undefined} base64
 */
export function text_of(base64) {
  const bytes = bytes_of(base64);
  try {
    return new TextDecoder("utf-8", { fatal: true }).decode(bytes);
  } catch {
    return Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join(" ");
  }
}

/** @param {string} text */
export function base64_of(text) {
  return btoa(Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join(""));
}

/**
 * @typedef {{key: string, value?: string, version?: string, create_revision?: string, mod_revision?: string,
 *   lease?: string}} Pair
 * @typedef {{kvs?: Pair[], count?: string, more?: boolean}} Found
 */

/** Returns the end of a prefix's range. Strings hold one byte per character; `\0` means unbounded. @param {string} prefix */
function prefix_end(prefix) {
  const rest = prefix.replace(/\xff+$/, "");
  return rest ? rest.slice(0, -1) + String.fromCharCode(rest.charCodeAt(rest.length - 1) + 1) : "\0";
}

/**
 * Lists the keys with a prefix, using a serializable read.
 * @param {string} prefix
 * @param {string | null} after the last key of the page before, in base64
 * @param {{limit: number, keys_only?: boolean}} how
 * @returns {Promise<Found>}
 */
export async function keys_with_prefix(prefix, after, how) {
  const begin = atob(base64_of(prefix));
  const [from, end] = [after ? `${atob(after)}\0` : begin || "\0", prefix_end(begin)];
  /** @type {(key: string, until: string) => Promise<Found>} */
  const range = (key, until) => fetch_json("/v3/kv/range", { key: btoa(key), range_end: btoa(until), serializable: true, ...how });
  try {
    return await range(from, end);
  } catch (error) {
    // A range cannot span cells, so split it at their boundaries.
    /** @type {{prefix?: string}[]} */
    const cells = (await fetch_json("/synod/v1/cell/list", {})).cells ?? [];
    const borders = cells.flatMap((cell) => (cell.prefix ? [atob(cell.prefix), prefix_end(atob(cell.prefix))] : []));
    const cuts = [...new Set(borders)].filter((key) => key > from && (end === "\0" || key < end)).sort();
    if (!cuts.length) throw error;
    const parts = await Promise.all([from, ...cuts].map((key, i) => range(key, cuts[i] ?? end)));
    const count = parts.reduce((sum, part) => sum + Number(part.count ?? 0), 0);
    return { kvs: parts.flatMap(({ kvs = [] }) => kvs).slice(0, how.limit), count: String(count), more: count > how.limit };
  }
}
