// @ts-check
// The first page: the verdicts, and each application with the state of its parts.

import { one_application, part_link } from "./application.js";
import { entry_jobs } from "./application_tiles.js";
import { link_to, make, paginate, plural, quiet, search, section, sentence, title, warn } from "./base.js";
import { UNITS } from "./graph.js";
import { incident_links } from "./incident.js";
import { all_applications, kind_of } from "./parts.js";
import { STATES, application_health, health_label, lasting_parts, open_incidents, part_health, pill, rank_of } from "./service_health.js";
import { all_services, banner, connections, list_section, map_section } from "./services.js";
import { current_traffic, requests_of } from "./traffic.js";

/** Parts that a card lists, those in trouble first. */
const PARTS_SHOWN = 5;
/** With more applications, the page has a search field. */
const FEW = 6;

/** Counts parts by kind, as in "1 service, 2 workers". @param {import("./parts.js").Part[]} parts */
function census(parts) {
  const counts = ["service", "worker", "schedule", "job"].map((kind) => ({ kind, count: parts.filter((part) => kind_of(part) === kind).length }));
  return counts.flatMap(({ kind, count }) => (count ? [plural(count, kind)] : [])).join(", ");
}

/** @param {import("./parts.js").Application} application */
function card(application) {
  const [{ name, routes }, { word }] = [application, application_health(application)];
  const parts = lasting_parts(application).map((part) => ({ part, health: part_health(application, part) }));
  if (parts.length > PARTS_SHOWN) parts.sort((a, b) => rank_of(a.health) - rank_of(b.health));
  const rate = entry_jobs(application).reduce((sum, job) => sum + (requests_of(job).rate ?? 0), 0);
  const facts = [routes[0]?.[0].replace(/\/$/, ""), rate && `${UNITS.count(+rate.toFixed(1))} requests/s`].filter(Boolean).join(" · ");
  return make(
    `section.card.${{ good: "well", warn: "degraded", bad: "ill" }[STATES[word] ?? "good"]}`,
    make("div.heading", make("h2", link_to("applications", name)), pill(STATES[word], word)),
    make("p.quiet.whereabouts", facts || census(application.parts)),
    make("ol.list.parts", ...parts.slice(0, PARTS_SHOWN).map(({ part, health }) => make("li", part_link(application, part), health_label(health)))),
    parts.length > PARTS_SHOWN ? quiet(`${parts.length - PARTS_SHOWN} more`) : "",
  );
}

/** @type {import("./base.js").Page} */
export const applications = {
  title: "Applications",
  every_ms: 2000,
  async show(route) {
    if (route.subject) return one_application(route);
    // Nothing is awaited, so that the verdict appears even if the jobs or the series are slow.
    const [{ value: all = [], why }, services, calls] = [all_applications(), all_services(), current_traffic().value?.calls ?? []];
    const find = (route.params.get("find") ?? "").toLowerCase();
    const found = all.filter(({ name, parts }) => [name, ...parts.map(({ job }) => job)].some((text) => text.toLowerCase().includes(find)));
    const rank = new Map(found.map((one) => [one, rank_of(application_health(one))]));
    const [shown, pages] = paginate(route, found.sort((a, b) => (rank.get(a) ?? 0) - (rank.get(b) ?? 0)));
    const jobs = new Set(all.flatMap(({ parts }) => parts.map(({ job }) => job)));
    const is_loaded = Boolean(all_applications().value || why);
    const others = is_loaded ? services.filter(({ name }) => !jobs.has(name)) : [];
    const incidents = open_incidents().value ?? [];
    const failing = all.filter((one) => application_health(one).word === "Failing").map(({ name }) => name);
    const hint = make("p", sentence("Start one with `synod deploy`, register a running program with `synod service register`, or send OTLP traces."));
    return [
      title("Applications", all.length ? [plural(all.length, "application"), census(all.flatMap(lasting_parts))].filter(Boolean).join(": ") : "", all.length ? link_to("machines", "", "If a machine dies", { tab: "what-if" }) : ""),
      incident_links(incidents, all) || banner(route, failing.length ? `${failing[0]}${failing.length > 1 ? ` and ${failing.length - 1} more are` : " is"} failing.` : ""),
      why ? make("p", warn(`Cannot list the applications: ${why}`)) : "",
      all.length > FEW || find ? search(route, "Search by name") : "",
      !is_loaded ? quiet("…") : all.length ? make("div.cards.applications", ...shown.map(card)) : why || others.length ? "" : section("No applications yet", hint),
      pages,
      calls.length || connections().length || services.some(({ instances }) => instances.some(({ needs }) => needs?.length)) ? map_section(services, calls) : "",
      others.length ? list_section(route, others, all.length ? "Other services" : "Services") : "",
    ];
  },
};
