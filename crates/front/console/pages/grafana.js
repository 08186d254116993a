// @ts-check
// Reads Grafana's dashboard JSON, in its current and legacy forms, into the model that the panels draw.

/**
 * A field's display options, as in Grafana's `fieldConfig.defaults`.
 * @typedef {{unit?: string, decimals?: number, min?: number, max?: number, displayName?: string, noValue?: string,
 *   prefix?: string, suffix?: string, mappings?: any[], color?: {mode?: string, fixedColor?: string},
 *   thresholds?: {mode?: string, steps?: {value?: number | null, color?: string}[]}, custom?: any}} Field
 * @typedef {{matcher?: {id?: string, options?: any}, properties?: {id: string, value?: any}[]}} Override
 * @typedef {{id: string, expr: string, legend: string, instant: boolean, is_table: boolean, is_histogram: boolean, is_logql: boolean,
 *   interval: string}} Target
 * @typedef {{id: string, options?: any, filter?: {id?: string, options?: any}}} Transformation
 * `problem`: why it cannot be drawn; empty if it can. `differences`: its options that change what Grafana shows, and are not obeyed.
 * `pointer`: where it is in the dashboard's JSON. `is_logql`: whether its first query is in LogQL.
 * @typedef {{pointer: string, is_logql: boolean, kind: string, title: string, description: string, problem: string, differences: string[], x: number, y: number, w: number, h: number,
 *   targets: Target[], field: Field, overrides: Override[], options: any, transformations: Transformation[], repeat: string}} Panel
 * @typedef {{title: string, collapsed: boolean, repeat: string, panels: Panel[]}} Row
 */

export const COLUMNS = 24;
export const HEIGHT_MAX = 40;
/** The height of a grid unit in Grafana, in pixels. */
const UNIT_PX = 38;
/** The types of panels that are drawn, with their names in the editor. @type {Record<string, string>} */
export const KINDS = {
  timeseries: "Time series",
  stat: "Stat",
  gauge: "Gauge",
  bargauge: "Bar gauge",
  barchart: "Bar chart",
  table: "Table",
  heatmap: "Heatmap",
  "state-timeline": "State timeline",
  "status-history": "Status history",
  logs: "Logs",
  text: "Text",
};
/** The types whose queries always cover the whole time range. */
const OVER_TIME = ["timeseries", "heatmap", "state-timeline", "status-history"];
/** The transformations that stand for a legacy table's `transform`. @type {Record<string, string>} */
const LEGACY_TRANSFORMS = { table: "merge", timeseries_to_rows: "seriesToRows", timeseries_to_columns: "joinByField", timeseries_aggregations: "reduce" };
/** @type {Record<string, string>} */
const LEGACY_CALCS = { avg: "mean", current: "lastNotNull", total: "sum", name: "lastNotNull" };

/** The items of an array; none if it is not one. @param {unknown} value @returns {any[]} */
export const list = (value) => (Array.isArray(value) ? value : []);

/** The objects in an array. @param {unknown} value */
export const objects = (value) => list(value).filter((one) => one && typeof one === "object");

/** @param {unknown} value */
export const text = (value) => (typeof value === "string" || typeof value === "number" ? String(value) : "");

/** A number, which legacy panels may store as text. @param {unknown} value */
export const finite = (value) => (text(value).trim() !== "" && Number.isFinite(Number(value)) ? Number(value) : undefined);

/**
 * Compiles `/pattern/flags`, or a pattern that must match a whole name. Only `patterns.js` may run it.
 * @param {string} source
 * @param {boolean} replaces whether the flag `g` counts
 */
export function pattern(source, replaces = false) {
  const [, body, flags] = /^\/(.*)\/([gimsu]*)$/s.exec(source) ?? [];
  return body === undefined ? new RegExp(`^(?:${source})$`) : new RegExp(body, replaces ? flags : flags?.replace("g", ""));
}

/**
 * An override for the series that a legacy alias names.
 * @param {unknown} alias
 * @param {Record<string, unknown>} properties those that are `undefined` are left out
 * @returns {Override}
 */
function override(alias, properties) {
  const all = Object.entries(properties).flatMap(([id, value]) => (value === undefined ? [] : [{ id, value }]));
  return { matcher: { id: text(alias).startsWith("/") ? "byRegexp" : "byName", options: text(alias) }, properties: all };
}

/**
 * @param {unknown[]} limits
 * @param {unknown} colors one more than the limits
 */
function legacy_thresholds(limits, colors) {
  const steps = [null, ...limits.map(finite).filter((limit) => limit !== undefined)];
  return { steps: steps.map((value, i) => ({ value, color: Array.isArray(colors) ? text(colors[i]) : "" })) };
}

