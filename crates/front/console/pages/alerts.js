// @ts-check
// The one list of alerts and open incidents, and the detail page of a rule.

import { cached, fetch_json } from "./api.js";
import { abbreviate, bad, comma_list, definitions, duration, format_time, good, link_to, make, make_with, paginate, plural, quiet, section, sentence, title, warn } from "./base.js";
import { new_alert_button } from "./document_dialogs.js";
import { listing, path_of } from "./documents.js";
import { charts } from "./graph.js";
import { rule_groups, rule_state } from "./rules.js";
import { receivers_section, silence_button, silenced_note, silences_section } from "./silences.js";

/**
 * An alert, or an incident that no alert stands for. Those of the past have no `matchers`.
 * @typedef {{state: string, cause: string, title: string, advice?: string, since_ms?: number, incident?: string | null, labels: Record<string, string>,
 *   nodes?: string[], matchers?: Record<string, string | null>, silenced?: import("./silences.js").Muting | null}} Problem
 */

const SEVERITIES = ["critical", "warning", "info"];
/** @type {Record<string, string>} */
const STATE_WORDS = { open: "incident", unknown: "incident, state unknown" };
const ALERTS_EVERY_MS = 3000;
/** Maximum rules named in the summary line. */
const NAMED = 3;

/** @param {Problem} problem */
const is_alert = ({ state }) => state === "firing" || state === "pending";

/** Incidents come first, and what is silenced last. @param {Problem} problem */
function rank(problem) {
  const index = SEVERITIES.indexOf(problem.labels["severity"] ?? "");
  const severity = is_alert(problem) ? 1 + (index < 0 ? SEVERITIES.length : index) : 0;
  return (problem.silenced ? 100 : 0) + (problem.state === "pending" ? 10 : 0) + severity;
}

/** @param {Problem} problem */
function item(problem) {
  const { state, cause, advice = "", since_ms, incident, nodes = [], matchers, silenced } = problem;
  const { alertname: _, severity = "", ...labels } = problem.labels;
  const notes = [STATE_WORDS[state] ?? state, severity, since_ms && `since ${format_time(since_ms)}`, silenced_note(silenced ?? undefined)].filter(Boolean);

  // A team's silence leaves the other receivers to someone else.
  const button = matchers && (!silenced || silenced.team_only) ? silence_button(matchers) : "";
  return make_with(
    "li",
    { "data-cause": cause },
    make("h3", ((state === "firing" || state === "open") && !silenced ? bad : warn)(abbreviate(problem.title)), " ", make("span.sure", `(${notes.join(", ")})`)),
    definitions([
      ["Action", advice && (is_alert(problem) ? advice : sentence(advice))],
      ["Rule", is_alert(problem) ? link_to("alerts", cause) : ""],
      ["Incident", incident ? link_to("incidents", incident, incident, { at: "" }) : ""],
      ["Labels", Object.entries(labels).map(([name, value]) => `${name}=${value}`).join(", ")],
      ["Seen by", comma_list([...nodes].sort().map((name) => link_to("nodes", name)))],
    ]),
    button && make("p.buttons", button),
  );
}

/**
 * Returns what is wrong now, or the alerts of a time in the past, with warnings about missing data.
 * @param {number | null} at
 * @returns {Promise<{problems: Problem[], warnings: string[]}>}
 */
async function problems_at(at) {
  if (at === null) return fetch_json("/synod/problems");

  /** @type {{metric: Record<string, string>}[]} */
  const series = (await fetch_json(`/api/v1/query?query=ALERTS&time=${at / 1000}`)).data.result;
  const is_known = series.length > 0 || (await fetch_json(`/api/v1/query?query=count(up)&time=${at / 1000}`)).data.result.length > 0;
  const problems = series.map(({ metric: { alertstate = "", alertname = "", __name__: _, ...labels } }) => ({ state: alertstate, cause: alertname, title: alertname, labels }));
  return { problems, warnings: is_known ? [] : ["This node has no data for that time."] };
}

