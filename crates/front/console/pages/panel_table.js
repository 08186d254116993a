// @ts-check
// The table panel.

import { PAGE_SIZE, format_time, make, quiet, styled, table } from "./base.js";
import { color_of, display, shown_columns } from "./fields.js";
import { highest_of, new_column, rows_of, sort_rows, title_of } from "./frames.js";
import { objects, text } from "./grafana.js";

/**
 * @typedef {import("./grafana.js").Panel} Panel
 * @typedef {import("./frames.js").Frame} Frame
 */

const [TABLES_MAX, COLUMNS_MAX] = [10, 50];

/**
 * Grafana shows one frame at a time. Here all are shown, and those with the same columns share a table.
 * @param {Frame[]} frames
 * @returns {Frame[]}
 */
function concatenate(frames) {
  /** @type {Map<string, Frame[]>} */
  const groups = new Map();
  for (const frame of frames) {
    const key = JSON.stringify(frame.columns.map(title_of));
    if (!groups.get(key)?.push(frame)) groups.set(key, [frame]);
  }
  return [...groups.values()].map((group) => {
    const { query = "", columns = [] } = group[0] ?? {};
    return { query, columns: columns.map((column, i) => ({ ...column, values: group.flatMap((frame) => frame.columns[i]?.values ?? []) })) };
  });
}

/**
 * Returns a frame with the name and last value of each series.
 * @param {Frame[]} frames
 * @returns {Frame}
 */
function last_values(frames) {
  const all = frames.flatMap(({ columns }) => columns.filter(({ labels }) => labels));
  return { query: "", columns: [new_column("Series", all.map(title_of)), new_column("Value", all.map(({ values }) => values.at(-1) ?? null))] };
}

/**
 * @param {Panel} panel
 * @param {Frame} frame
 * @param {Set<string>} differences
 */
function draw_table(panel, frame, differences) {
  const [sort] = objects(panel.options.sortBy);
  const by = sort && shown_columns(panel, frame, differences).find(({ name }) => name === sort.displayName);
  const all = shown_columns(panel, sort_rows(frame, by?.column, Boolean(sort?.desc)), differences).filter(({ field }) => !field.custom.hidden);
  if (all.length > COLUMNS_MAX) differences.add(`only ${COLUMNS_MAX} of ${all.length} columns are shown`);
  const columns = all.slice(0, COLUMNS_MAX).map((shown) => ({ ...shown, highest: highest_of(shown.column.values) }));
  const cell = (/** @type {number} */ row, /** @type {typeof columns[number]} */ { column, field, highest }) => {
    const value = column.values[row] ?? "";
    if (value === "") return "";
    if (column.type === "time") return format_time(Number(value));
    const is_colored = /color|gauge/.test(text(field.custom.cellOptions?.type ?? field.custom.displayMode));
    return styled(make("span.tinted", display(field, value)), { "--c": is_colored ? color_of(field, value, highest) : "" });
  };
  const rows = rows_of(frame);
  const drawn = table(columns.map(({ name }) => name), rows.slice(0, PAGE_SIZE).map((row) => columns.map((column) => cell(row, column))), "No data");
  return rows.length > PAGE_SIZE ? [drawn, quiet(`Showing ${PAGE_SIZE} of ${rows.length} rows.`)] : [drawn];
}

/** @type {import("./panels.js").Draw} */
export function table_panel(panel, { frames }, differences) {
  const are_series = frames.length > 1 && frames.every(({ columns }) => columns.length === 2 && columns[0]?.type === "time" && columns[1]?.labels);
  if (are_series) differences.add("it shows the last value of each series, not the samples of one");
  const tables = are_series ? [last_values(frames)] : concatenate(frames);
  if (tables.length > TABLES_MAX) differences.add(`only ${TABLES_MAX} of ${tables.length} tables are shown`);
  return tables.slice(0, TABLES_MAX).flatMap((frame) => draw_table(panel, frame, differences));
}
