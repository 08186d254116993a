// @ts-check
// Fetches and draws log lines, and links to them.

import { coloured } from "./ansi.js";
import { cached, fetch_json } from "./api.js";
import { format_time, link_to, make, make_with, quiet, section, styled, warn } from "./base.js";
import { short_name } from "./parts.js";

/**
 * A line is its time, its offset and its text. An entry is one line, or all lines of an error.
 * @typedef {[number, number, string]} Line
 * @typedef {{run: string, stream: string, is_error: boolean, lines: Line[]}} Entry
 * @typedef {{entries: Entry[], first: string | null, last: string | null, has_more: boolean, now_ms: number, warnings: string[]}} Found
 */

/** Characters of a line that are shown, unless the line is the selected one. */
const TEXT_MAX = 1000;
const SOURCE_MAX = 24;
const LATEST_LINES = 12;
const LATEST_EVERY_MS = 3000;
/** How much of the log before and after an event a link shows. */
const MARGIN_MS = 60_000;

/** A query string without the empty parameters. @param {Record<string, string>} params */
export const query_of = (params) => new URLSearchParams(Object.entries(params).filter(([, value]) => value));

/**
 * @param {Record<string, string>} params
 * @returns {Promise<Found>}
 */
export const fetch_lines = (params) => fetch_json(`/synod/job/lines?${query_of(params)}`);

/** The route's time range, as parameters of a search. @param {import("./base.js").Route} route */
export const period_of = ({ at, range_s }) => ({
  since_ms: String(Math.max(1, Math.round((at ?? Date.now()) - range_s * 1000))),
  until_ms: at === null ? "" : String(Math.round(at)),
});

/**
 * @param {Entry} entry
 * @param {Line} line
 */
export const position_of = ({ run, stream }, [time_ms, offset]) => `${time_ms}.${stream}.${offset}.${run}`;

/** Splits the name of a run, `JOB.TASK.TOKEN`. @param {string} run */
export function parse_run(run) {
  const [, job = run, task = ""] = /^(.*)\.(\d+)\.\d+$/.exec(run) ?? [];
  return { job, task };
}

/**
 * A link to a job's log during an event.
 * @param {string} text
 * @param {Record<string, string>} params
 * @param {number} from_ms
 * @param {number | null | undefined} until_ms none if it goes on
 */
export function logs_during(text, params, from_ms, until_ms) {
  const to_ms = until_ms ? Math.min(until_ms + MARGIN_MS, Math.max(until_ms + 1000, Math.floor(Date.now() / 10_000) * 10_000)) : null;
  // Whole minutes keep the link the same from one refresh to the next.
  const minutes = Math.ceil(((to_ms ?? Date.now()) - from_ms + MARGIN_MS) / 60_000);
  return link_to("logs", "", text, { ...params, at: String(to_ms ?? ""), range: String(60 * Math.max(5, minutes)) });
}

/**
 * A link to a line among the lines around it.
 * @param {string} text
 * @param {string} position
 */
export const link_to_line = (text, position) => link_to("logs", "", text, { job: parse_run(position.split(".").slice(3).join(".")).job, from: `line.${position}` });

/**
 * @param {Entry[]} entries
 * @param {{application?: string, job?: string, wanted?: RegExp | null, selected?: string}} how
 */
export function draw_entries(entries, { application = "", job: own_job = "", wanted = null, selected = "" } = {}) {
  const name_of = (/** @type {Entry} */ { run }) => {
    const { job, task } = parse_run(run);
    // The run of a schedule goes by the schedule's name.
    const name = job.replace(/\.\d{8}T\d{6}Z$/, "");
    return [job, name].includes(own_job) ? `#${task}` : `${short_name(application, name)}/${task}`;
  };
  const draw = (/** @type {Entry} */ entry) => {
    const [first = /** @type {Line} */ ([0, 0, ""])] = entry.lines;
    const position = position_of(entry, first);
    const is_selected = entry.lines.some((line) => position_of(entry, line) === selected);
    const draw_line = (/** @type {Line} */ [, , text]) => {
      const cut = is_selected ? 0 : Math.max(0, text.length - TEXT_MAX);
      const match = cut && wanted ? text.search(wanted) : -1;
      if (match > TEXT_MAX / 2) return make("div", link_to_line("… ", position), ...coloured(text.slice(match - TEXT_MAX / 2, match + TEXT_MAX / 2), wanted), link_to_line(" …", position));
      return make("div", ...coloured(text.slice(0, text.length - cut), wanted), cut ? link_to_line(` … ${cut.toLocaleString()} more`, position) : "");
    };
    return make_with(
      `div.entry${entry.is_error ? ".error" : ""}${is_selected ? ".selected" : ""}`,
      { "data-key": position },
      link_to_line(format_time(first[0]), position),
      make_with("span.source", { title: `${entry.run}, ${entry.stream}` }, name_of(entry)),
      make("div.text", ...entry.lines.map(draw_line)),
    );
  };
  const width = Math.min(SOURCE_MAX, Math.max(...entries.map((entry) => name_of(entry).length)));
  return styled(make_with("div.entries", { "data-keyed": "" }, ...entries.map(draw)), { "--source": `${width + 0.1}ch` });
}

/** What a search could not read. @param {string[]} warnings */
export const draw_warnings = (warnings) => make("div.warnings", ...warnings.map((text) => make("p", warn(`${text.charAt(0).toUpperCase()}${text.slice(1).replace(/\.$/, "")}.`))));

/**
 * The last lines of a job.
 * @param {import("./base.js").Route} route
 * @param {string} job
 */
export function latest_output(route, job) {
  const { value, why } = cached(`latest ${job} ${route.at}`, LATEST_EVERY_MS, () => fetch_lines({ job, tail: String(LATEST_LINES), until_ms: period_of(route).until_ms }));
  const lines = value?.entries.length ? make("div.logs", draw_entries(value.entries, { job })) : quiet(why ?? (value ? "No output." : "…"));
  return section("", make("div.heading", make("h2", "Latest output"), link_to("logs", "", "Search and follow", { job })), draw_warnings(value?.warnings ?? []), lines);
}
