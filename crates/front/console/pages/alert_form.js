// @ts-check
// The form that makes an alert on a metric or on log lines, and shows what its query returns now.

import { error_message, fetch_json } from "./api.js";
import { address, bad, element, make, make_with, plural, quiet, warn } from "./base.js";
import { complete_promql } from "./completion.js";
import { change, path_of } from "./documents.js";
import { answer, ask, field, menu } from "./form_dialog.js";
import { series_name, short } from "./graph.js";
import { quote } from "./logql.js";
import { all_applications, short_name } from "./parts.js";

/** @typedef {{name: string, value: number}} Sample */

const DEBOUNCE_MS = 400;
const SAMPLES_SHOWN = 5;
const LAST_HOUR = { at: null, range_s: 3600 };
/** @type {Record<string, [string, (value: number, limit: number) => boolean]>} */
const COMPARISONS = { ">": ["above", (value, limit) => value > limit], "<": ["below", (value, limit) => value < limit], "==": ["equal to", (value, limit) => value === limit] };
/** @type {[string, string][]} */
const WAITS = [["0s", "at once"], ["1m", "after 1 minute"], ["5m", "after 5 minutes"], ["15m", "after 15 minutes"], ["1h", "after 1 hour"]];
/** @type {[string, string][]} */
const WINDOWS = [["5m", "5 minutes"], ["1m", "1 minute"], ["15m", "15 minutes"], ["1h", "1 hour"]];

const is_about_logs = () => answer("source") === "logs";
const comparison = () => (is_about_logs() ? ">" : answer("comparison"));
const limit = () => Number(answer(is_about_logs() ? "lines" : "limit"));

/** Returns the query whose value is compared. */
function measure() {
  if (!is_about_logs()) return answer("query");
  const labels = Object.entries({ kind: "log", application: answer("application"), service: answer("service") }).filter(([, value]) => value);
  return `sum by (application, service) (count_over_time({${labels.map(([name, value]) => `${name}=${quote(value)}`).join(", ")}} |= ${quote(answer("text"))} [${answer("window")}]))`;
}

/** Keeps text from being read as a template. @param {string} text */
const literal = (text) => text.replaceAll("{{", '{{ "{{" }}');

function default_summary() {
  if (is_about_logs()) return `{{ $labels.service }} has logged “${literal(answer("text"))}” (lines within ${answer("window")}: {{ $value }})`;
  return `${literal(answer("query"))} is {{ $value | humanize }}, which is ${COMPARISONS[comparison()]?.[0]} ${limit()}`;
}

/** A string in JSON is one in YAML too. @param {string} name */
function rule_file(name) {
  const rule = { alert: answer("alert"), expr: `(${measure()}) ${comparison()} ${limit()}`, for: answer("for") };
  const lines = Object.entries(rule).map(([key, value], i) => `      ${i ? " " : "-"} ${key}: ${JSON.stringify(value)}`);
  const summary = JSON.stringify(literal(answer("summary")) || default_summary());
  return ["groups:", `  - name: ${JSON.stringify(name)}`, "    interval: 15s", "    rules:", ...lines, "        annotations:", `          summary: ${summary}`, ""].join("\n");
}

/** @returns {Promise<Sample[]>} */
async function present_values() {
  if (is_about_logs()) {
    /** @type {{series?: {labels: Record<string, string>, points: [number, number][]}[]}} */
    const { series = [] } = await fetch_json(`/synod/event/query?${new URLSearchParams({ query: measure() })}`);
    return series.map(({ labels, points }) => ({ name: labels["service"] ?? "", value: Number(points.at(-1)?.[1]) }));
  }

  const params = new URLSearchParams({ query: measure() });
  if (answer("application")) params.set("for_application", answer("application"));
  const { resultType, result } = (await fetch_json(`/api/v1/query?${params}`)).data;
  if (resultType !== "vector") throw new Error(`The query must return one value for each series, and returns a ${resultType}.`);
  return result.map((/** @type {{metric: Record<string, string>, value?: [number, string]}} */ one) => ({ name: series_name(one.metric), value: Number(one.value?.[1]) }));
}

