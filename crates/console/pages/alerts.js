// @ts-check
// Alerts that fire or are about to, at any node; and one rule with its past.

import { aside, ask } from "./ask.js";
import { bad, brief, clock, counted, duration, facts, good, link_to, listed, make, paged, quiet, section, title, warn } from "./base.js";
import { charts } from "./graph.js";

/**
 * @typedef {{labels: Record<string, string>, annotations: Record<string, string>, state: string,
 *   activeAt?: string, nodes?: string[]}} Alert
 * @typedef {{name: string, type: string, query: string, duration?: number, lastError?: string}} Rule
 */

const ORDER = ["critical", "warning", "info"];
const RULES_EVERY_MS = 10_000;
const ALERTS_EVERY_MS = 3000;
/** Rules that one line names. */
const NAMED = 3;

/** @param {Alert} alert */
const rank = (alert) => {
  const place = ORDER.indexOf(alert.labels["severity"] ?? "");
  return (alert.state === "firing" ? 0 : 10) + (place < 0 ? ORDER.length : place);
};

/** @param {Alert} alert */
function item(alert) {
  const { alertname = "", severity = "", ...labels } = alert.labels;
  const { summary = alertname, description = "" } = alert.annotations;
  const since = alert.activeAt && `since ${clock(Date.parse(alert.activeAt))}`;
  const state = `(${[alert.state, severity, since].filter(Boolean).join(", ")})`;
  return make(
    "li",
    make("h3", (alert.state === "firing" ? bad : warn)(brief(summary)), " ", make("span.sure", state)),
    facts([
      ["Do", description],
      ["Rule", link_to("alerts", alertname)],
      ["Labels", Object.entries(labels).map(([name, value]) => `${name}=${value}`).join(", ")],
      ["Seen by", listed([...(alert.nodes ?? [])].sort().map((name) => link_to("nodes", name)))],
    ]),
  );
}

/**
 * The alerts of a moment, and why some may be missing.
 * @param {number | null} at
 * @returns {Promise<[Alert[], string[]]>}
 */
async function alerts_at(at) {
  if (at === null) {
    const { data, warnings = [] } = await ask("/api/v1/alerts?nodes=all");
    return [data.alerts, warnings];
  }
  /** @type {{metric: Record<string, string>}[]} */
  const series = (await ask(`/api/v1/query?query=ALERTS&time=${at / 1000}`)).data.result;
  const is_known = series.length > 0 || (await ask(`/api/v1/query?query=count(up)&time=${at / 1000}`)).data.result.length > 0;
  if (!is_known) return [[], ["This node has no series of that time."]];
  return [series.map(({ metric: { alertstate = "", __name__: _, ...labels } }) => ({ labels, annotations: {}, state: alertstate })), []];
}

/** The alerts that fire, in one line; empty if there are none. @param {import("./base.js").Place} place */
export function firing_line({ at }) {
  const { value, why } = aside(`alerts ${at}`, ALERTS_EVERY_MS, () => alerts_at(at));
  if (why) return make("p", warn(`The alerts are not known: ${why}`));
  const firing = (value?.[0] ?? []).filter(({ state }) => state === "firing").sort((a, b) => rank(a) - rank(b));
  const names = [...new Set(firing.map(({ labels }) => labels["alertname"] ?? ""))];
  const links = names.slice(0, NAMED).map((name) => link_to("alerts", name));
  if (names.length > NAMED) links.push(link_to("alerts", "", "and others"));
  return firing.length ? make("p", bad(`${counted(firing.length, "alert")} firing: `), listed(links)) : "";
}

/** This node's rules for alerts, each with its group and file. */
function rules() {
  /** @type {() => Promise<{data: {groups: {name: string, file: string, rules: Rule[]}[]}}>} */
  const get = () => ask("/api/v1/rules");
  const groups = aside("rules", RULES_EVERY_MS, get).value?.data.groups ?? [];
  return groups.flatMap(({ name, file, rules: all }) => all.filter(({ type }) => type === "alerting").map((rule) => ({ ...rule, where: `${name} of ${file}` })));
}

/** @param {import("./base.js").Place} place */
function rule_parts(place) {
  const rule = rules().find(({ name }) => name === place.thing);
  /** @type {[string, string, "count"][]} */
  const wanted = [["Alerts of this rule", `count by (alertstate) (ALERTS{alertname=${JSON.stringify(place.thing)}})`, "count"]];
  if (!rule) return [section("Rule", quiet("This node does not have it.")), charts(place, wanted)];
  wanted.push(["Its value while it holds", rule.query, "count"]);
  const about = facts([
    ["When", make("pre", rule.query)],
    ["For", rule.duration ? duration(rule.duration * 1000) : "any time"],
    ["Group", rule.where],
    ["Fails", rule.lastError ? bad(rule.lastError) : ""],
  ]);
  return [section("Rule", about), charts(place, wanted, (metric) => metric["alertstate"] ?? metric["node"] ?? metric["instance"] ?? "")];
}

/** @type {import("./base.js").Page} */
export const alerts = {
  title: "Alerts",
  every_ms: ALERTS_EVERY_MS,
  past: true,
  async show(place) {
    const [found, missing] = await alerts_at(place.at);
    const all = found.filter(({ labels }) => !place.thing || labels["alertname"] === place.thing).sort((a, b) => rank(a) - rank(b));
    const firing = all.filter(({ state }) => state === "firing").length;
    const [shown, pages] = paged(place, all);
    const names = [...new Set(rules().map(({ name }) => name))].sort();
    return [
      title(place.thing || "Alerts", all.length ? `${firing} firing, ${all.length - firing} pending` : missing.length ? "None is known." : good("None is pending or firing.")),
      ...missing.map((why) => make("p", warn(why))),
      all.length ? section("", make("ol.list.incidents", ...shown.map(item)), pages) : "",
      ...(place.thing ? rule_parts(place) : [section(`${counted(names.length, "rule")} of this node`, make("p.buttons", ...names.map((name) => link_to("alerts", name))))]),
    ];
  },
};
