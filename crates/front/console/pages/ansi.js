// @ts-check
// Renders the colours of terminal output. All other escape sequences and control characters are dropped.

import { make, styled } from "./base.js";

/** A control sequence, a string such as a title or a hyperlink, any other escape, or a control character. */
const ESCAPES = /(?:\x1b\[|\x9b)([0-?]*)[ -/]*([@-~]?)|\x1b[\]PX^_][^\x07\x1b]*(?:\x07|\x1b\\)?|\x1b[ -/]*[0-~]?|[\0-\x08\x0a-\x1f\x7f-\x9f]/g;
/** Maximum styled parts of a line, and marks in each. The rest is plain. */
const PARTS_MAX = 24;
const MARKS_MAX = 4;
/** @type {Record<number, string>} */
const EFFECTS = { 1: "bold", 2: "faint", 3: "italic", 4: "underline" };
/** @type {Record<number, string[]>} */
const EFFECT_ENDS = { 22: ["bold", "faint"], 23: ["italic"], 24: ["underline"] };

/** @typedef {{colour: string, ground: string, effects: string[]}} Style */
/** @type {Style} */
const PLAIN = { colour: "", ground: "", effects: [] };

/** @param {string} text */
export const plain = (text) => text.replace(ESCAPES, "");

/** One of the 256 colours. The first 16 follow the theme. @param {number} number */
function palette(number) {
  if (number < 16) return `var(--ansi${number % 8})`;
  if (number >= 232) return rgb([0, 0, 0].map(() => 8 + 10 * (number - 232)));
  return rgb([36, 6, 1].map((unit) => Math.floor((number - 16) / unit) % 6).map((level) => level && 55 + 40 * level));
}

/** Mixes in the colour of text, because the program does not know the background. @param {number[]} levels */
const rgb = (levels) => `color-mix(in srgb, rgb(${levels.join(" ")}) 65%, var(--ink))`;

/** The colour after the code 38 or 48, whose numbers are removed from `codes`. @param {number[]} codes */
const extended = (codes) => (codes.shift() === 5 ? palette(codes.shift() ?? 0) : rgb(codes.splice(0, 3)));

/**
 * @param {Style} before
 * @param {string} parameters of "select graphic rendition"
 */
function restyle(before, parameters) {
  // In the form with colons, a direct colour has an empty field for its colour space.
  const codes = parameters.replace(/\b([34]8):2::/g, "$1:2:").replace(/\b4:(\d)/g, (_, kind) => (kind === "0" ? "24" : "4")).split(/[;:]/).map(Number);
  let style = { ...before };
  for (let code = codes.shift(); code !== undefined; code = codes.shift()) {
    const [tens, ones, effect, ends] = [Math.floor(code / 10), code % 10, EFFECTS[code], EFFECT_ENDS[code]];
    const colour = () => (ones === 9 ? "" : ones === 8 ? extended(codes) : palette(ones));
    if (code === 0) style = { ...PLAIN };
    else if (effect) style.effects = [...new Set([...style.effects, effect])];
    else if (ends) style.effects = style.effects.filter((name) => !ends.includes(name));
    else if (tens === 3 || tens === 9) style.colour = colour();
    else if (tens === 4 || tens === 10) style.ground = colour();
    else if (code === 58) extended(codes);
  }
  return style;
}

/**
 * @param {string} text
 * @param {RegExp | null} wanted with one group, which is all of it
 */
function marked(text, wanted) {
  if (!wanted) return [text];
  const pieces = text.split(wanted);
  const rest = pieces.splice(2 * MARKS_MAX).join("");
  return [...pieces.map((piece, i) => (i % 2 ? make("mark", piece) : piece)), rest];
}

/**
 * Returns a line as text and styled spans.
 * @param {string} line
 * @param {RegExp | null} wanted text to highlight
 */
export function coloured(line, wanted) {
  /** @type {import("./base.js").Part[]} */
  const parts = [];
  let [style, from, count] = [PLAIN, 0, 0];
  for (const { 0: escape, 1: parameters = "", 2: command, index } of [...line.matchAll(ESCAPES), { 0: "", 1: "", 2: "", index: line.length }]) {
    if (count === PARTS_MAX) break;
    const { colour, ground, effects } = style;
    if (index > from) {
      const inside = marked(line.slice(from, index), wanted);
      const looks = { color: colour, background: ground && `color-mix(in srgb, ${ground} 25%, transparent)` };
      parts.push(...(colour || ground || effects.length ? [styled(make(["span", ...effects].join("."), ...inside), looks)] : inside));
      count++;
    }
    if (command === "m" && /^[\d;:]*$/.test(parameters)) style = restyle(style, parameters);
    from = index + escape.length;
  }
  return [...parts, plain(line.slice(from))];
}
