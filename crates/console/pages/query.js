// @ts-check
// PromQL, as a graph and as a table.

import { why_of } from "./ask.js";
import { bad, counted, link_to, make, paged, quiet, search, section, table, title } from "./base.js";
import { LINES, plot, series, short } from "./graph.js";

/** @typedef {import("./graph.js").Line} Line */

const EXAMPLES = ["rate(etcd_mvcc_put_total[1m])", "etcd_server_has_leader", "synod_peer_silence_seconds", "process_resident_memory_bytes"];

/** @param {Record<string, string>} metric */
function name_of({ __name__: name = "", ...labels }) {
  const inside = Object.entries(labels).map(([key, value]) => `${key}=${JSON.stringify(value)}`);
  return inside.length ? `${name}{${inside.join(", ")}}` : name || "value";
}

/**
 * The greatest values first, since only the first lines are drawn.
 * @param {Line[]} lines
 */
function by_peak(lines) {
  const peaks = lines.map((line) => ({ line, peak: Math.max(...line.points.map(([, value]) => Math.abs(value))) }));
  return peaks.sort((a, b) => b.peak - a.peak).map(({ line }) => line);
}

/**
 * The labels that do not tell several lines apart.
 * @param {Line[]} lines
 */
function shared(lines) {
  const labels = lines.length > 1 ? Object.entries(lines[0]?.metric ?? {}) : [];
  return Object.fromEntries(labels.filter(([key, value]) => lines.every(({ metric }) => metric[key] === value)));
}

/** @type {import("./base.js").Page} */
export const query = {
  title: "Query",
  every_ms: 0,
  past: true,
  async show(place) {
    const [promql, field] = [place.asked.get("find"), search(place, "PromQL", make("button", "Draw"))];
    if (!promql) {
      const examples = EXAMPLES.map((find) => make("li", link_to("query", "", find, { find })));
      return [title("Query", "The series of all nodes"), field, section("For example", make("ul.list", ...examples))];
    }
    const found = await series(promql, place).catch(why_of);
    if (typeof found === "string") return [title("Query", bad(found)), field];
    const same = shared(found.lines);
    const lines = (found.lines.length > LINES ? by_peak(found.lines) : found.lines).map(({ metric, points }) => {
      return { metric: Object.fromEntries(Object.entries(metric).filter(([key]) => !Object.hasOwn(same, key))), points };
    });
    const of_all = Object.keys(same).length ? quiet(`All are of ${name_of(same)}`) : "";
    const rows = lines.map(({ metric, points }, i) => {
      return [make("span", make(i < LINES ? `span.mark.c${i % 8}` : "span.mark"), name_of(metric)), short(points.at(-1)?.[1] ?? NaN)];
    });
    const [shown, pages] = paged(place, rows);
    return [
      title("Query", counted(rows.length, "line") + (rows.length > LINES ? `, of which the ${LINES} with the highest peaks are drawn` : "")),
      field,
      make("section.tall", plot({ ...found, lines }, short, name_of)),
      section("", of_all, table(["Series", "Last value"], shown, "There are no values in this time."), pages),
    ];
  },
};
