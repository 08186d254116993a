// @ts-check
// Grafana's transformations. One with an option that is not supported throws, so that no panel shows other numbers than Grafana would.

import { calculation, is_named, new_column, pick_rows, rows_of, sort_rows, time_of, title_of } from "./frames.js";
import { finite, list, objects, pattern, text } from "./grafana.js";
import { match } from "./patterns.js";

/**
 * @typedef {import("./frames.js").Column} Column
 * @typedef {import("./frames.js").Frame} Frame
 * @typedef {import("./frames.js").Value} Value
 * @typedef {(frames: Frame[], options: any) => Frame[]} Transformation
 */

/** Maximum cells that a transformation may produce, since a join can multiply its input. */
const CELLS_MAX = 2_000_000;

/** @type {(what: string) => never} */
const unsupported = (what) => {
  throw new Error(`${what} is not supported`);
};

/** @param {number} cells */
function check_size(cells) {
  if (cells > CELLS_MAX) throw new Error(`a transformation gives more than ${CELLS_MAX.toLocaleString("en")} cells`);
}

/** @type {<T>(table: Record<string, T>, key: unknown) => T | undefined} */
const entry = (table, key) => (table && Object.hasOwn(table, text(key)) ? table[text(key)] : undefined);

/** @type {(frame: Frame, name: unknown) => Column | undefined} */
const column_named = ({ columns }, name) => columns.find((column) => title_of(column) === name) ?? columns.find((column) => is_named(column, name));

/** Changes each frame's columns, and drops the frames that have none left. @type {(frames: Frame[], change: (columns: Column[], frame: Frame) => Column[]) => Frame[]} */
const with_columns = (frames, change) => frames.map((frame) => ({ ...frame, columns: change(frame.columns, frame) })).filter(({ columns }) => columns.length);

/**
 * Groups rows by a key, in the order of their first appearance.
 * @template K
 * @param {Frame} frame
 * @param {(row: number) => K} key_of
 */
function group_rows(frame, key_of) {
  /** @type {Map<K, number[]>} */
  const groups = new Map();
  for (const row of rows_of(frame)) {
    const key = key_of(row);
    if (!groups.get(key)?.push(row)) groups.set(key, [row]);
  }
  return groups;
}

/** @type {Transformation} */
function filter_fields(frames, { include, exclude, byVariable }) {
  if (byVariable) unsupported("filterFieldsByName by a variable");
  const has = (/** @type {any} */ set, /** @type {Column} */ column) =>
    list(set?.names).some((name) => is_named(column, name)) || Boolean(set?.pattern && match(pattern(text(set.pattern)), title_of(column)));
  const includes_all = !list(include?.names).length && !include?.pattern;
  return with_columns(frames, (columns) => columns.filter((column) => !has(exclude, column) && (includes_all || has(include, column))));
}

/** @type {Transformation} */
function organize(frames, { excludeByName, includeByName, indexByName, renameByName, orderByMode }) {
  if (orderByMode === "auto") unsupported("organize with an automatic order");
  const names = (/** @type {any} */ flags) => ({ names: Object.keys(flags ?? {}).filter((name) => flags[name]) });
  const position = (/** @type {Column} */ column) => finite(entry(indexByName, title_of(column))) ?? Number.MAX_SAFE_INTEGER;
  const renamed = (/** @type {Column} */ column) => ({ ...column, title: text(entry(renameByName, title_of(column))) || column.title });
  const kept = filter_fields(frames, { include: names(includeByName), exclude: names(excludeByName) });
  return with_columns(kept, (columns) => [...columns].sort((a, b) => position(a) - position(b)).map(renamed));
}

/** @type {Transformation} */
function rename_by_regex(frames, { regex = "(.*)", renamePattern = "$1" }) {
  return with_columns(frames, (columns) => columns.map((column) => ({ ...column, title: match(pattern(text(regex), true), title_of(column), text(renamePattern))?.replaced ?? column.title })));
}