/** @param {Sample[]} samples */
function describe(samples) {
  if (!samples.length) return [is_about_logs() ? quiet("No such line was logged in that time, so it would not fire now.") : make("p", warn("The query returns no series now, so it cannot fire. Check the metric's name."))];

  const hits = samples.filter(({ value }) => COMPARISONS[comparison()]?.[1](value, limit()));
  const items = [...new Set([...hits, ...samples])].slice(0, SAMPLES_SHOWN).map(({ name, value }) => make("li", `${name || "value"}: ${short(value)}`));
  return [make("p", hits.length ? warn(`The condition holds now for ${hits.length} of ${plural(samples.length, "result")}.`) : "The condition does not hold now."), make("ul", ...items)];
}

/** The services whose lines the chosen owner's rules see. */
function service_options() {
  const owner = answer("application");
  const applications = (all_applications().value ?? []).filter(({ name }) => !owner || name === owner);
  const jobs = applications.flatMap(({ parts }) => parts.map(({ job }) => make_with("option", { value: job }, short_name(owner, job))));
  return [make_with("option", { value: "" }, "any service"), ...jobs];
}

/** @param {[string, string][]} owners the applications that the user may change, and "" for the cluster */
export function ask_for_alert(owners) {
  const comparisons = Object.entries(COMPARISONS).map(([sign, [words]]) => /** @type {[string, string]} */ ([sign, words]));
  const number = { type: "number", step: "any", required: "", value: "0" };
  const [services, owner] = [menu("Of", "service", []), menu("Belongs to", "application", owners)];
  const of_metric = make("fieldset", field("Query (PromQL)", "query", { required: "", placeholder: "such as sum(increase(orders_total[10m]))" }), menu("Fires when it is", "comparison", comparisons), field("This value", "limit", number));
  const of_logs = make("fieldset", field("Lines that contain", "text", { required: "", placeholder: "such as payment declined" }), services, field("Fires at more lines than", "lines", { ...number, min: "0" }), menu("Within", "window", WINDOWS));
  const name = field("Name", "alert", { required: "", maxlength: "60", placeholder: "such as FewOrders" });
  const source = menu("Based on", "source", [["metric", "a metric"], ["logs", "log lines"]]);
  const fields = make("div", name, owner, source, of_metric, of_logs, menu("Tell", "for", WAITS), field("Message", "summary", { placeholder: "by default, the query and its value" }));

  of_metric.querySelectorAll("input[name=query]").forEach((query) => query instanceof HTMLInputElement && complete_promql(query, LAST_HOUR));

  let [timer, edits] = [0, 0];
  const update = () => {
    for (const [group, is_shown] of /** @type {[HTMLFieldSetElement, boolean][]} */ ([[of_metric, !is_about_logs()], [of_logs, is_about_logs()]])) group.hidden = group.disabled = !is_shown;

    const mine = ++edits;
    const show = (/** @type {Node[]} */ parts) => mine === edits && fields.isConnected && element("preview").replaceChildren(...parts);
    show([]);
    clearTimeout(timer);
    if (answer(is_about_logs() ? "text" : "query")) timer = setTimeout(() => void present_values().then(describe, (error) => [make("p", bad(error_message(error)))]).then(show), DEBOUNCE_MS);
  };
  const list_services = () => services.querySelector("select")?.replaceChildren(...service_options());
  owner.addEventListener("input", list_services);
  fields.addEventListener("input", update);

  ask({ prompt: "New alert", effect: "Every node checks it every 15 s. An application's alert sees only that application's data.", do: "Save" }, [fields], async () => {
    const words = answer("alert").replace(/([a-z0-9])([A-Z])/g, "$1-$2").toLowerCase().match(/[a-z0-9]+/g) ?? ["alert", Date.now().toString(36)];
    const id = { application: answer("application") || null, kind: is_about_logs() ? "log-rules" : "rules", name: words.join("-").slice(0, 64) };
    await change(id, rule_file(id.name), { seen: 0 });
    location.hash = address("rules", path_of(id));
  });
  list_services();
  update();
}
