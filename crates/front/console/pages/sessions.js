// @ts-check
// Sessions with their locks and keys, and the detail page of a lock.

import { base64_of, cached, fetch_json, text_of } from "./api.js";
import { comma_list, duration, format_time, good, link_to, make, paginate, plural, search, section, table, title, warn } from "./base.js";
import { lanes } from "./graph.js";

/**
 * @typedef {{session: string, name?: string, left_ms?: string, ttl_s?: string, opened_ms?: string,
 *   keys?: string[]}} Session
 * @typedef {{token?: string, session?: string, mode?: string, owner?: string, asked_ms?: string, held_ms?: string}} Party
 */

const SESSIONS_MAX = 2000;
const EVERY_MS = 5000;
/** Maximum contended locks listed, and lanes in a lock's chart. */
const SHOWN = 12;
/** Maximum locks and keys listed per session, unless only one session matches. */
const PER_SESSION = 3;

/** @param {string | undefined} id */
const hex = (id) => BigInt(id ?? 0).toString(16);

/** An entry in a lock's queue is a key below the lock's name that begins with the session's id. @param {Session} session */
function held({ session, keys = [] }) {
  const all = keys.map(text_of);
  const name_of = (/** @type {string} */ key) => key.slice(0, Math.max(0, key.lastIndexOf(`/${hex(session)}`)));
  const is_own = (/** @type {string} */ key) => key.startsWith("synod/") && !/^synod\/(job\/)?office\b/.test(key);
  const locks = [...new Set(all.filter((key) => !is_own(key)).map(name_of).filter(Boolean))];
  return { locks, others: all.filter((key) => !name_of(key) && !key.startsWith("synod/session/")) };
}

/** @param {import("./base.js").Route} route */
async function one_lock(route) {
  /** @type {{holders?: Party[], waiters?: Party[], delays?: Party[]}} */
  const { holders = [], waiters = [], delays = [] } = await fetch_json("/synod/v1/lock/describe", { name: base64_of(route.subject) });
  const parties = (/** @type {Party[]} */ all, /** @type {string} */ empty_text) => {
    const [shown, pages] = paginate(route, all);
    const rows = shown.map(({ owner, session, mode = "EXCLUSIVE", token = "", asked_ms, held_ms }) => {
      const since = Number(held_ms ?? asked_ms ?? 0);
      const its = link_to("sessions", "", hex(session), { find: hex(session) });
      return [owner || "(no name)", since ? duration(Date.now() - since) : "", mode.toLowerCase(), token, its];
    });
    return make("div", table(["Owner", "Duration", "Mode", "Token", "Session"], rows, empty_text), pages);
  };
  const lane = (/** @type {Party} */ { owner, session, asked_ms, held_ms }) => {
    const [requested, got] = [Number(asked_ms ?? 0), Number(held_ms ?? 0)];
    const waits = requested ? [{ from_ms: requested, until_ms: got || Date.now(), kind: "warn", words: "waits" }] : [];
    const holds = got ? [{ from_ms: got, until_ms: Date.now(), kind: "good", words: "holds" }] : [];
    return /** @type {[string, import("./graph.js").Span[]]} */ ([owner || hex(session), [...waits, ...holds]]);
  };
  const all = [...holders, ...waiters].slice(0, SHOWN);
  return [
    title(route.subject, holders.length ? `A lock with ${plural(holders.length, "holder")}, ${waiters.length} waiting` : "Nobody holds this lock."),
    all.length ? section("Over time", lanes(route, all.map(lane)), make("p.legend", good("holds"), warn("waits"))) : "",
    make("div.halves", section("Holders", parties(holders, "None.")), section("Waiters, in order", parties(waiters, "None."))),
    delays.length ? section("Lock-delays of expired holders", parties(delays, "")) : "",
  ];
}

/**
 * The locks with the longest queues. A session's keys do not tell whether it holds or waits, so each lock is asked.
 * @param {string[]} places a lock's name for each session that holds it or waits for it
 */
function contended(places) {
  /** @type {Map<string, number>} */
  const counts = new Map();
  for (const name of places) counts.set(name, (counts.get(name) ?? 0) + 1);
  const longest = [...counts].filter(([name, count]) => count > 1 && !name.startsWith("synod/")).sort((a, b) => b[1] - a[1]);
  const rows = longest.slice(0, SHOWN).map(([name]) => {
    /** @type {{value?: {holders?: Party[], waiters?: Party[]}, why?: string}} */
    const { value, why } = cached(`lock ${name}`, EVERY_MS, () => fetch_json("/synod/v1/lock/describe", { name: base64_of(name) }));
    if (!value) return [link_to("sessions", name), why ?? "…"];
    const { holders = [], waiters = [] } = value;
    const [first] = holders;
    const who = holders.length > 1 ? plural(holders.length, "holder") : first ? first.owner || hex(first.session) : "nobody";
    return [link_to("sessions", name), who, first?.held_ms ? duration(Date.now() - Number(first.held_ms)) : "", String(waiters.length)];
  });
  return rows.length ? section("Longest queues", table(["Lock", "Held by", "Duration", "Waiting"], rows, "")) : "";
}

/** @type {import("./base.js").Page} */
export const sessions = {
  title: "Locks",
  every_ms: EVERY_MS,
  async show(route) {
    if (route.subject) return one_lock(route);
    /** @type {{sessions?: Session[], more?: boolean}} */
    const { sessions: found = [], more } = await fetch_json("/synod/v1/session/list", { limit: String(SESSIONS_MAX) });
    const find = route.params.get("find") ?? "";
    const all = found.map((session) => ({ ...session, ...held(session) }));
    const matching = all.filter(({ name = "", session, locks, others }) => [name, hex(session), ...locks, ...others].some((text) => text.includes(find)));
    const [shown, pages] = paginate(route, matching.sort((a, b) => b.locks.length - a.locks.length));
    const most = matching.length > 1 ? PER_SESSION : SHOWN;
    const some = (/** @type {string} */ page, /** @type {string[]} */ names) =>
      comma_list([...names.slice(0, most).map((name) => link_to(page, name)), ...(names.length > most ? [`${names.length - most} more`] : [])]);
    const rows = shown.map((one) => [
      one.name || "(no name)",
      some("sessions", one.locks),
      some("keys", one.others),
      format_time(Number(one.opened_ms ?? 0)),
      `${Math.round(Number(one.left_ms ?? 0) / 1000)} of ${one.ttl_s ?? 0} s`,
      hex(one.session),
    ]);
    const locks = new Set(all.flatMap((one) => one.locks)).size;
    return [
      title("Sessions and locks", `${more ? "The first " : ""}${plural(all.length, "session")}, ${plural(locks, "lock")}`),
      search(route, "Holder, session, lock or key"),
      contended(matching.flatMap((one) => one.locks)),
      section("", table(["Holder", "Holds or waits for", "Other keys", "Since", "Time left", "Session"], rows, "No matching sessions."), pages),
    ];
  },
};
