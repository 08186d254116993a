// @ts-check
// The regular expressions of dashboards. One that backtracks can run for years, so they run in a worker that can be terminated.

/** @typedef {import("./pattern_worker.js").Match} Match */

const TIMEOUT_MS = 2000;
/** Maximum remembered results. */
const RESULTS_MAX = 100_000;

/** @type {Promise<Worker> | undefined} */
let worker;
/** Tasks run one at a time, so that only the slow one times out. @type {Promise<unknown>} */
let last_task = Promise.resolve();
/** The patterns that have timed out. @type {Set<string>} */
const too_slow = new Set();

/** @param {RegExp} pattern */
const timeout_error = (pattern) => new Error(`the regular expression ${pattern} takes more than ${TIMEOUT_MS / 1000} s`);

/** @returns {Promise<Worker>} */
function start_worker() {
  const started = new Worker("/console/pattern_worker.js", { type: "module" });
  return new Promise((resolve, reject) => {
    started.onmessage = () => resolve(started);
    started.onerror = () => {
      worker = undefined;
      reject(new Error("cannot load pattern_worker.js"));
    };
  });
}

/**
 * @param {import("./pattern_worker.js").Task} task
 * @returns {Promise<(Match | null)[]>}
 */
async function run(task) {
  if (too_slow.has(String(task.pattern))) throw timeout_error(task.pattern);
  const running = await (worker ??= start_worker());
  return new Promise((resolve, reject) => {
    const timer = setTimeout(() => {
      running.terminate();
      worker = undefined;
      too_slow.add(String(task.pattern));
      reject(timeout_error(task.pattern));
    }, TIMEOUT_MS);
    running.onmessage = ({ data }) => {
      clearTimeout(timer);
      resolve(data);
    };
    running.postMessage(task);
  });
}

/**
 * Matches each text. Fails if that takes too long.
 * @param {RegExp} pattern
 * @param {string[]} texts
 */
export function match_all(pattern, texts, replacement = "") {
  const result = last_task.then(() => run({ pattern, replacement, texts }));
  last_task = result.catch(() => {});
  return result;
}

/** `undefined` while the worker has the text. @type {Map<string, Match | null | Error | undefined>} */
const results = new Map();
/** The texts that go to the worker when the current drawing ends, by pattern and replacement. @type {Map<string, string[]>} */
const batches = new Map();
let misses = 0;

/**
 * @param {string} id
 * @param {RegExp} pattern
 * @param {string} replacement
 */
async function send_batch(id, pattern, replacement) {
  const texts = batches.get(id) ?? [];
  batches.delete(id);
  const found = await match_all(pattern, texts, replacement).catch((/** @type {Error} */ error) => error);
  texts.forEach((text, i) => results.set(id + text, found instanceof Error ? found : found[i]));
  dispatchEvent(new Event("loaded"));
}

/**
 * Matches a text while drawing, inside `with_patterns`. Fires `loaded` when a missing result arrives.
 * @param {RegExp} pattern
 * @param {string} text
 */
export function match(pattern, text, replacement = "") {
  const id = JSON.stringify([String(pattern), replacement]);
  const known = results.get(id + text);
  if (known instanceof Error) throw known;
  if (known !== undefined) return known;
  misses++;
  if (results.has(id + text)) return null;
  if (results.size >= RESULTS_MAX) results.clear();
  results.set(id + text, undefined);
  if (!batches.has(id)) {
    batches.set(id, []);
    queueMicrotask(() => void send_batch(id, pattern, replacement));
  }
  batches.get(id)?.push(text);
  return null;
}

/**
 * Returns what `draw` returns, or `undefined` if it needed a match that is not known yet.
 * @template T
 * @param {() => T} draw
 */
export function with_patterns(draw) {
  const before = misses;
  try {
    const drawn = draw();
    return misses === before ? drawn : undefined;
  } catch (error) {
    // A missing match may be what made it fail.
    if (misses === before) throw error;
    return undefined;
  }
}