/** @param {any} raw */
function from_graph(raw) {
  const [left = {}, right = {}] = objects(raw.yaxes);
  const lines = objects(raw.thresholds).map(({ value, colorMode }) => ({ value: finite(value), color: colorMode === "warning" ? "orange" : "red" }));
  const stacking = (/** @type {unknown} */ stack) => ({ mode: !stack ? "none" : raw.percentage ? "percent" : "normal", group: typeof stack === "string" ? stack : "A" });
  const scale = (/** @type {any} */ axis) => ({ type: axis.logBase > 1 ? "log" : "linear" });
  const custom = { stacking: stacking(raw.stack), fillOpacity: 10 * (raw.fill ?? 0), thresholdsStyle: { mode: "line" }, scaleDistribution: scale(left), drawStyle: raw.bars ? "bars" : "line" };
  const defaults = { unit: left.format ?? raw.y_formats?.[0] ?? "short", min: left.min, max: left.max, decimals: raw.decimals, custom, thresholds: { steps: lines } };
  const on_right = { unit: right.format, min: right.min ?? null, max: right.max ?? null, "custom.axisPlacement": "right", "custom.scaleDistribution": scale(right) };
  const own = objects(raw.seriesOverrides).map((one) => override(one.alias, {
    ...(one.yaxis === 2 ? on_right : {}),
    "custom.transform": one.transform,
    "custom.stacking": one.stack === undefined ? undefined : stacking(one.stack),
    "custom.drawStyle": one.bars === undefined ? undefined : one.bars ? "bars" : "line",
    "custom.fillOpacity": one.fill === undefined ? undefined : 10 * one.fill,
    "custom.hideFrom": one.hiddenSeries || one.legend === false ? { viz: Boolean(one.hiddenSeries), legend: true } : undefined,
  }));
  const overrides = [...objects(raw.fieldConfig?.overrides), ...own];
  return { type: raw.xaxis?.mode && raw.xaxis.mode !== "time" ? `graph by ${raw.xaxis.mode}` : "timeseries", fieldConfig: { defaults, overrides }, options: {} };
}

/** @param {any} raw */
function from_singlestat(raw) {
  const mappings = raw.mappingType === 2 ? objects(raw.rangeMaps) : objects(raw.valueMaps);
  const is_gauge = Boolean(raw.gauge?.show);
  const thresholds = legacy_thresholds(text(raw.thresholds).split(","), raw.colors);
  const limits = is_gauge ? { min: raw.gauge.minValue, max: raw.gauge.maxValue } : {};
  const defaults = { unit: raw.format, decimals: raw.decimals, prefix: raw.prefix, suffix: raw.postfix, mappings, thresholds, ...limits };
  const calc = text(raw.valueName) || "avg";
  const options = {
    reduceOptions: { calcs: [LEGACY_CALCS[calc] ?? calc], fields: objects(raw.targets).some(({ format }) => format === "table") ? text(raw.tableColumn) : "" },
    textMode: calc === "name" ? "name" : "auto",
    colorMode: raw.colorBackground || raw.colorValue ? "value" : "none",
    graphMode: raw.sparkline?.show ? "area" : "none",
  };
  return { type: is_gauge ? "gauge" : "stat", fieldConfig: { defaults }, options };
}

/** @param {any} raw */
function from_old_table(raw) {
  // The first style that matches wins, and the last override.
  const overrides = objects(raw.styles).reverse().map((style) => {
    const is_number = style.type === "number";
    const properties = { displayName: style.alias || undefined, unit: is_number ? style.unit : undefined, decimals: is_number ? style.decimals : undefined };
    return override(style.pattern, { ...properties, "custom.hidden": style.type === "hidden" });
  });
  const reducers = objects(raw.columns).map(({ value }) => LEGACY_CALCS[value] ?? value);
  const own = raw.transform ? [{ id: LEGACY_TRANSFORMS[raw.transform] ?? raw.transform, options: { reducers } }] : [];
  return { type: "table", fieldConfig: { overrides }, options: {}, transformations: [...objects(raw.transformations), ...own] };
}

/** Returns whether a panel keeps its unit and its thresholds outside `fieldConfig`. @param {any} raw */
export const is_legacy = (raw) =>
  ["graph", "singlestat", "table-old", "grafana-piechart-panel"].includes(raw.type) || Boolean(raw.type === "table" ? raw.styles : raw.options?.fieldOptions && !raw.fieldConfig);

