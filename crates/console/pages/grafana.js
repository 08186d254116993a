// @ts-check
// Reads Grafana's dashboard JSON, in its current and legacy forms, into the model that the panels draw.

/**
 * A field's display options, as in Grafana's `fieldConfig.defaults`.
 * @typedef {{unit?: string, decimals?: number, min?: number, max?: number, displayName?: string, noValue?: string,
 *   prefix?: string, suffix?: string, mappings?: any[], color?: {mode?: string, fixedColor?: string},
 *   thresholds?: {mode?: string, steps?: {value?: number | null, color?: string}[]}, custom?: any}} Field
 * @typedef {{matcher?: {id?: string, options?: any}, properties?: {id: string, value?: any}[]}} Override
 * @typedef {{id: string, expr: string, legend: string, instant: boolean, is_table: boolean, interval: string}} Target
 * `problem`: why it cannot be drawn; empty if it can.
 * @typedef {{kind: string, title: string, description: string, problem: string, x: number, y: number, w: number, h: number,
 *   targets: Target[], field: Field, overrides: Override[], options: any, transformations: {id: string, options?: any}[],
 *   repeat: string}} Panel
 * @typedef {{title: string, collapsed: boolean, repeat: string, panels: Panel[]}} Row
 */

export const COLUMNS = 24;
const HEIGHT_MAX = 40;
/** The height of a grid unit in Grafana, in pixels. */
const UNIT_PX = 38;
const KINDS = ["timeseries", "stat", "gauge", "bargauge", "table", "text"];
/** Transformations that only select or rename fields, or whose effect is what a table does anyway. */
const TRANSFORMATIONS = ["organize", "filterFieldsByName", "renameByRegex", "merge", "joinByField", "seriesToColumns", "labelsToFields", "sortBy"];
/** @type {Record<string, string>} */
const LEGACY_CALCS = { avg: "mean", current: "lastNotNull", total: "sum", name: "lastNotNull" };

/** The objects in an array; none if it is not one. @param {unknown} value @returns {any[]} */
export const objects = (value) => (Array.isArray(value) ? value.filter((one) => one && typeof one === "object") : []);

/** @param {unknown} value */
export const text = (value) => (typeof value === "string" || typeof value === "number" ? String(value) : "");

/** A number, which legacy panels may store as text. @param {unknown} value */
export const finite = (value) => (text(value).trim() !== "" && Number.isFinite(Number(value)) ? Number(value) : undefined);

/**
 * Compiles `/pattern/flags`, or a pattern that must match a whole name. Only `patterns.js` may run it.
 * @param {string} source
 */
export function pattern(source) {
  const [, body, flags] = /^\/(.*)\/([gimsu]*)$/s.exec(source) ?? [];
  return body === undefined ? new RegExp(`^(?:${source})$`) : new RegExp(body, flags?.replace("g", ""));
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
  const custom = { stacking: { mode: !raw.stack ? "none" : raw.percentage ? "percent" : "normal" }, fillOpacity: 10 * (raw.fill ?? 0), thresholdsStyle: { mode: "line" } };
  const defaults = { unit: left.format ?? raw.y_formats?.[0] ?? "short", min: left.min, max: left.max, decimals: raw.decimals, custom, thresholds: { steps: lines } };
  const overrides = objects(raw.seriesOverrides).map((one) => {
    const stacking = one.stack === false ? { mode: "none" } : undefined;
    return override(one.alias, { unit: one.yaxis === 2 ? right.format : undefined, "custom.transform": one.transform, "custom.stacking": stacking });
  });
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
    reduceOptions: { calcs: [LEGACY_CALCS[calc] ?? calc], fields: text(raw.tableColumn) },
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
  return { type: "table", fieldConfig: { overrides }, options: {} };
}

