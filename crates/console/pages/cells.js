// @ts-check
// The cells, and one of them with its past.

import { button } from "./actions.js";
import { ask, text_of } from "./ask.js";
import { bad, counted, facts, good, link_to, make, section, size, table, title } from "./base.js";
import { story_of } from "./diagnosis.js";
import { charts } from "./graph.js";

/**
 * @typedef {{number?: number, name: string, prefix?: string, protocol: string, leader?: string, revision?: string,
 *   size?: string, quota_bytes?: string, port_offset?: number, alarms?: string[]}} Cell
 */

/** @param {Cell} cell */
function state({ alarms = [], leader }) {
  if (alarms.length) return bad(`alarm ${[...new Set(alarms)].join(", ")}`);
  return leader ? good(`${leader} leads`) : bad("no leader");
}

/** @param {Cell} cell */
const used = (cell) => size(Number(cell.size ?? 0)) + (Number(cell.quota_bytes) ? ` of ${size(Number(cell.quota_bytes))}` : "");

/** @param {Cell} cell */
const keys_of = ({ prefix }) => (prefix ? link_to("keys", "", text_of(prefix), { find: text_of(prefix) }) : link_to("keys", "", "all that no other cell has"));

/**
 * @param {import("./base.js").Place} place
 * @param {string} of labels of the series
 */
function graphs(place, of) {
  return charts(place, [
    ["Revisions a second", `max by (cell) (clamp_min(deriv(synod_cell_revision{${of}}[$w]), 0))`, "count"],
    ["Size", `max by (cell) (synod_cell_size_bytes{${of}})`, "bytes"],
  ]);
}

/**
 * @param {import("./base.js").Place} place
 * @param {Cell} cell
 */
function one_cell(place, cell) {
  const is_first = !cell.prefix;
  const about = facts([
    ["Keys", keys_of(cell)],
    ["Size", used(cell)],
    ["Revision", Number(cell.revision ?? 0).toLocaleString()],
    ["Protocol", cell.protocol],
    ["Leader", cell.leader ? link_to("nodes", cell.leader) : ""],
    ["Own ports", cell.port_offset ? `${cell.port_offset} above the nodes'` : ""],
  ]);
  const is_its = (/** @type {import("./diagnosis.js").Past} */ { cause, what }) =>
    is_first ? ["no quorum", "no leader", "quota used up", "data differ"].includes(cause) && !/\bcell /i.test(what) : what.toLowerCase().includes(`cell ${cell.name} `);
  return [
    title(cell.name, state(cell), cell.revision ? button("compact", cell.revision, is_first ? "" : cell.name) : ""),
    make("div.halves", section("", about), story_of(place, ["cell"], is_its)),
    graphs(place, `cell=${JSON.stringify(cell.name)}`),
  ];
}

/** @type {import("./base.js").Page} */
export const cells = {
  title: "Cells",
  every_ms: 2000,
  async show(place) {
    /** @type {Cell[]} */
    const all = (await ask("/synod/v1/cell/list", {})).cells ?? [];
    const cell = all.find(({ name }) => name === place.thing);
    if (place.thing) return cell ? one_cell(place, cell) : [title(place.thing, "No cell has this name.")];
    const rows = all.map((one) => [link_to("cells", one.name), state(one), keys_of(one), used(one), Number(one.revision ?? 0).toLocaleString(), one.protocol]);
    return [
      title("Cells", `${counted(all.length, "keyspace")}, each with a log and a leader of its own`),
      section("", table(["Cell", "State", "Keys", "Size", "Revision", "Protocol"], rows, "There is none.")),
      graphs(place, ""),
    ];
  },
};
