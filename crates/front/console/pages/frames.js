// @ts-check
// Query results as Grafana's data frames, on which transformations and panels work, and the calculations on their columns.

/**
 * `null` is a missing value. Times are milliseconds since 1970.
 * @typedef {number | string | null} Value
 * `legend`: the name that the query gives it. `title`: the name that a transformation gives it.
 * @typedef {{name: string, type: "time" | "number" | "string", values: Value[], labels?: Record<string, string>, legend?: string, title?: string}} Column
 * `query`: the ID of its query; empty once several are combined.
 * @typedef {{query: string, columns: Column[]}} Frame
 * @typedef {import("./graph.js").Line & {name: string, target: import("./grafana.js").Target}} Result
 */

/** @param {Column} column */
export const title_of = ({ title, legend, name }) => title ?? legend ?? name;

/**
 * Returns whether a dashboard means this column by a name. The values of any series also go by `Value`.
 * @param {Column} column
 * @param {unknown} name
 */
export const is_named = (column, name) => name === title_of(column) || name === column.name || (name === "Value" && column.labels?.["__name__"] === column.name);

/** @param {Frame} frame */
export const time_of = ({ columns }) => columns.find(({ type }) => type === "time");

/** Returns a column's numbers with their times in seconds, oldest first. @type {(frame: Frame, column: Column) => [number, number][]} */
export function points_of(frame, { values }) {
  const times = time_of(frame)?.values ?? [];
  /** @type {[number, number][]} */
  const points = values.flatMap((value, row) => (typeof value === "number" && typeof times[row] === "number" ? [[times[row] / 1000, value]] : []));
  return points.sort((a, b) => a[0] - b[0]);
}

/** The indexes of a frame's rows. @param {Frame} frame */
export const rows_of = ({ columns }) => [...(columns[0]?.values.keys() ?? [])];

/**
 * @param {Frame} frame
 * @param {number[]} rows
 * @returns {Frame}
 */
export const pick_rows = (frame, rows) => ({ ...frame, columns: frame.columns.map((column) => ({ ...column, values: rows.map((row) => column.values[row] ?? null) })) });

/**
 * @param {string} name
 * @param {Value[]} values
 * @returns {Column}
 */
export const new_column = (name, values) => ({ name, type: values.some((value) => typeof value === "string") ? "string" : "number", values });

/**
 * Sorts the rows by a column. Missing values are the lowest.
 * @param {Frame} frame
 * @param {Column | undefined} column
 * @param {boolean} descending
 */
export function sort_rows(frame, column, descending) {
  if (!column) return frame;
  const compare = (/** @type {Value} */ a = null, /** @type {Value} */ b = null) => {
    if (a === null || b === null) return Number(b === null) - Number(a === null);
    return typeof a === "number" && typeof b === "number" ? a - b : String(a).localeCompare(String(b));
  };
  return pick_rows(frame, rows_of(frame).sort((a, b) => compare(column.values[a], column.values[b]) * (descending ? -1 : 1)));
}

/**
 * Returns a frame for each series, and then one for each query in the table format, with a row for each sample.
 * @param {Result[]} results
 * @param {import("./grafana.js").Target[]} targets
 * @returns {Frame[]}
 */
export function to_frames(results, targets) {
  /** @type {(points: [number, number][]) => Column} */
  const times = (points) => ({ name: "Time", type: "time", values: points.map(([at]) => at * 1000) });
  const series = results.filter(({ target }) => !target.is_table).map(({ target, metric, points, name }) => {
    const values = new_column(metric["__name__"] ?? "Value", points.map(([, value]) => value));
    return { query: target.id, columns: [times(points), { ...values, labels: metric, legend: name }] };
  });
  const table_targets = targets.filter(({ is_table }) => is_table);
  const tables = table_targets.flatMap(({ id }) => {
    const own = results.filter(({ target }) => target.is_table && target.id === id);
    if (!own.length) return [];
    const names = [...new Set(own.flatMap(({ metric }) => Object.keys(metric).sort()))];
    const labels = names.map((name) => new_column(name, own.flatMap(({ metric, points }) => points.map(() => metric[name] ?? ""))));
    const samples = own.flatMap(({ points }) => points);
    const values = new_column(table_targets.length > 1 ? `Value #${id}` : "Value", samples.map(([, value]) => value));
    const frame = { query: id, columns: [times(samples), ...labels, values] };
    return [sort_rows(frame, time_of(frame), false)];
  });
  return [...series, ...tables];
}

/** @param {number[]} numbers */
const sum = (numbers) => numbers.reduce((a, b) => a + b, 0);
/** @param {number[]} numbers */
const min = (numbers) => numbers.reduce((a, b) => Math.min(a, b));
/** @param {number[]} numbers */
const max = (numbers) => numbers.reduce((a, b) => Math.max(a, b));

/** @param {number[]} numbers */
function median(numbers) {
  const sorted = [...numbers].sort((a, b) => a - b);
  return ((sorted[(sorted.length - 1) >> 1] ?? 0) + (sorted[sorted.length >> 1] ?? 0)) / 2;
}

/** The increase of a counter that may be reset. @param {number[]} numbers */
const delta = (numbers) => sum(numbers.map((value, i) => (value >= (numbers[i - 1] ?? value) ? value - (numbers[i - 1] ?? value) : value)));

/** @type {(calculate: (numbers: number[]) => number) => (values: Value[]) => Value} */
const numeric = (calculate) => (values) => {
  const numbers = values.filter((value) => typeof value === "number");
  return numbers.length ? calculate(numbers) : null;
};

/** @param {Value[]} values */
const present = (values) => values.filter((value) => value !== null);

/** Grafana's calculations by ID, with the names that it gives their columns. @type {Record<string, [string, (values: Value[]) => Value | undefined]>} */
const CALCULATIONS = {
  last: ["Last", (values) => values.at(-1)],
  lastNotNull: ["Last *", (values) => present(values).at(-1)],
  first: ["First", (values) => values[0]],
  firstNotNull: ["First *", (values) => present(values)[0]],
  count: ["Count", (values) => present(values).length],
  distinctCount: ["Distinct count", (values) => new Set(present(values)).size],
  min: ["Min", numeric(min)],
  max: ["Max", numeric(max)],
  sum: ["Total", numeric(sum)],
  mean: ["Mean", numeric((numbers) => sum(numbers) / numbers.length)],
  median: ["Median", numeric(median)],
  range: ["Range", numeric((numbers) => max(numbers) - min(numbers))],
  diff: ["Difference", numeric((numbers) => (numbers.at(-1) ?? 0) - (numbers[0] ?? 0))],
  delta: ["Delta", numeric(delta)],
};

/** Returns a calculation. Throws if it is not supported. @param {string} id */
export function calculation(id) {
  const found = Object.hasOwn(CALCULATIONS, id) ? CALCULATIONS[id] : undefined;
  if (!found) throw new Error(`the calculation ${id} is not supported`);
  return { name: found[0], of: (/** @type {Value[]} */ values) => found[1](values) ?? null };
}

/** The highest number, and at least 0. @param {(Value | undefined)[]} values */
export const highest_of = (values) => max([0, ...values.filter((value) => typeof value === "number")]);
