// @ts-check
// The page of an application.

import { run_button, scale_button, start_button, stop_button } from "./action_services.js";
import { heading, logs_tab, row, rows, scope_of, tabbed_page } from "./application_page.js";
import { overview_tiles, pattern_of, request_queries } from "./application_tiles.js";
import { comma_list, format_time, link_to, make, section, title } from "./base.js";
import { errors_tab, latest_errors } from "./errors.js";
import { UNITS, charts } from "./graph.js";
import { incident_notices } from "./incident.js";
import { timeline_tab } from "./incidents.js";
import { fetch_application, kind_of, release_label, runs_table, short_name } from "./parts.js";
import { remedy_sections } from "./remedies.js";
import { application_health, health_label, is_service, lasting_parts, part_health } from "./service_health.js";
import { availability_tab } from "./tab_availability.js";
import { data_tab } from "./tab_data.js";
import { marks_of, releases_tab } from "./tab_releases.js";
import { settings_tab } from "./tab_settings.js";
import { traffic_tab } from "./tab_traffic.js";
import { requests_of } from "./traffic.js";

/**
 * @typedef {import("./application_page.js").Scope} Scope
 * @typedef {import("./parts.js").Application} Application
 * @typedef {import("./parts.js").Part} Part
 */

const RUNS_SHOWN = 5;

/** @type {(application: Application, part: Part) => HTMLElement} */
export const part_link = ({ name }, part) => link_to(is_service(part) ? "services" : "jobs", part.job, short_name(name, part.job));

/** @type {(application: Application, part: Part) => HTMLElement} */
function part_row(application, part) {
  const { rate, p99 } = requests_of(part.job);
  const facts = [kind_of(part), part.version && release_label(part), rate && `${UNITS.count(+rate.toFixed(1))}/s`, p99 && `p99 ${UNITS.seconds(p99)}`, part.next_ms && `next at ${format_time(part.next_ms)}`];
  const name = make("span", part_link(application, part), " ", make("span.sure", facts.filter(Boolean).join(" · ")));
  const button = start_button(application, part) || (part.kind === "schedule" ? run_button(application, part) : scale_button(application, part));
  return row(name, [health_label(part_health(application, part)), part.unhealthy ?? ""], button);
}

/** @param {Scope} scope */
function overview_tab(scope) {
  const { application } = scope;
  const list = (/** @type {string} */ name, /** @type {Part[]} */ parts) => (parts.length ? section(name, rows(parts.map((part) => part_row(application, part)))) : "");
  return [
    incident_notices(scope),
    overview_tiles(scope, application_health(application)),
    list("Services", lasting_parts(application).filter(({ kind }) => kind !== "job")),
    ...remedy_sections(scope),
    latest_errors(scope),
    list("Latest jobs", application.parts.filter(({ kind }) => kind === "job")),
  ];
}

/** @param {Scope} scope */
function metrics_tab(scope) {
  const { route, application: { name, parts } } = scope;
  const jobs = parts.map(({ job }) => job);
  const [{ traffic, errors, latency }, of] = [request_queries(jobs, "service"), `{service=~${pattern_of(jobs)}}`];
  /** @type {[string, string, import("./graph.js").Unit][]} */
  const wanted = [
    ["Requests per second", traffic, "count"],
    ["Errors", errors, "part"],
    ["Latency, 99th percentile", latency, "seconds"],
    ["CPU, in cores", `sum by (service) (rate(synod_task_cpu_seconds_total${of}[$w]))`, "count"],
    ["Memory", `sum by (service) (max by (service, task) (synod_task_memory_bytes${of}))`, "bytes"],
  ];
  const links = parts.filter(is_service).map(({ job }) => link_to("services", job, short_name(name, job), { tab: "metrics" }));
  const limits = links.length ? make("p", "How close each service is to its limits: ", comma_list(links)) : "";
  return [limits, make("div.thirds", charts(route, wanted, ({ service = "" }) => short_name(name, service), marks_of(scope)))];
}

/** @param {Scope} scope */
function schedules_tab({ application }) {
  return application.parts.filter(({ kind }) => kind === "schedule").map((part) =>
    make(
      "section.schedules",
      heading(part_link(application, part), ...[run_button, start_button, stop_button].map((button) => button(application, part))),
      make("p", make("code", part.cron ?? ""), " ", make("span.quiet", part.next_ms ? `next at ${format_time(part.next_ms)}` : part.state)),
      runs_table(part.runs.slice(0, RUNS_SHOWN)),
      part.runs.length > RUNS_SHOWN ? link_to("jobs", part.job, `All ${part.runs.length} runs`) : "",
    ),
  );
}

/** @param {import("./base.js").Route} route */
export async function one_application(route) {
  const application = await fetch_application({ name: route.subject });
  if (!application) return [title(route.subject, "You can see no application with this name.")];
  return tabbed_page(scope_of(route, application), [
    ["Overview", overview_tab],
    application.routes.length > 0 && ["Traffic", traffic_tab],
    application.routes.length > 0 && ["Availability", availability_tab],
    ["Errors", errors_tab],
    ["Logs", logs_tab],
    ["Timeline", timeline_tab],
    ["Releases", releases_tab],
    ["Settings", settings_tab],
    ["Data", data_tab],
    ["Metrics", metrics_tab],
    application.parts.some(({ kind }) => kind === "schedule") && ["Schedules", schedules_tab],
  ]);
}
