// @ts-check
// The state timeline and the status history: a lane for each series, coloured by its state. Times without a sample stay empty.

import { abbreviate, make, styled } from "./base.js";
import { color_of, display, mapping_of, shown_columns, thresholds_of } from "./fields.js";
import { highest_of, time_of } from "./frames.js";
import { lanes } from "./graph.js";

/** @typedef {import("./graph.js").Span} Span */

const LANES_MAX = 50;
const LEGEND_MAX = 12;
/** The colours of states that have none. They avoid green and red, which would pass for a verdict. */
const NEUTRAL = ["#3583dd", "#a263bd", "#c0922a", "#1fa3a3", "#7d8794", "#d14b8f"];

/**
 * Returns a value's state: its mapping, else the band between its thresholds, else the value itself.
 * @type {(field: import("./grafana.js").Field, value: number | string, highest: number) => {words: string, color: string}}
 */
function state_of(field, value, highest) {
  const uses_thresholds = (field.color?.mode ?? "thresholds") === "thresholds";
  const steps = uses_thresholds ? thresholds_of(field, highest) : [];
  const color = color_of(uses_thresholds ? field : { ...field, thresholds: undefined }, value, highest);
  if (typeof value !== "number" || steps.length < 2 || mapping_of(field, value)) return { words: display(field, value), color };

  const [lower, upper] = [steps.filter(({ from }) => from <= value).at(-1)?.from ?? -Infinity, steps.find(({ from }) => from > value)?.from];
  const limit = (/** @type {number} */ number) => display({ ...field, mappings: [] }, number);
  return { words: lower > -Infinity || upper === undefined ? `≥ ${limit(lower)}` : `< ${limit(upper)}`, color };
}

/** @type {import("./panels.js").Draw} */
export function states_panel(panel, { frames, from, to, step, marks }, differences) {
  if (!frames.some(time_of)) throw new Error("its data has no time field");
  const all = frames.flatMap((frame) => shown_columns(panel, frame, differences).filter(({ column }) => column.type !== "time").map((shown) => ({ ...shown, times: time_of(frame)?.values ?? [] })));
  if (all.length > LANES_MAX) differences.add(`only ${LANES_MAX} of ${all.length} series are shown`);

  /** The colour of each state, in the order of their appearance. @type {Map<string, string>} */
  const colors = new Map();
  const rows = all.slice(0, LANES_MAX).map(({ column, field, name, times }) => {
    const highest = highest_of(column.values);
    const samples = column.values.flatMap((value, row) => (value === null ? [] : [{ value, at_ms: Number(times[row]) }])).sort((a, b) => a.at_ms - b.at_ms);

    /** @type {Span[]} */
    const spans = [];
    for (const { value, at_ms } of samples) {
      const { words, color } = state_of(field, value, highest);
      if (!colors.has(words)) colors.set(words, color || (NEUTRAL[colors.size % NEUTRAL.length] ?? ""));

      const [last, until_ms] = [spans.at(-1), at_ms + 1000 * step];
      if (last?.words === words && at_ms <= last.until_ms) last.until_ms = until_ms;
      else spans.push({ from_ms: at_ms, until_ms, kind: "state", words, color: color || colors.get(words) });
    }
    return /** @type {[string, Span[]]} */ ([name, spans]);
  });

  const entries = [...colors].slice(0, LEGEND_MAX).map(([words, color]) => make("span", styled(make("span.mark"), { "--c": color }), abbreviate(words)));
  const rest = colors.size > LEGEND_MAX ? make("span.quiet", `${colors.size - LEGEND_MAX} more states`) : "";
  return [lanes({ at: 1000 * to, range_s: to - from }, rows, marks), make("p.legend", ...entries, rest)];
}