/** Rows become one if they agree in the columns that all frames have, and contradict each other in no other. @type {Transformation} */
function merge(frames) {
  /** @type {Map<string, Column>} */
  const columns = new Map();
  for (const column of frames.flatMap((frame) => frame.columns)) if (!columns.has(column.name)) columns.set(column.name, column);
  const shared = [...columns.keys()].filter((name) => frames.every((frame) => frame.columns.some((column) => column.name === name)));
  if (frames.length < 2 || !shared.length) return frames;
  /** @type {Map<string, Value>[]} */
  const rows = [];
  /** @type {Map<string, Map<string, Value>[]>} */
  const by_key = new Map();
  let comparisons = 0;
  for (const frame of frames) {
    for (const index of rows_of(frame)) {
      const row = new Map(frame.columns.map(({ name, values }) => [name, values[index] ?? null]));
      const key = JSON.stringify(shared.map((name) => row.get(name)));
      const others = by_key.get(key) ?? [];
      const fitting = others.filter((other) => [...row].every(([name, value]) => (other.get(name) ?? value) === value));
      for (const other of fitting) row.forEach((value, name) => other.set(name, value));
      if (!fitting.length) {
        rows.push(row);
        others.push(row);
        by_key.set(key, others);
      }
      check_size(Math.max(rows.length * columns.size, (comparisons += others.length)));
    }
  }
  return [{ query: "", columns: [...columns.values()].map(({ name, type, legend }) => ({ name, type, legend, values: rows.map((row) => row.get(name) ?? null) })) }];
}

/** @type {Transformation} */
function join(frames, { byField, mode = "outer" }) {
  if (!["outer", "outerTabular", "inner"].includes(mode)) unsupported(`the join mode ${text(mode)}`);
  if (frames.length < 2) return frames;
  const parts = frames.flatMap((frame) => {
    const key = byField ? column_named(frame, byField) : time_of(frame);
    return key ? [{ key, rest: frame.columns.filter((column) => column !== key), rows: group_rows(frame, (row) => key.values[row] ?? null) }] : [];
  });
  if (!parts[0]) throw new Error(`no query returns the field ${text(byField) || "Time"}, by which they are joined`);
  const all = parts.flatMap(({ rest }) => rest);
  const keys = [...new Set(parts.flatMap(({ rows }) => [...rows.keys()]))].filter((key) => mode !== "inner" || parts.every(({ rows }) => rows.has(key)));
  if (parts[0].key.type !== "string") keys.sort((a, b) => Number(a) - Number(b));
  let count = 0;
  // For each row of the result, the row of each part that it takes. The join for time series has one row for each key.
  const joined = keys.flatMap((key) => {
    const choices = parts.map(({ rows }) => rows.get(key)?.slice(mode === "outer" ? -1 : 0) ?? [-1]);
    const combinations = choices.reduce((product, { length }) => product * length, 1);
    check_size((count += combinations) * (1 + all.length));
    return Array.from({ length: combinations }, (_, n) => {
      let stride = combinations;
      return { key, picks: choices.map((rows) => rows[Math.floor(n / (stride /= rows.length)) % rows.length] ?? -1) };
    });
  });
  // Columns of the same name are numbered.
  const title = (/** @type {Column} */ column) => {
    const twins = column.legend ? [] : all.filter(({ name }) => name === column.name);
    return twins.length > 1 ? `${column.name} ${twins.indexOf(column) + 1}` : column.legend;
  };
  const columns = parts.flatMap(({ rest }, part) => rest.map((column) => ({ ...column, legend: title(column), values: joined.map(({ picks }) => column.values[picks[part] ?? -1] ?? null) })));
  return [{ query: "", columns: [{ ...parts[0].key, values: joined.map(({ key }) => key) }, ...columns] }];
}

/** @type {Transformation} */
function group_by(frames, { fields }) {
  const options = (/** @type {Column} */ column) => entry(fields, title_of(column)) ?? entry(fields, column.name) ?? {};
  if (!Object.values(fields ?? {}).some((field) => field?.operation === "groupby")) unsupported("groupBy without a field to group by");
  return with_columns(frames, (columns, frame) => {
    const keys = columns.filter((column) => options(column).operation === "groupby");
    if (!keys.length) return [];
    const groups = [...group_rows(frame, (row) => JSON.stringify(keys.map(({ values }) => values[row]))).values()];
    const aggregated = columns.filter((column) => options(column).operation === "aggregate").flatMap((column) =>
      list(options(column).aggregations).map(text).map((id) => {
        const made = new_column(`${title_of(column)} (${id})`, groups.map((rows) => calculation(id).of(rows.map((row) => column.values[row] ?? null))));
        return /^(first|last)/.test(id) ? { ...made, type: column.type } : made;
      }));
    return [...pick_rows({ ...frame, columns: keys }, groups.map(([first = 0]) => first)).columns, ...aggregated];
  });
}