/** Converts a legacy panel's options to the current form. @param {any} raw */
function upgrade(raw) {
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
 * @param {any[]} transformations
 */
function problem_of(raw, targets, transformations) {
  if (raw.libraryPanel && !raw.type) return "library panels are not supported";
  if (!KINDS.includes(raw.type)) return `the panel type ${text(raw.type) || "(none)"} is not supported`;
  if (raw.type === "text") return "";
  const sources = [raw, ...targets].map(({ datasource }) => text(datasource?.type));
  const foreign = sources.find((type) => type && !/prometheus|victoria|^datasource$|^\$/.test(type));
  if (foreign) return `the data source ${foreign} is not supported`;
  if (!targets.some(({ expr }) => text(expr).trim())) return "it has no PromQL query";
  const unknown = transformations.find(({ id }) => !TRANSFORMATIONS.includes(id));
  return unknown ? `the transformation ${text(unknown.id)} is not supported` : "";
}

/**
 * @param {any} source
 * @param {any} position
 * @returns {Panel}
 */
function read_panel(source, position) {
  const raw = upgrade(source);
  const targets = objects(raw.targets).filter(({ hide }) => !hide);
  const transformations = objects(raw.transformations).filter(({ disabled }) => !disabled);
  const within = (/** @type {unknown} */ value, /** @type {number} */ low, /** @type {number} */ high) => Math.min(high, Math.max(low, Math.round(finite(value) ?? low)));
  const w = within(position?.w ?? COLUMNS / 2, 1, COLUMNS);
  return {
    kind: text(raw.type),
    title: text(raw.title ?? raw.libraryPanel?.name),
    description: text(raw.description),
    problem: problem_of(raw, targets, transformations),
    x: within(position?.x, 0, COLUMNS - w),
    y: finite(position?.y) ?? 0,
    w,
    h: within(position?.h ?? 8, 2, HEIGHT_MAX),
    targets: targets.filter(({ expr }) => text(expr).trim()).map((target, i) => ({
      id: text(target.refId) || String.fromCharCode(65 + i),
      expr: text(target.expr),
      legend: target.legendFormat === "__auto" ? "" : text(target.legendFormat),
      instant: Boolean(target.instant) && !target.range && raw.type !== "timeseries",
      is_table: target.format === "table",
      interval: text(target.interval) || text(raw.interval),
    })),
    field: raw.fieldConfig?.defaults ?? {},
    overrides: objects(raw.fieldConfig?.overrides),
    options: raw.options ?? {},
    transformations,
    repeat: text(raw.repeat),
  };
}

/** Reads a row from before Grafana 5, whose panels flow in twelve columns. @param {any} row @returns {Row} */
function read_legacy_row(row) {
  let used = 0;
  const panels = objects(row.panels).map((raw) => {
    const w = Math.min(COLUMNS, Math.round(2 * (finite(raw.span) ?? 6)));
    if ((used % COLUMNS) + w > COLUMNS) used += COLUMNS - (used % COLUMNS);
    const position = { x: used % COLUMNS, y: Math.floor(used / COLUMNS), w, h: (parseInt(text(raw.height ?? row.height)) || 250) / UNIT_PX };
    used += w;
    return read_panel(raw, position);
  });
  return { title: row.showTitle || row.collapse ? text(row.title) || "Row" : "", collapsed: Boolean(row.collapse), repeat: text(row.repeat), panels };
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
  const in_order = (/** @type {unknown} */ all) => {
    const originals = objects(all).filter((raw) => !raw.repeatPanelId);
    return originals.sort((a, b) => (a.gridPos?.y ?? 0) - (b.gridPos?.y ?? 0) || (a.gridPos?.x ?? 0) - (b.gridPos?.x ?? 0));
  };
  for (const raw of in_order(dashboard.panels)) {
    if (raw.type !== "row") rows.at(-1)?.panels.push(read_panel(raw, raw.gridPos));
    else rows.push({ title: text(raw.title) || "Row", collapsed: Boolean(raw.collapsed), repeat: text(raw.repeat), panels: in_order(raw.panels).map((one) => read_panel(one, one.gridPos)) });
  }
  return [...rows, ...objects(dashboard.rows).map(read_legacy_row)].filter(({ panels }) => panels.length);
}
