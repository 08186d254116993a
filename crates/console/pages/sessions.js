// @ts-check
// Who is there, which locks and keys hang on each session; and one lock with its queue.

import { aside, ask, base64_of, text_of } from "./ask.js";
import { clock, counted, duration, good, link_to, listed, make, paged, search, section, table, title, warn } from "./base.js";
import { lanes } from "./graph.js";

/**
 * @typedef {{session: string, name?: string, left_ms?: string, ttl_s?: string, opened_ms?: string,
 *   keys?: string[]}} Session
 * @typedef {{token?: string, session?: string, mode?: string, owner?: string, asked_ms?: string, held_ms?: string}} Party
 */

const SESSIONS_MAX = 2000;
const EVERY_MS = 5000;
/** Of the locks that are waited for, and of a lock's parties in its picture. */
const SHOWN = 12;
/** Of a session's locks and keys, unless a search has left only this session. */
const IN_A_ROW = 3;

/** @param {string | undefined} id */
const hex = (id) => BigInt(id ?? 0).toString(16);

/** A place in a lock's queue is a key below the lock's name that begins with the session's id. @param {Session} session */
function held({ session, keys = [] }) {
  const all = keys.map(text_of);
  const name_of = (/** @type {string} */ key) => key.slice(0, Math.max(0, key.lastIndexOf(`/${hex(session)}`)));
  const is_own = (/** @type {string} */ key) => key.startsWith("synod/") && !/^synod\/(job\/)?office\b/.test(key);
  const locks = [...new Set(all.filter((key) => !is_own(key)).map(name_of).filter(Boolean))];
  return { locks, others: all.filter((key) => !name_of(key) && !key.startsWith("synod/session/")) };
}

/** @param {import("./base.js").Place} place */
async function one_lock(place) {
  /** @type {{holders?: Party[], waiters?: Party[], delays?: Party[]}} */
  const { holders = [], waiters = [], delays = [] } = await ask("/synod/v1/lock/describe", { name: base64_of(place.thing) });
  const parties = (/** @type {Party[]} */ all, /** @type {string} */ nothing) => {
    const [shown, pages] = paged(place, all);
    const rows = shown.map(({ owner, session, mode = "EXCLUSIVE", token = "", asked_ms, held_ms }) => {
      const since = Number(held_ms ?? asked_ms ?? 0);
      const its = link_to("sessions", "", hex(session), { find: hex(session) });
      return [owner || "(no name)", since ? duration(Date.now() - since) : "", mode.toLowerCase(), token, its];
    });
    return make("div", table(["Who", "For", "Mode", "Token", "Session"], rows, nothing), pages);
  };
  const lane = (/** @type {Party} */ { owner, session, asked_ms, held_ms }) => {
    const [asked, got] = [Number(asked_ms ?? 0), Number(held_ms ?? 0)];
    const waits = asked ? [{ from_ms: asked, until_ms: got || Date.now(), kind: "warn", words: "waits" }] : [];
    const holds = got ? [{ from_ms: got, until_ms: Date.now(), kind: "good", words: "holds" }] : [];
    return /** @type {[string, import("./graph.js").Span[]]} */ ([owner || hex(session), [...waits, ...holds]]);
  };
  const all = [...holders, ...waiters].slice(0, SHOWN);
  return [
    title(place.thing, holders.length ? `A lock with ${counted(holders.length, "holder")}, ${waiters.length} waiting` : "Nobody holds this lock."),
    all.length ? section("Over time", lanes(place, all.map(lane)), make("p.legend", good("holds"), warn("waits"))) : "",
    make("div.halves", section("Who holds it", parties(holders, "Nobody.")), section("Who waits, in order", parties(waiters, "Nobody."))),
    delays.length ? section("Lock-delays of holders that are gone", parties(delays, "")) : "",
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
    const { value, why } = aside(`lock ${name}`, EVERY_MS, () => ask("/synod/v1/lock/describe", { name: base64_of(name) }));
    if (!value) return [link_to("sessions", name), why ?? "…"];
    const { holders = [], waiters = [] } = value;
    const [first] = holders;
    const who = holders.length > 1 ? counted(holders.length, "holder") : first ? first.owner || hex(first.session) : "nobody";
    return [link_to("sessions", name), who, first?.held_ms ? duration(Date.now() - Number(first.held_ms)) : "", String(waiters.length)];
  });
  return rows.length ? section("The longest queues", table(["Lock", "Held by", "For", "Waiting"], rows, "")) : "";
}

/** @type {import("./base.js").Page} */
export const sessions = {
  title: "Locks",
  every_ms: EVERY_MS,
  async show(place) {
    if (place.thing) return one_lock(place);
    /** @type {{sessions?: Session[], more?: boolean}} */
    const { sessions: found = [], more } = await ask("/synod/v1/session/list", { limit: String(SESSIONS_MAX) });
    const find = place.asked.get("find") ?? "";
    const all = found.map((session) => ({ ...session, ...held(session) }));
    const fit = all.filter(({ name = "", session, locks, others }) => [name, hex(session), ...locks, ...others].some((text) => text.includes(find)));
    const [shown, pages] = paged(place, fit.sort((a, b) => b.locks.length - a.locks.length));
    const most = fit.length > 1 ? IN_A_ROW : SHOWN;
    const some = (/** @type {string} */ page, /** @type {string[]} */ names) =>
      listed([...names.slice(0, most).map((name) => link_to(page, name)), ...(names.length > most ? [`${names.length - most} more`] : [])]);
    const rows = shown.map((one) => [
      one.name || "(no name)",
      some("sessions", one.locks),
      some("keys", one.others),
      clock(Number(one.opened_ms ?? 0)),
      `${Math.round(Number(one.left_ms ?? 0) / 1000)} of ${one.ttl_s ?? 0} s`,
      hex(one.session),
    ]);
    const locks = new Set(all.flatMap((one) => one.locks)).size;
    return [
      title("Sessions and locks", `${more ? "The first " : ""}${counted(all.length, "session")}, ${counted(locks, "lock")}`),
      search(place, "Holder, session, lock or key"),
      contended(fit.flatMap((one) => one.locks)),
      section("", table(["Holder", "Holds or waits for", "Other keys", "Since", "Time left", "Session"], rows, "No session fits."), pages),
    ];
  },
};
