// @ts-check
// PromQL, as a graph and as a table.

import { button } from "./actions.js";
import { error_message } from "./api.js";
import { bad, element, link_to, make, paginate, plural, quiet, search, section, table, title, warn } from "./base.js";
import { with_completion } from "./completion.js";
import { LINES, last_value, plot, series, series_name, short } from "./graph.js";

/** @typedef {import("./graph.js").Line} Line */

const EXAMPLES = ["sum by (service) (rate(synod_service_requests_total[1m]))", "sum by (service) (synod_task_memory_bytes)", "rate(etcd_mvcc_put_total[1m])", "process_resident_memory_bytes"];

/** @param {Record<string, string>} metric */
const name_of = (metric) => series_name(metric) || "value";

/**
 * The greatest values first, since only the first lines are drawn.
 * @param {Line[]} lines
 */
function by_peak(lines) {
  const peaks = lines.map((line) => ({ line, peak: Math.max(...line.points.map(([, value]) => Math.abs(value))) }));
  return peaks.sort((a, b) => b.peak - a.peak).map(({ line }) => line);
}

/**
 * Returns the labels that all lines share.
 * @param {Line[]} lines
 */
function shared(lines) {
  const labels = lines.length > 1 ? Object.entries(lines[0]?.metric ?? {}) : [];
  return Object.fromEntries(labels.filter(([key, value]) => lines.every(({ metric }) => metric[key] === value)));
}

const save_button = () => button("save-panel", "");

// The dialog gets the text in the field, which may not have been run yet.
element("page").addEventListener("click", ({ target }) => {
  if (!(target instanceof HTMLElement) || target.dataset["action"] !== "save-panel") return;
  target.dataset["params"] = JSON.stringify({ query: element("page").querySelector("input")?.value ?? "" });
}, { capture: true });

/** @type {import("./base.js").Page} */
export const query = {
  title: "Query",
  every_ms: 0,
  past: true,
  async show(route) {
    const [promql, field] = [route.params.get("find"), with_completion(search(route, "PromQL", make("button", "Run")), route)];
    if (!promql) {
      const examples = EXAMPLES.map((find) => make("li", link_to("query", "", find, { find })));
      return [title("Query", "The series of all nodes", save_button()), field, section("For example", make("ul.list", ...examples))];
    }
    const found = await series(promql, route).catch(error_message);
    if (typeof found === "string") return [title("Query", bad(found), save_button()), field];
    const same = shared(found.lines);
    const lines = (found.lines.length > LINES ? by_peak(found.lines) : found.lines).map(({ metric, points }) => {
      return { metric: Object.fromEntries(Object.entries(metric).filter(([key]) => !Object.hasOwn(same, key))), points };
    });
    const of_all = Object.keys(same).length ? quiet(`Common labels: ${name_of(same)}`) : "";
    const rows = lines.map(({ metric, points }, i) => {
      return [make("span", make(i < LINES ? `span.mark.c${i % 8}` : "span.mark"), name_of(metric)), last_value(points, found, short)];
    });
    const [shown, pages] = paginate(route, rows);
    return [
      title("Query", plural(rows.length, "line") + (rows.length > LINES ? `, of which the ${LINES} with the highest peaks are drawn` : ""), save_button()),
      field,
      found.warnings?.length ? make("div.warnings", ...found.warnings.map((one) => make("p", warn(one)))) : "",
      make("section.tall", plot({ ...found, lines }, short, name_of)),
      section("", of_all, table(["Series", "Last value"], shown, "No data in this time range."), pages),
    ];
  },
};