/** @type {Transformation} */
function grouping_to_matrix(frames, { columnField = "Time", rowField = "Time", valueField = "Value", emptyValue = "empty" }) {
  if (!["empty", "null", "zero"].includes(emptyValue)) unsupported(`groupingToMatrix with the empty value ${text(emptyValue)}`);
  const [frame] = frames;
  const [across, down, cells] = [columnField, rowField, valueField].map((name) => frame && column_named(frame, name));
  if (frames.length > 1 || !frame || !across || !down || !cells) return frames;
  const [heads, groups] = [[...new Set(down.values)], group_rows(frame, (row) => across.values[row])];
  check_size(heads.length * groups.size);
  const columns = [...groups].map(([name, rows]) => {
    const known = new Map(rows.map((row) => [down.values[row], cells.values[row]]));
    return { name: String(name), type: cells.type, values: heads.map((head) => known.get(head) ?? (emptyValue === "zero" ? 0 : null)) };
  });
  return [{ query: "", columns: [{ name: `${rowField}\\${columnField}`, type: down.type, values: heads }, ...columns] }];
}

/** @type {Transformation} */
function labels_to_fields(frames, { mode = "columns", keepLabels, valueLabel }) {
  if (mode !== "columns") unsupported(`labelsToFields in the mode ${text(mode)}`);
  const kept = (/** @type {Column} */ { labels }) => Object.entries(labels ?? {}).filter(([name]) => !list(keepLabels).length || keepLabels.includes(name));
  return with_columns(frames, (columns, frame) => {
    const bare = columns.map((column) => (column.labels ? { name: kept(column).find(([name]) => name === valueLabel)?.[1] ?? column.name, type: column.type, values: column.values } : column));
    const labels = new Map(columns.flatMap(kept).filter(([name]) => name !== valueLabel).map((pair) => [JSON.stringify(pair), pair]));
    return [...bare, ...[...labels.values()].map(([name, value]) => new_column(name, rows_of(frame).map(() => value)))];
  });
}

/** @type {Transformation} */
function reduce(frames, { mode = "seriesToRows", reducers = ["max"], labelsToFields, includeTimeField, fields }) {
  const calculations = list(reducers).map((id) => calculation(text(id)));
  if (fields) unsupported("reduce for selected fields");
  if (mode === "reduceFields") {
    const one = (/** @type {Column} */ column) =>
      calculations.map(({ name, of }) => ({ ...column, title: calculations.length > 1 ? `${title_of(column)} ${name}` : column.title, values: [of(column.values)] }));
    return with_columns(frames, (columns) => columns.filter(({ type }) => type !== "time" || includeTimeField).flatMap(one));
  }
  const all = frames.flatMap(({ columns }) => columns.filter(({ type }) => type !== "time"));
  const names = labelsToFields ? [...new Set(all.flatMap(({ labels }) => Object.keys(labels ?? {})))] : [];
  const labels = names.map((name) => new_column(name, all.map((column) => column.labels?.[name] ?? null)));
  const results = calculations.map(({ name, of }) => new_column(name, all.map(({ values }) => of(values))));
  return [{ query: "", columns: [new_column("Field", all.map(labelsToFields ? ({ name }) => name : title_of)), ...labels, ...results] }];
}

/** @type {Transformation} */
function series_to_rows(frames) {
  if (!frames.every(time_of)) return frames;
  const samples = frames.flatMap((frame) =>
    frame.columns.filter(({ type }) => type !== "time").flatMap((column) => column.values.map((value, row) => ({ at: time_of(frame)?.values[row] ?? null, name: title_of(column), value }))));
  /** @type {Column} */
  const time = { name: "Time", type: "time", values: samples.map(({ at }) => at) };
  return [sort_rows({ query: "", columns: [time, new_column("Metric", samples.map(({ name }) => name)), new_column("Value", samples.map(({ value }) => value))] }, time, true)];
}

