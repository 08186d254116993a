// @ts-check
// The settings that the editor shows, read from and written to a panel's JSON. A write keeps the options that it does not concern.

import { finite, is_legacy, objects, text, upgrade } from "./grafana.js";

/** @typedef {"" | "below" | "from" | "other"} Goodness which values are green, while the others are red; `other` stands for any further thresholds */

const [GOOD, BAD] = ["green", "red"];
/** The options of legacy panels that `upgrade` has converted, and that would be converted again. */
const CONVERTED = ["styles", "yaxes", "seriesOverrides"];

export const new_panel = () => ({ type: "timeseries", title: "", gridPos: { w: 12, h: 8 }, targets: [{ refId: "A", expr: "" }] });

/** Gives a panel the current format, so that its `fieldConfig` counts. @param {any} panel */
function modernize(panel) {
  if (!is_legacy(panel)) return;
  Object.assign(panel, upgrade(panel));
  for (const name of CONVERTED) delete panel[name];
}

/** @param {any} panel */
function defaults_of(panel) {
  modernize(panel);
  return ((panel.fieldConfig ??= { overrides: [] }).defaults ??= {});
}

/** @type {(panel: any, is_logql: boolean) => void} */
export function set_language(panel, is_logql) {
  panel.datasource = { type: is_logql ? "loki" : "prometheus" };
  for (const target of objects(panel.targets)) delete target.datasource;
}

/** Also asks for the data in the shape that the type needs. @type {(panel: any, type: string) => void} */
export function set_type(panel, type) {
  modernize(panel);
  panel.type = type;
  if (type === "logs") set_language(panel, true);
  if (type !== "text" && !objects(panel.targets).length) add_query(panel);
  for (const target of objects(panel.targets)) Object.assign(target, shape_for(type));
}

/** @param {string} type */
const shape_for = (type) => ({ format: ["heatmap", "table"].includes(type) ? type : "time_series", instant: type === "table", range: type !== "table" });

/** @param {any} panel */
export function add_query(panel) {
  const targets = objects(panel.targets);
  const ids = Array.from({ length: targets.length + 1 }, (_, i) => (i < 26 ? String.fromCharCode(65 + i) : `Q${i}`));
  const refId = ids.find((id) => !targets.some((target) => target.refId === id));
  panel.targets = [...targets, { refId, expr: "", ...shape_for(text(panel.type)), datasource: targets[0]?.datasource }];
}

/** A heatmap's unit is that of its buckets. @param {any} panel */
export function unit_of(panel) {
  const { type, options, fieldConfig } = upgrade(panel);
  return text(type === "heatmap" ? options?.yAxis?.unit : fieldConfig?.defaults?.unit);
}

/** @type {(panel: any, unit: string) => void} */
export function set_unit(panel, unit) {
  const defaults = defaults_of(panel);
  (panel.type === "heatmap" ? ((panel.options ??= {}).yAxis ??= {}) : defaults).unit = unit;
}

/** @type {(panel: any) => {goodness: Goodness, limit?: number}} */
export function threshold_of(panel) {
  const thresholds = upgrade(panel).fieldConfig?.defaults?.thresholds;
  const steps = objects(thresholds?.steps);
  const colors = thresholds?.mode === "percentage" ? "" : steps.map(({ color }) => color).join();
  const goodness = !steps.length ? "" : colors === `${GOOD},${BAD}` ? "below" : colors === `${BAD},${GOOD}` ? "from" : "other";
  return { goodness, limit: finite(steps[1]?.value) };
}

/** @type {(panel: any, goodness: Goodness, limit: number) => void} */
export function set_threshold(panel, goodness, limit) {
  const defaults = defaults_of(panel);
  const [low, high] = goodness === "below" ? [GOOD, BAD] : [BAD, GOOD];
  defaults.thresholds = { mode: "absolute", steps: goodness ? [{ color: low, value: null }, { color: high, value: limit }] : [] };
  defaults.color = { mode: goodness ? "thresholds" : "palette-classic" };
}
