// @ts-check
// The logs panel: the newest events of its queries.

import { format_time, make, make_with, quiet } from "./base.js";
import { service_of, shortened, summary_of } from "./event_list.js";
import { outcome_of } from "./histogram.js";

export const EVENTS_MAX = 100;
const LINE_CHARS_MAX = 1000;

/** @type {(panel: import("./grafana.js").Panel, data: import("./panel_data.js").Data) => Node[]} */
export function logs_panel({ options }, { events, has_more }) {
  const newest = [...events].sort((a, b) => a.time_ms - b.time_ms).slice(-EVENTS_MAX);
  const lines = newest.map((event) => {
    const outcome = outcome_of(event.kind, (name) => event.fields.get(name));
    return make_with("li", { "data-outcome": outcome }, make("span.quiet", `${format_time(event.time_ms)} ${service_of(event)} `), shortened(summary_of(event), LINE_CHARS_MAX));
  });

  const list = make("ol.log-lines", ...(options.sortOrder === "Ascending" ? lines : lines.reverse()));
  return has_more || events.length > EVENTS_MAX ? [list, quiet(`These are the newest ${lines.length} lines.`)] : [list];
}
