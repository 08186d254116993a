// @ts-check
// What was wrong, beside what was changed.

import { A_PAGE, clock, counted, dated, make, paged, quiet, search, section, title } from "./base.js";
import { change_words, incident_item, past } from "./diagnosis.js";

/** @type {import("./base.js").Page} */
export const incidents = {
  title: "Timeline",
  every_ms: 2000,
  past: true,
  async show(place) {
    const [all, find] = [past(place), (place.asked.get("find") ?? "").toLowerCase()];
    const fits = (/** @type {{what: string}} */ { what }) => what.toLowerCase().includes(find);
    const [wrong, made] = [all.incidents.filter(fits), all.changes.filter(fits)];
    const [changes, pages] = paged(place, made);
    const none = find ? "None has these words." : "This node has seen none.";
    return [
      title("Timeline", all.unknown || `${counted(wrong.length, "incident")}, ${counted(made.length, "change")}`),
      search(place, "Words in an incident or a change"),
      make(
        "div.halves",
        section("Incidents", wrong.length ? make("ol.list.incidents", ...wrong.slice(0, A_PAGE).map(incident_item)) : quiet(none)),
        section("Changes", dated(changes.map((one) => [clock(one.at_ms), change_words(one)]), "None was seen."), pages),
      ),
    ];
  },
};