/** The alerts that fire, in one line; empty if there are none. @param {import("./base.js").Route} route */
export function firing_line({ at }) {
  const { value, why } = cached(`alerts ${at}`, ALERTS_EVERY_MS, () => problems_at(at));
  if (why) return make("p", warn(`Cannot load alerts: ${why}`));
  const firing = (value?.problems ?? []).filter(({ state }) => state === "firing").sort((a, b) => rank(a) - rank(b));
  const names = [...new Set(firing.map(({ cause }) => cause))];
  const links = names.slice(0, NAMED).map((name) => link_to("alerts", name));
  if (names.length > NAMED) links.push(link_to("alerts", "", "and others"));
  return firing.length ? make("p", bad(`${plural(firing.length, "alert")} firing: `), comma_list(links)) : "";
}

/** This node's rules for alerts, each with its group and file. */
function rules() {
  const groups = rule_groups().value?.data.groups ?? [];
  return groups.flatMap(({ name, file, rules: all }) => all.filter(({ type }) => type === "alerting").map((rule) => ({ ...rule, group: name, file })));
}

/** @param {import("./base.js").Route} route */
function rule_parts(route) {
  const named = rules().filter(({ name }) => name === route.subject);
  /** @type {[string, string, "count"][]} */
  const wanted = [["Alerts of this rule", `count by (alertstate) (ALERTS{alertname=${JSON.stringify(route.subject)}})`, "count"]];
  if (!named.length) return [section("Rule", quiet(rule_groups().why ?? "This node has no such rule.")), charts(route, wanted)];

  const { value: all, why } = listing();
  /** The graph is limited to an application's data, as its rule is. @type {string | undefined} */
  let application;
  const sections = named.map((rule, i) => {
    const stored = all?.documents.find((one) => path_of(one) === rule.file);
    if (!i && (all || why) && (!stored || stored.kind === "rules")) {
      wanted.push(["Value while active", rule.query, "count"]);
      application = stored?.application ?? undefined;
    }

    return section("Rule", definitions([
      ["Expression", make("pre", rule.query)],
      ["For", rule.duration ? duration(rule.duration * 1000) : "0 s"],
      ["Group", make("span", `${rule.group} of `, stored ? link_to("rules", rule.file) : rule.file)],
      ["State", rule_state(rule)],
    ]));
  });
  const name_of = (/** @type {Record<string, string>} */ metric) => metric["alertstate"] ?? metric["node"] ?? metric["instance"] ?? "";
  return [...sections, charts(route, wanted.slice(0, 1), name_of), charts({ ...route, application }, wanted.slice(1), name_of)];
}

/** @param {Problem[]} all */
function summary(all) {
  const count = (/** @type {string} */ wanted) => all.filter(({ state }) => state === wanted).length;
  const incidents = all.filter((problem) => !is_alert(problem)).length;
  return `${incidents ? `${plural(incidents, "open incident")}, ` : ""}${count("firing")} firing, ${count("pending")} pending`;
}

/** @type {import("./base.js").Page} */
export const alerts = {
  title: "Alerts",
  every_ms: ALERTS_EVERY_MS,
  past: true,
  async show(route) {
    const { problems, warnings } = await problems_at(route.at);
    const all = problems.filter(({ cause }) => !route.subject || cause === route.subject).sort((a, b) => rank(a) - rank(b));
    const [shown, pages] = paginate(route, all);

    const is_overview = route.at === null && !route.subject;
    const calm = good(is_overview ? "No alerts are pending or firing, and no incident is open." : "No alerts are pending or firing.");
    const names = [...new Set(rules().map(({ name }) => name))].sort();
    const [{ why }, links] = [rule_groups(), make("p.buttons.rules", ...names.map((name) => link_to("alerts", name)))];
    return [
      title(route.subject || "Alerts", all.length ? summary(all) : warnings.length ? "No data." : calm, is_overview ? new_alert_button() : "", link_to("rules", "", "Rules")),
      ...warnings.map((reason) => make("p", warn(reason))),
      all.length ? section("", make("ol.list.incidents", ...shown.map(item)), pages) : "",
      route.at === null ? silences_section(route.subject) : "",
      is_overview ? receivers_section() : "",
      ...(route.subject ? rule_parts(route) : [why ? section("Rules", quiet(why)) : section(`${plural(names.length, "rule")} on this node`, links)]),
    ];
  },
};