/** Makes a table of each query, with a row for each series: its labels, and a calculation over its samples. @type {Transformation} */
function time_series_table(frames, options) {
  const is_series = (/** @type {Frame} */ frame) => Boolean(time_of(frame)) && frame.columns.some(({ labels }) => labels);
  const tables = [...new Set(frames.filter(is_series).map(({ query }) => query))].map((query) => {
    const all = frames.filter((frame) => frame.query === query && is_series(frame)).flatMap(({ columns }) => columns.filter(({ type }) => type === "number"));
    const names = [...new Set(all.flatMap(({ labels }) => Object.keys(labels ?? {})))];
    const { of } = calculation(text(entry(options, query)?.stat) || "lastNotNull");

    const labels = names.map((name) => new_column(name, all.map((column) => column.labels?.[name] ?? "")));
    return { query, columns: [...labels, new_column(`Trend #${query}`, all.map(({ values }) => of(values)))] };
  });
  return [...frames.filter((frame) => !is_series(frame)), ...tables];
}

/** @type {Record<string, (a: number, b: number) => number>} */
const OPERATORS = { "+": (a, b) => a + b, "-": (a, b) => a - b, "*": (a, b) => a * b, "/": (a, b) => a / b };

/**
 * Returns the column that a binary operation gives; none if the frame lacks an operand.
 * @param {Frame} frame
 * @param {any} options
 */
function binary_column(frame, { left, operator = "+", right }) {
  const operate = entry(OPERATORS, operator) ?? unsupported(`the operator ${text(operator)}`);
  // An operand is a name or a number: as text, or since Grafana 11 in an object.
  const names = [left, right].map((side) => (side?.matcher && side.matcher.id !== "byName" ? unsupported("calculateField on all fields") : text(side) || text(side?.matcher?.options ?? side?.fixed)));
  const [a, b] = names.map((name) => column_named(frame, name)?.values ?? (finite(name) === undefined ? undefined : rows_of(frame).map(() => Number(name))));
  const result = (/** @type {Value} */ x, /** @type {Value} */ y = null) => (x === null || y === null ? null : (finite(operate(Number(x), Number(y))) ?? null));
  return a && b && new_column(names.join(` ${operator} `), a.map((value, row) => result(value, b[row])));
}

/**
 * @param {Frame} frame
 * @param {any} options
 */
function reduced_column(frame, { reducer = "sum", include, nullValueMode }) {
  const { name, of } = calculation(text(reducer));
  const inputs = frame.columns.filter((column) => (list(include).length ? list(include).some((one) => is_named(column, one)) : column.type === "number"));
  return new_column(name, rows_of(frame).map((row) => of(inputs.map(({ values }) => values[row] ?? (nullValueMode === "null as zero" ? 0 : null)))));
}

/** @type {Transformation} */
function calculate_field(frames, { mode = "reduceRow", binary, reduce: row_options, alias, replaceFields, timeSeries }) {
  if (mode !== "reduceRow" && mode !== "binary") unsupported(`calculateField in the mode ${text(mode)}`);
  return with_columns(timeSeries !== false && frames.every(time_of) ? join(frames, {}) : frames, (columns, frame) => {
    const made = mode === "binary" ? binary_column(frame, binary ?? {}) : reduced_column(frame, row_options ?? {});
    if (!made) return columns;
    const kept = replaceFields ? columns.filter((column) => column === time_of(frame) && timeSeries !== false) : columns;
    return [...kept, { ...made, name: text(alias) || made.name }];
  });
}

/** @type {(test: (value: number, options: any) => boolean) => (value: Value, options: any) => boolean} */
const if_number = (test) => (value, options) => finite(value) !== undefined && test(Number(value), options);
/** @type {(value: Value, options: any) => boolean} */
const equals = (value, options) => (typeof value === "number" ? value === finite(options.value) : value === text(options.value));

