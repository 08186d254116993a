// @ts-check
// The user, and the sessions on the console's public host.

import { ask_first } from "./action_dialog.js";
import { error_message, fetch_json, fetch_text, identity } from "./api.js";
import { row, rows } from "./application_page.js";
import { bad, duration, element, format_time, good, make, make_with, section, sentence, title } from "./base.js";

/** @typedef {{id: string, user: string, is_link: boolean, created_ms: number, expires_ms: number, address: string, agent: string}} Session */

/** Names in a `User-Agent`, and their titles. The first match counts, since browsers name their rivals too. */
const BROWSERS = { Edg: "Edge", Firefox: "Firefox", FxiOS: "Firefox", CriOS: "Chrome", Chrome: "Chrome", Safari: "Safari" };
const SYSTEMS = { iPhone: "iPhone", iPad: "iPad", Android: "Android", Windows: "Windows", Macintosh: "macOS", Linux: "Linux" };

let failure = "";

/** @param {string} agent */
function browser_of(agent) {
  const names = [BROWSERS, SYSTEMS].map((all) => Object.entries(all).find(([name]) => agent.includes(name))?.[1]);
  return names.filter(Boolean).join(" on ") || agent || "An unknown browser";
}

/**
 * @param {string} id
 * @param {string} text
 */
const end_button = (id, text) => make_with("button", { type: "button", "data-end-session": id }, text);

/** @param {Session} session */
function session_row({ id, user, is_link, created_ms, expires_ms, address, agent }) {
  const last = id === identity().session ? good("this browser") : end_button(id, is_link ? "Withdraw" : "End");
  return row(is_link ? "An unused link" : browser_of(agent), [`${user}, from ${address}`, `since ${format_time(created_ms)}, ends in ${duration(expires_ms - Date.now())}`], last);
}

/** @param {string} id */
async function end(id) {
  failure = await fetch_text("/synod/console/end", { method: "POST", body: JSON.stringify(id) }).then(() => "", error_message);
  if (failure || id !== identity().session) return void dispatchEvent(new Event("loaded"));
  location.replace("/console");
}

element("page").addEventListener("click", ({ target }) => {
  const id = target instanceof HTMLElement && target.dataset["endSession"];
  if (!id) return;
  if (id === identity().session) ask_first("Sign out", "To sign in again, you need a new link from a computer that is logged in to the cluster.", () => void end(id));
  else void end(id);
});
addEventListener("hashchange", () => (failure = ""));

/** @type {import("./base.js").Page} */
export const account = {
  title: "Account",
  every_ms: 5000,
  async show() {
    /** @type {{host: string | null, sessions: Session[]}} */
    const { host, sessions } = await fetch_json("/synod/console");
    const { user, session } = identity();
    const advice = host
      ? "To sign in on another device, run `synod console link`, and scan its QR code."
      : "The console has no host name. After `synod console host NAME`, you can sign in on a phone, and alerts link to their incidents.";
    return [
      title("Account", user ? `Signed in as ${user}` : "This cluster has no users", session ? end_button(session, "Sign out") : ""),
      failure && make_with("p", { role: "alert" }, bad(failure)),
      section(
        host ? `Sessions at ${host}` : "Sessions",
        host ? rows(sessions.map(session_row), "Nobody is signed in.") : "",
        make("p", sentence(advice)),
      ),
    ];
  },
};
