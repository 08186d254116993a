// @ts-check
// The table panel. The results of all its queries are merged into one table.

import { PAGE_SIZE, make, quiet, styled, table } from "./base.js";
import { color_of, display, field_of, transformed_name } from "./fields.js";
import { objects, text } from "./grafana.js";

/**
 * @typedef {import("./grafana.js").Panel} Panel
 * @typedef {Map<string, string | number | undefined>} Cells
 */

/**
 * Returns a row for each label set, or for each value of the label that the panel joins by. Queries that are not in the
 * table format give a row for each series.
 * @param {Panel} panel
 * @param {import("./panels.js").Result[]} results
 */
function merge({ targets, transformations }, results) {
  const join_by = text(transformations.find(({ id }) => id === "joinByField" || id === "seriesToColumns")?.options?.byField);
  const wants_labels = transformations.some(({ id }) => id === "labelsToFields");
  /** @type {Map<string, Cells>} */
  const rows = new Map();
  for (const { metric: { __name__: _, ...labels }, points, target, name } of results) {
    const has_labels = target.is_table || wants_labels;
    const cells = has_labels ? Object.entries(labels) : [/** @type {[string, string]} */ (["Series", name])];
    const key = text(labels[join_by]) || JSON.stringify(cells);
    const row = rows.get(key) ?? new Map();
    for (const [label, value] of cells) row.set(label, value);
    rows.set(key, row.set(has_labels && targets.length > 1 ? `Value #${target.id}` : "Value", points.at(-1)?.[1]));
  }
  return [...rows.values()];
}

/** @type {(panel: Panel, data: import("./panels.js").Data) => Node[]} */
export function table_panel(panel, { results }) {
  const rows = merge(panel, results);
  const order = panel.transformations.find(({ id }) => id === "organize")?.options?.indexByName ?? {};
  const position = (/** @type {string} */ key) => Number(order[key] ?? (key.startsWith("Value") ? 2e6 : 1e6));
  const keys = [...new Set(rows.flatMap((row) => [...row.keys()]))].sort((a, b) => position(a) - position(b));
  const columns = keys.flatMap((key) => {
    const name = transformed_name(panel, key);
    if (name === null) return [];
    const field = field_of(panel, name, key.replace("Value #", ""));
    const highest = rows.reduce((most, row) => Math.max(most, Number(row.get(key)) || 0), 0);
    return field.custom.hidden || field.custom.hideFrom?.viz ? [] : [{ key, name, field, highest, head: text(field.displayName) || name }];
  });
  const [sort] = [...objects(panel.options.sortBy), ...panel.transformations.flatMap(({ options }) => objects(options?.sort))];
  const by = columns.find(({ key, name, head }) => [key, name, head].includes(sort?.displayName ?? sort?.field))?.key;
  const compare = (/** @type {unknown} */ a, /** @type {unknown} */ b) => (typeof a === "number" && typeof b === "number" ? a - b : text(a).localeCompare(text(b)));
  if (by) rows.sort((a, b) => compare(a.get(by), b.get(by)) * (sort.desc ? -1 : 1));
  const cell = (/** @type {Cells} */ row, /** @type {typeof columns[number]} */ { key, field, highest }) => {
    const value = row.get(key);
    if (value === undefined) return "";
    const is_colored = /color|gauge/.test(text(field.custom.cellOptions?.type ?? field.custom.displayMode));
    return styled(make("span.tinted", display(field, value)), { "--c": is_colored ? color_of(field, value, highest) : "" });
  };
  const shown = table(columns.map(({ head }) => head), rows.slice(0, PAGE_SIZE).map((row) => columns.map((column) => cell(row, column))), "No data");
  return rows.length > PAGE_SIZE ? [shown, quiet(`Showing ${PAGE_SIZE} of ${rows.length} rows.`)] : [shown];
}