/** Converts a legacy panel's options to the current form. @param {any} raw */
export function upgrade(raw) {
  if (raw.type === "heatmap" && raw.dataFormat && raw.options?.calculate === undefined) {
    return { ...raw, options: { calculate: raw.dataFormat !== "tsbuckets", yAxis: { unit: raw.yAxis?.format }, ...raw.options } };
  }
  if (raw.type === "graph") return { ...raw, ...from_graph(raw) };
  if (raw.type === "singlestat") return { ...raw, ...from_singlestat(raw) };
  if (raw.type === "table-old" || (raw.type === "table" && raw.styles)) return { ...raw, ...from_old_table(raw) };
  // A pie chart's slices are drawn as bars.
  if (raw.type === "piechart") return { ...raw, type: "bargauge" };
  if (raw.type === "grafana-piechart-panel") return { ...raw, ...from_singlestat({ format: raw.format, valueName: raw.valueName }), type: "bargauge" };
  if (raw.type === "text") return { ...raw, options: { content: raw.options?.content ?? raw.content } };
  // Grafana 6 kept a gauge's field options here.
  const old = raw.options?.fieldOptions;
  if (!old || raw.fieldConfig) return raw;
  const steps = old.defaults?.thresholds ?? old.thresholds;
  const defaults = { ...old.defaults, thresholds: Array.isArray(steps) ? { steps } : steps };
  return { ...raw, fieldConfig: { defaults }, options: { reduceOptions: { calcs: old.calcs } } };
}

/**
 * Returns why a panel cannot be drawn, or nothing.
 * @param {any} raw
 * @param {any[]} targets
 */
function problem_of(raw, targets) {
  if (raw.libraryPanel && !raw.type) return "library panels are not supported";
  if (!Object.hasOwn(KINDS, raw.type)) return `the panel type ${text(raw.type) || "(none)"} is not supported`;
  if (raw.type === "text") return "";
  const sources = [raw, ...targets].map(({ datasource }) => text(datasource?.type));
  const foreign = sources.find((type) => type && !/prometheus|victoria|^loki$|^datasource$|^\$/.test(type));
  if (foreign) return `the data source ${foreign} is not supported`;
  return targets.some(({ expr }) => text(expr).trim()) ? "" : "it has no query";
}

/**
 * @param {any} raw
 * @param {any[]} targets
 */
function differences_of(raw, targets) {
  const is_graph = OVER_TIME.includes(raw.type);
  const all = [
    raw.timeFrom && `its own time range of ${text(raw.timeFrom)} is ignored`,
    raw.timeShift && `its time shift of ${text(raw.timeShift)} is ignored`,
    is_graph && targets.some(({ instant, range }) => instant && !range) && "an instant query is drawn for the whole range",
    raw.type === "table" && (raw.options?.footer?.show || raw.fieldConfig?.defaults?.custom?.footer?.reducers?.length) && "its footer is not calculated",
  ];
  return raw.type === "text" ? [] : all.filter((one) => typeof one === "string" && one !== "");
}

/** Returns whether a query is in LogQL. Old dashboards give only the name of a data source. @type {(raw: any, target: any) => boolean} */
function is_logql(raw, target) {
  const source = target?.datasource ?? raw.datasource;
  return raw.type === "logs" || text(source?.type ?? source).toLowerCase() === "loki";
}

/**
 * @param {any} source
 * @param {any} position
 * @param {string} pointer
 * @returns {Panel}
 */
function read_panel(source, position, pointer) {
  const raw = upgrade(source);
  const targets = objects(raw.targets).filter(({ hide }) => !hide);
  const transformations = objects(raw.transformations).filter(({ disabled, topic }) => !disabled && (topic ?? "series") === "series");
  const within = (/** @type {unknown} */ value, /** @type {number} */ low, /** @type {number} */ high) => Math.min(high, Math.max(low, Math.round(finite(value) ?? low)));
  const w = within(position?.w ?? COLUMNS / 2, 1, COLUMNS);
  return {
    pointer,
    is_logql: is_logql(raw, targets[0]),
    kind: text(raw.type),
    title: text(raw.title ?? raw.libraryPanel?.name),
    description: text(raw.description),
    problem: problem_of(raw, targets),
    differences: differences_of(raw, targets),
    x: within(position?.x, 0, COLUMNS - w),
    y: finite(position?.y) ?? 0,
    w,
    h: within(position?.h ?? 8, 2, HEIGHT_MAX),
    targets: targets.filter(({ expr }) => text(expr).trim()).map((target, i) => ({
      id: text(target.refId) || String.fromCharCode(65 + i),
      expr: text(target.expr),
      legend: target.legendFormat === "__auto" ? "" : text(target.legendFormat),
      instant: (target.queryType === "instant" || (Boolean(target.instant) && !target.range)) && !OVER_TIME.includes(raw.type),
      is_table: target.format === "table",
      is_histogram: target.format === "heatmap",
      is_logql: is_logql(raw, target),
      interval: text(target.interval) || text(raw.interval),
    })),
    field: raw.fieldConfig?.defaults ?? {},
    overrides: objects(raw.fieldConfig?.overrides),
    options: raw.options ?? {},
    transformations,
    repeat: text(raw.repeat),
  };
}

