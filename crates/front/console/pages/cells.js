// @ts-check
// The list of cells, and the detail page of a cell.

import { button } from "./actions.js";
import { fetch_json, text_of } from "./api.js";
import { bad, definitions, good, link_to, make, plural, section, size, table, title } from "./base.js";
import { history_section } from "./diagnosis.js";
import { charts } from "./graph.js";

/**
 * @typedef {{number?: number, name: string, prefix?: string, protocol: string, leader?: string, revision?: string,
 *   size?: string, quota_bytes?: string, port_offset?: number, alarms?: string[]}} Cell
 */

/** @param {Cell} cell */
function state({ alarms = [], leader }) {
  if (alarms.length) return bad(`alarm ${[...new Set(alarms)].join(", ")}`);
  return leader ? good(`led by ${leader}`) : bad("no leader");
}

/** @param {Cell} cell */
const used = (cell) => size(Number(cell.size ?? 0)) + (Number(cell.quota_bytes) ? ` of ${size(Number(cell.quota_bytes))}` : "");

/** @param {Cell} cell */
const keys_of = ({ prefix }) => (prefix ? link_to("keys", "", text_of(prefix), { find: text_of(prefix) }) : link_to("keys", "", "all keys outside other cells"));

/**
 * @param {import("./base.js").Route} route
 * @param {string} of labels of the series
 */
function graphs(route, of) {
  return charts(route, [
    ["Revisions per second", `max by (cell) (clamp_min(deriv(synod_cell_revision{${of}}[$w]), 0))`, "count"],
    ["Size", `max by (cell) (synod_cell_size_bytes{${of}})`, "bytes"],
  ]);
}

/**
 * @param {import("./base.js").Route} route
 * @param {Cell} cell
 */
function one_cell(route, cell) {
  const is_first = !cell.prefix;
  const about = definitions([
    ["Keys", keys_of(cell)],
    ["Size", used(cell)],
    ["Revision", Number(cell.revision ?? 0).toLocaleString()],
    ["Protocol", cell.protocol],
    ["Leader", cell.leader ? link_to("nodes", cell.leader) : ""],
    ["Port offset", cell.port_offset ? `${cell.port_offset} above the node's ports` : ""],
  ]);
  const matches = (/** @type {import("./diagnosis.js").IncidentRecord} */ { cause, what }) =>
    is_first ? ["no quorum", "no leader", "quota used up", "data differ"].includes(cause) && !/\bcell /i.test(what) : what.toLowerCase().includes(`cell ${cell.name} `);
  return [
    title(cell.name, state(cell), cell.revision ? button("compact", cell.revision, is_first ? {} : { cell: cell.name }) : ""),
    make("div.halves", section("", about), history_section(route, ["cell"], matches)),
    graphs(route, `cell=${JSON.stringify(cell.name)}`),
  ];
}

/** @type {import("./base.js").Page} */
export const cells = {
  title: "Cells",
  every_ms: 2000,
  async show(route) {
    /** @type {Cell[]} */
    const all = (await fetch_json("/synod/v1/cell/list", {})).cells ?? [];
    const cell = all.find(({ name }) => name === route.subject);
    if (route.subject) return cell ? one_cell(route, cell) : [title(route.subject, "No cell has this name.")];
    const rows = all.map((one) => [link_to("cells", one.name), state(one), keys_of(one), used(one), Number(one.revision ?? 0).toLocaleString(), one.protocol]);
    return [
      title("Cells", `${plural(all.length, "keyspace")}, each with its own log and leader`),
      section("", table(["Cell", "State", "Keys", "Size", "Revision", "Protocol"], rows, "None.")),
      graphs(route, ""),
    ];
  },
};
