// @ts-check
// The cluster overview: health, remedies and recent history.

import { firing_line } from "./alerts.js";
import { abbreviate, address, duration, format_time, make, make_with, plural, quiet, section, sentence, timed_list, warn } from "./base.js";
import { cluster_diagnosis, history_list, incident_item, past } from "./diagnosis.js";
import { charts, lanes, svg } from "./graph.js";
import { graphs_of, nodes_table, top_clients } from "./nodes.js";

/**
 * @typedef {import("./diagnosis.js").Member} Member
 * @typedef {import("./diagnosis.js").Incident} Incident
 * @typedef {import("./graph.js").Span} Span
 */

/** Incidents and warnings that are shown in full. */
const SHOWN = 5;

/**
 * The nodes in a circle, with the links between them, and what is wrong there. The list below says the same in
 * words.
 * @param {Member[]} nodes
 * @param {Incident[]} incidents
 */
function map(nodes, incidents) {
  const faulty = (/** @type {string[]} */ ...names) =>
    incidents.some(({ node }) => names.includes(node)) ? " sick" : "";
  const chart = svg("svg", { viewBox: `-140 -110 280 ${nodes.length === 3 ? 185 : 220}`, class: "map", "aria-hidden": "true" });
  const positions = nodes.map((_, i) => {
    const angle = (2 * Math.PI * i) / nodes.length - Math.PI / 2;
    const far = nodes.length > 1 ? 75 : 0;
    return { x: 1.4 * far * Math.cos(angle), y: far * Math.sin(angle) };
  });
  nodes.forEach((a, i) =>
    nodes.slice(i + 1).forEach((b, k) => {
      const [from, to] = [positions[i], positions[i + 1 + k]];
      if (!from || !to) return;
      const peer_links = (/** @type {Member} */ one, /** @type {Member} */ other) => {
        const peer = one.signals?.peers.find((p) => p.id === other.id);
        return !peer || (peer.connected && !peer.suspected);
      };
      const good = a.signals && b.signals && peer_links(a, b) && peer_links(b, a);
      const ends = { x1: from.x, y1: from.y, x2: to.x, y2: to.y };
      const kind = (good ? "link" : "link cut") + faulty(`${a.name}-${b.name}`, `${b.name}-${a.name}`);
      chart.append(svg("line", { ...ends, class: kind }));
    }),
  );
  nodes.forEach((node, i) => {
    const { x, y } = positions[i] ?? { x: 0, y: 0 };
    const leads = node.signals?.leader === node.id;
    const kind = (node.signals ? (leads ? "node leads" : "node") : "node off") + faulty(node.name);
    const name = node.name.length > 6 ? `${node.name.slice(0, 5)}…` : node.name;
    const mark = node.signals ? (leads ? "★ " : "") : "✕ ";
    chart.append(svg("circle", { cx: x, cy: y, r: 30, class: kind }), svg("text", { x, y: y + 5 }, mark + name));
  });
  return chart;
}

/**
 * Incidents and changes over the time of the graphs.
 * @param {import("./base.js").Route} route
 */
function recent_history(route) {
  const [to_ms, all] = [route.at ?? Date.now(), past(route)];
  const from_ms = to_ms - route.range_s * 1000;
  const incidents = all.incidents.filter(({ until_ms }) => (until_ms ?? to_ms) >= from_ms);
  const changes = all.changes.filter(({ at_ms }) => at_ms >= from_ms);
  /** One lane per cause, so that a long incident does not hide the others. @type {Map<string, Span[]>} */
  const wrong = new Map(incidents.length ? [] : [["incidents", []]]);
  for (const { cause, what, ...one } of incidents) {
    const lasted = { from_ms: one.from_ms, until_ms: one.until_ms ?? to_ms, kind: "bad", words: what, href: address("incidents", "", { find: what }) };
    wrong.set(cause, [...(wrong.get(cause) ?? []), lasted]);
  }
  /** @type {Span[]} */
  const made = changes.map(({ at_ms, what }) => ({ from_ms: at_ms, until_ms: at_ms, kind: "made", words: what }));
  const span = route.range_s === 3600 ? "hour" : duration(route.range_s * 1000);
  const sum = all.unknown || `${plural(incidents.length, "incident")}, ${plural(changes.length, "change")}`;
  return {
    chart: section(`The ${route.at === null ? `last ${span}` : `${span} before`}: ${sum}`, lanes(route, [...wrong, ["changes", made]])),
    words: section("Recent events", history_list(incidents, changes, "No incidents or changes.")),
  };
}