/** Returns the objects in an array, each with its JSON pointer. @type {(all: unknown, pointer: string) => {raw: any, pointer: string}[]} */
const located = (all, pointer) => list(all).flatMap((raw, i) => (raw && typeof raw === "object" ? [{ raw, pointer: `${pointer}/${i}` }] : []));

/** Reads a row from before Grafana 5, whose panels flow in twelve columns. @type {(found: {raw: any, pointer: string}) => Row} */
function read_legacy_row({ raw: row, pointer: row_pointer }) {
  let used = 0;
  const panels = located(row.panels, `${row_pointer}/panels`).map(({ raw, pointer }) => {
    const w = Math.min(COLUMNS, Math.round(2 * (finite(raw.span) ?? 6)));
    if ((used % COLUMNS) + w > COLUMNS) used += COLUMNS - (used % COLUMNS);
    const position = { x: used % COLUMNS, y: Math.floor(used / COLUMNS), w, h: (parseInt(text(raw.height ?? row.height)) || 250) / UNIT_PX };
    used += w;
    return read_panel(raw, position, pointer);
  });
  return { title: row.showTitle || row.collapse ? text(row.title) || "Row" : "", collapsed: Boolean(row.collapse), repeat: text(row.repeat), panels };
}

/**
 * Fills in the `__inputs` of a dashboard that was exported for sharing, with the values that Grafana would suggest.
 * A data source that an input or a variable stands for gets its type.
 * @param {any} dashboard
 */
export function with_inputs(dashboard) {
  const inputs = new Map(objects(dashboard.__inputs).map((input) => [`\${${text(input.name)}}`, input]));
  const constant = (/** @type {string} */ reference) => (inputs.get(reference)?.type === "constant" ? text(inputs.get(reference).value) : reference);
  const sources = objects(dashboard.templating?.list).filter(({ type }) => type === "datasource");
  const plugins = new Map([...sources.map(({ name, query }) => [name, query]), ...[...inputs.values()].map(({ name, pluginId }) => [name, pluginId])].map(([name, plugin]) => [text(name), text(plugin)]));
  const fill = (/** @type {string} */ key, /** @type {unknown} */ value) => {
    if (typeof value !== "string") return value;
    const plugin = key === "datasource" && value.startsWith("$") && plugins.get(value.replace(/[${}]/g, ""));
    return plugin ? { type: plugin } : value.replace(/\$\{[\w-]+\}/g, constant);
  };
  return plugins.size ? JSON.parse(JSON.stringify(dashboard), fill) : dashboard;
}

/**
 * Returns a dashboard's rows. The panels before the first row are in one without a title.
 * @param {any} dashboard
 * @returns {Row[]}
 */
export function read_rows(dashboard) {
  /** @type {Row[]} */
  const rows = [{ title: "", collapsed: false, repeat: "", panels: [] }];
  // Grafana saves the copies of a repeated panel too.
  const in_order = (/** @type {any} */ parent, at = "") => {
    const originals = located(parent.panels, `${at}/panels`).filter(({ raw }) => !raw.repeatPanelId);
    return originals.sort(({ raw: a }, { raw: b }) => (a.gridPos?.y ?? 0) - (b.gridPos?.y ?? 0) || (a.gridPos?.x ?? 0) - (b.gridPos?.x ?? 0));
  };
  for (const { raw, pointer } of in_order(dashboard)) {
    if (raw.type !== "row") {
      rows.at(-1)?.panels.push(read_panel(raw, raw.gridPos, pointer));
      continue;
    }
    const panels = in_order(raw, pointer).map((one) => read_panel(one.raw, one.raw.gridPos, one.pointer));
    rows.push({ title: text(raw.title) || "Row", collapsed: Boolean(raw.collapsed), repeat: text(raw.repeat), panels });
  }
  return [...rows, ...located(dashboard.rows, "/rows").map(read_legacy_row)].filter(({ panels }) => panels.length);
}
