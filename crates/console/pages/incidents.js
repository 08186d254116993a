// @ts-check
// The timeline: incidents next to changes.

import { format_time, link_to, make, paginate, plural, quiet, search, section, timed_list, title } from "./base.js";
import { describe_change, incident_item, past } from "./diagnosis.js";

/** Number of incidents shown in full. Earlier ones get one line with a link. */
const IN_FULL = 10;

/** @type {import("./base.js").Page} */
export const incidents = {
  title: "Timeline",
  every_ms: 2000,
  past: true,
  async show(route) {
    const [all, find] = [past(route), (route.params.get("find") ?? "").toLowerCase()];
    const fits = (/** @type {{what: string}} */ { what }) => what.toLowerCase().includes(find);
    const [wrong, made] = [all.incidents.filter(fits), all.changes.filter(fits)];
    const [changes, pages] = paginate(route, made);
    const none = find ? "No matches." : "None recorded on this node.";
    const latest = wrong.length ? make("ol.list.incidents", ...wrong.slice(0, IN_FULL).map(incident_item)) : quiet(none);
    const words = Object.fromEntries(route.params);
    const to = (/** @type {string} */ what) => link_to("incidents", "", what, { ...words, find: what, from: "" });
    const earlier = timed_list(wrong.slice(IN_FULL).map(({ from_ms, what }) => [format_time(from_ms), to(what)]), "");
    return [
      title("Timeline", all.unknown || `${plural(wrong.length, "incident")}, ${plural(made.length, "change")}`),
      search(route, "Search incidents and changes"),
      make(
        "div.halves",
        make("div.stack", section("Incidents", latest), wrong.length > IN_FULL ? section("Earlier incidents", make("div.scrolls", earlier)) : ""),
        section("Changes", timed_list(changes.map((one) => [format_time(one.at_ms), describe_change(one)]), "None recorded."), pages),
      ),
    ];
  },
};
