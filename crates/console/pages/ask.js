// @ts-check
// What pages ask this node for.

const ANSWER_WITHIN_MS = 10_000;
/** Answers that are kept. */
const KEPT_MAX = 200;

/**
 * The text of an answer; an error has the node's reason.
 * @param {string} path
 * @param {RequestInit} how
 */
export async function ask_text(path, how = {}) {
  const answer = await fetch(path, { ...how, signal: AbortSignal.timeout(ANSWER_WITHIN_MS) });
  const text = await answer.text();
  if (answer.ok) return text;
  let why = text.trim();
  try {
    const told = JSON.parse(text);
    why = told.message ?? told.error ?? why;
  } catch {
    // It is the reason already.
  }
  throw new Error(`${why} (HTTP status ${answer.status})`);
}

/**
 * JSON of this node.
 * @param {string} path
 * @param {object} [body] makes it a POST
 * @returns {Promise<any>}
 */
export async function ask(path, body) {
  return JSON.parse(await ask_text(path, body === undefined ? {} : { method: "POST", body: JSON.stringify(body) }));
}

/** @param {unknown} error */
export function why_of(error) {
  if (!(error instanceof Error)) return String(error);
  return error.name === "TimeoutError" ? `This node has not answered within ${ANSWER_WITHIN_MS / 1000} s.` : error.message;
}

/** @type {Map<string, {at: number, value?: any, why?: string}>} */
const kept = new Map();

/**
 * What a page can do without: it neither waits for this nor fails with it. The event `known` tells of the first answer.
 * @template T
 * @param {string} key
 * @param {number} every_ms
 * @param {() => Promise<T>} get
 * @returns {{value?: T, why?: string}}
 */
export function aside(key, every_ms, get) {
  const known = kept.get(key) ?? { at: -Infinity };
  kept.delete(key);
  kept.set(key, known);
  if (kept.size > KEPT_MAX) kept.delete(kept.keys().next().value ?? "");
  if (performance.now() - known.at >= every_ms) {
    const first = known.at === -Infinity;
    known.at = Infinity;
    void get()
      .then((value) => ({ value, why: undefined }), (error) => ({ value: undefined, why: why_of(error) }))
      .then((answer) => {
        Object.assign(known, answer, { at: performance.now() });
        if (first) dispatchEvent(new Event("known"));
      });
  }
  return known;
}

/** @param {string | undefined} base64 */
export const bytes_of = (base64) => Uint8Array.from(atob(base64 ?? ""), (c) => c.charCodeAt(0));

/**
 * Bytes in base64, as text where they are text.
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

/** The first key behind all that begin so. Both have a character for each byte; `\0` is the end of all. @param {string} prefix */
function end_of(prefix) {
  const rest = prefix.replace(/\xff+$/, "");
  return rest ? rest.slice(0, -1) + String.fromCharCode(rest.charCodeAt(rest.length - 1) + 1) : "\0";
}

/**
 * Keys that begin so, as this node has them.
 * @param {string} prefix
 * @param {string | null} after the last key of the page before, in base64
 * @param {{limit: number, keys_only?: boolean}} how
 * @returns {Promise<Found>}
 */
export async function keys_below(prefix, after, how) {
  const begin = atob(base64_of(prefix));
  const [from, end] = [after ? `${atob(after)}\0` : begin || "\0", end_of(begin)];
  /** @type {(key: string, until: string) => Promise<Found>} */
  const range = (key, until) => ask("/v3/kv/range", { key: btoa(key), range_end: btoa(until), serializable: true, ...how });
  try {
    return await range(from, end);
  } catch (error) {
    // No range may reach over several cells: it is cut where they begin and end.
    /** @type {{prefix?: string}[]} */
    const cells = (await ask("/synod/v1/cell/list", {})).cells ?? [];
    const borders = cells.flatMap((cell) => (cell.prefix ? [atob(cell.prefix), end_of(atob(cell.prefix))] : []));
    const cuts = [...new Set(borders)].filter((key) => key > from && (end === "\0" || key < end)).sort();
    if (!cuts.length) throw error;
    const parts = await Promise.all([from, ...cuts].map((key, i) => range(key, cuts[i] ?? end)));
    const count = parts.reduce((sum, part) => sum + Number(part.count ?? 0), 0);
    return { kvs: parts.flatMap(({ kvs = [] }) => kvs).slice(0, how.limit), count: String(count), more: count > how.limit };
  }
}