/**
 * @template T
 * @param {T[]} all
 * @param {string} noun
 * @param {(one: T) => Node} item
 */
function first_of(all, noun, item) {
  if (!all.length) return "";
  const list = (/** @type {T[]} */ some) => make(`ol.list.${noun}s`, ...some.map(item));
  const rest = all.length > SHOWN ? make("p.quiet", `And ${plural(all.length - SHOWN, `more ${noun}`)}: `, make("code", "synod explain"), " lists them all.") : "";
  return section("", list(all.slice(0, SHOWN)), rest);
}

/**
 * The first of each cause, and then the others: many services that are down must not hide a slow disk.
 * @param {import("./diagnosis.js").Incident[]} all the worst first
 */
function each_cause_first(all) {
  const causes = all.map(({ cause }) => cause);
  const is_first = (/** @type {{cause: string}} */ { cause }, /** @type {number} */ at) => causes.indexOf(cause) === at;
  return [...all.filter(is_first), ...all.filter((one, at) => !is_first(one, at))];
}

/**
 * Splits a diagnosis's summary into its sign, its verdict and the count of nodes, and adds the line about alerts.
 * @param {import("./base.js").Route} route
 * @param {string} summary
 * @param {Incident[]} incidents
 */
export function headline_of(route, summary, incidents) {
  const firing = firing_line(route);
  // The diagnosis knows only this node's alerts, as of a few seconds ago.
  const is_contradicted = summary.startsWith("All is well") && Boolean(firing);
  const is_healthy = summary.startsWith("All is well") && !is_contradicted;
  const sign = incidents.length ? make("span.bad", "✕ ") : is_healthy ? make("span.good", "✓ ") : make("span.warn", "! ");
  // The sentence ends with how many nodes answer.
  const [, verdict = summary, count = ""] = /^(.*?)(?: \(|: )(\d+ of \d+ nodes answer, .*?)\)?\.$/s.exec(summary) ?? [];
  return { sign, verdict: is_contradicted ? "No fault is known" : abbreviate(verdict), count, firing };
}

/** @type {import("./base.js").Page} */
export const now = {
  title: "Cluster",
  every_ms: 1000,
  past: true,
  async show(route) {
    const { summary, incidents, warnings, nodes, unusual = [], events = [] } = await cluster_diagnosis(route);
    const { sign, verdict, count, firing } = headline_of(route, summary, incidents);
    const headline = make_with("h1", { "aria-live": "polite" }, sign, verdict);
    const more = incidents.length > 1 ? `${plural(incidents.length - 1, "more incident")}; ` : "";
    const { chart, words } = recent_history(route);
    const wrong = [
      first_of(each_cause_first(incidents), "incident", incident_item),
      first_of(warnings, "warning", ({ what, remedy }) => make("li", make("strong", warn(abbreviate(what))), make("div", sentence(remedy)))),
    ];
    const hour = [chart, charts(route, graphs_of("").slice(0, 4))];
    return [
      make(incidents.length ? "section.verdict.ill" : "section.verdict", make("div", headline, quiet(more + count), firing), nodes.length > 1 ? map(nodes, incidents) : ""),
      ...(incidents.length ? [make("div.halves.own", make("div.stack", ...wrong), make("div.stack", ...hour))] : [...wrong, ...hour]),
      unusual.length ? section("Other anomalies", ...unusual.map((figure) => make("p", sentence(figure)))) : "",
      section("Nodes", nodes_table(nodes)),
      make("div.halves", words, top_clients(nodes)),
      events.length ? section("Decisions at that time", timed_list(events.map(([ms, text]) => [format_time(ms), text]), "")) : "",
    ];
  },
};