/** @type {Record<string, (value: Value, options: any) => boolean>} */
const CONDITIONS = {
  isNull: (value) => value === null,
  isNotNull: (value) => value !== null,
  equal: equals,
  notEqual: (value, options) => !equals(value, options),
  greater: if_number((value, options) => value > Number(options.value)),
  greaterOrEqual: if_number((value, options) => value >= Number(options.value)),
  lower: if_number((value, options) => value < Number(options.value)),
  lowerOrEqual: if_number((value, options) => value <= Number(options.value)),
  between: if_number((value, { from, to }) => value > Number(from) && value < Number(to)),
  regex: (value, options) => (typeof value === "number" ? unsupported("a regular expression on numbers") : Boolean(match(new RegExp(text(options.value)), text(value)))),
};

/** @type {Transformation} */
function filter_by_value(frames, { filters, type = "include", match: quantifier = "any" }) {
  if (!objects(filters).length) return frames;
  // Grafana's versions disagree about this case.
  if (frames.length > 1) unsupported("filterByValue on several series or tables");
  return frames.map((frame) => {
    const tests = objects(filters).map(({ fieldName, config }) => {
      const [column, holds] = [column_named(frame, fieldName), entry(CONDITIONS, config?.id) ?? unsupported(`the condition ${text(config?.id)}`)];
      return (/** @type {number} */ row) => Boolean(column && holds(column.values[row] ?? null, config.options ?? {}));
    });
    return pick_rows(frame, rows_of(frame).filter((row) => tests[quantifier === "all" ? "every" : "some"]((test) => test(row)) === (type === "include")));
  });
}

/** @type {(frame: Frame, queries: unknown) => boolean} */
const is_from = ({ query }, queries) => Boolean(match(pattern(text(queries)), query));

/** @type {Record<string, Transformation>} */
const TRANSFORMATIONS = {
  calculateField: calculate_field,
  filterByRefId: (frames, { include, exclude }) => frames.filter((frame) => (!include || is_from(frame, include)) && !(exclude && is_from(frame, exclude))),
  filterByValue: filter_by_value,
  filterFieldsByName: filter_fields,
  groupBy: group_by,
  groupingToMatrix: grouping_to_matrix,
  joinByField: join,
  labelsToFields: labels_to_fields,
  limit: (frames, { limitField }) => frames.map((frame) => pick_rows(frame, Number(limitField) < 0 ? rows_of(frame).slice(Number(limitField)) : rows_of(frame).slice(0, finite(limitField) ?? 10))),
  merge,
  organize,
  reduce,
  renameByRegex: rename_by_regex,
  seriesToColumns: join,
  seriesToRows: series_to_rows,
  sortBy: (frames, { sort }) => frames.map((frame) => sort_rows(frame, column_named(frame, sort?.[0]?.field), Boolean(sort?.[0]?.desc))),
  timeSeriesTable: time_series_table,
};

/** Returns why a panel's transformations cannot be applied to any data, or nothing. @param {import("./grafana.js").Panel} panel */
export function transformation_problem({ transformations }) {
  const unknown = transformations.find(({ id }) => !entry(TRANSFORMATIONS, id));
  return unknown ? `the transformation ${text(unknown.id)} is not supported` : "";
}

/**
 * Applies a panel's transformations in order. Must run inside `with_patterns`.
 * @param {import("./grafana.js").Panel} panel
 * @param {Frame[]} input
 */
export function transform({ transformations }, input) {
  return transformations.reduce((frames, { id, options, filter }) => {
    const apply = entry(TRANSFORMATIONS, id) ?? unsupported(`the transformation ${text(id)}`);
    if (filter?.options && filter.id !== "byRefId") unsupported(`the filter ${text(filter.id)} of a transformation`);
    const chosen = frames.filter((frame) => !filter?.options || is_from(frame, filter.options));
    if (!chosen[0]) return frames;
    const [rest, position] = [chosen.length === frames.length ? [] : frames.filter((frame) => !chosen.includes(frame)), frames.indexOf(chosen[0])];
    return [...rest.slice(0, position), ...apply(chosen, options ?? {}), ...rest.slice(position)];
  }, input);
}
