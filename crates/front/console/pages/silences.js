// @ts-check
// The silences and the receivers of notifications, on the Alerts page.

import { cached, fetch_json } from "./api.js";
import { bad, duration, element, format_time, good, make, make_with, quiet, section, sentence, table, warn } from "./base.js";
import { answer, ask, dialog_button, field, menu } from "./form_dialog.js";
import { may_add_silence, may_end_silence } from "./rights.js";
import { rule_groups } from "./rules.js";

/**
 * @typedef {{id: string, matchers: Record<string, string | null>, until_ms: number, author: string, comment: string}} Silence
 * @typedef {{until_ms: number, team_only: boolean}} Muting
 * @typedef {{name: string, format: string | null, host: string | null, application: string | null, firing: string[], error: string | null}} Receiver
 */

const EVERY_MS = 5000;
/** The fields of a silence's matchers, each with its label and an example. */
const MATCHERS = { application: ["Application", "shop"], service: ["Service", "shop/web"], machine: ["Machine", "n2"], alert: ["Alert or cause", "crash loop"] };
const DURATIONS = { 3600: "1 hour", 14400: "4 hours", 86400: "1 day", 604800: "1 week" };

/** @param {Silence} silence */
const subject_of = ({ matchers }) => Object.entries(matchers).flatMap(([kind, name]) => (name ? [`${kind} ${name}`] : [])).join(", ");

/** The mark of an alert or an incident that a silence mutes; empty for others. @param {Muting | undefined} muting */
export const silenced_note = (muting) => (muting ? `silenced${muting.team_only ? " for its team" : ""} until ${format_time(muting.until_ms)}` : "");

/** The button that silences a row; empty if the user may not. @param {Record<string, string | null>} matchers */
export const silence_button = (matchers) => (may_end_silence(matchers["application"]) ? dialog_button("Silence…", { "data-silence": JSON.stringify(matchers) }) : "");

/** @param {string} alert the name that a new silence starts with */
export function silences_section(alert) {
  /** @type {{value?: Silence[], why?: string}} */
  const { value, why } = cached("silences", EVERY_MS, () => fetch_json("/synod/silences"));
  const rows = (value ?? []).map((one) => [
    subject_of(one),
    `${format_time(one.until_ms)} (in ${duration(one.until_ms - Date.now())})`,
    one.author,
    one.comment,
    may_end_silence(one.matchers["application"]) ? dialog_button("End…", { "data-end-silence": one.id, "data-subject": subject_of(one) }) : "",
  ]);
  const list = table(["Silences", "Until", "Author", "Comment", ""], rows, why ?? (value ? "No notifications are silenced." : "Loading…"));
  return section("Silences", list, may_add_silence() ? make("p.buttons", dialog_button("Add a silence…", { "data-add-silence": alert })) : "");
}

/** Lists the receivers. Empty for a user who may not see them. */
export function receivers_section() {
  /** @type {{value?: Receiver[], why?: string}} */
  const { value, why } = cached("receivers", 2 * EVERY_MS, () => fetch_json("/synod/notify"));
  if (!value) return why && !why.includes("permission") ? section("Receivers", quiet(why)) : "";
  if (!value.length) return section("Receivers", make("p.quiet", sentence("Nobody is notified. `synod notify add NAME URL` connects a chat, a pager or a mailbox.")));
  const rows = value.map((one) => [one.name, one.format ?? "", one.host ?? "", one.application ?? "all", String(one.firing.length), one.error ? bad(one.error) : good("ok")]);
  return section("Receivers", table(["Name", "Format", "Host", "Application", "Unresolved", "Delivery"], rows, ""));
}

/** Suggests the names of rules, and warns about a name that is none. A cause begins with a small letter. @param {HTMLElement[]} inputs */
function check_names(inputs) {
  const input = inputs.map((label) => label.querySelector("input")).find((one) => one?.name === "alert");
  const groups = rule_groups().value?.data.groups;
  if (!input || !groups) return [];

  const names = new Set(groups.flatMap(({ rules }) => rules.filter(({ type }) => type === "alerting").map(({ name }) => name)));
  input.setAttribute("list", "rule-names");
  input.addEventListener("input", () => {
    const name = input.value.trim();
    const is_unknown = /^\p{Lu}/u.test(name) && !names.has(name);
    element("preview").replaceChildren(is_unknown ? make("p", warn("No rule has this name, so the silence would mute nothing.")) : "");
  });
  return [make_with("datalist", { id: "rule-names" }, ...[...names].sort().map((value) => make_with("option", { value })))];
}

/** @param {Record<string, string | null>} given the matchers that the form starts with */
function ask_to_add(given) {
  const inputs = [
    ...Object.entries(MATCHERS).map(([name, [label = "", example = ""]]) => field(label, name, { placeholder: `such as ${example}`, value: given[name] ?? "" })),
    menu("Duration", "duration", Object.entries(DURATIONS)),
    field("Comment", "comment", { maxlength: "200" }),
  ];
  const effect = "Problems that match every filled field make no message. One that outlasts the silence is sent then, and so is the end of one that was sent already.";
  ask({ prompt: "Silence notifications?", effect, do: "Silence" }, [...inputs, ...check_names(inputs)], () => {
    const matchers = Object.fromEntries(Object.keys(MATCHERS).map((name) => [name, answer(name) || null]));
    return fetch_json("/synod/silences/add", { matchers, duration_s: Number(answer("duration")), comment: answer("comment"), author: "console" });
  });
}

element("page").addEventListener("click", ({ target }) => {
  const { addSilence: alert, silence: matchers, endSilence: id, subject } = target instanceof HTMLElement ? target.dataset : {};
  if (alert !== undefined) ask_to_add({ alert });
  if (matchers) ask_to_add(JSON.parse(matchers));
  if (id) ask({ prompt: `End the silence of ${subject}?`, effect: "The problems that it holds back are sent at once.", do: "End" }, [], () => fetch_json("/synod/silences/remove", { id }));
});
