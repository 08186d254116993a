// @ts-check
// The page of a service.

import { error_message } from "./api.js";
import { logs_tab, scope_of, tabbed_page } from "./application_page.js";
import { overview_tiles } from "./application_tiles.js";
import { comma_list, make, section, title } from "./base.js";
import { SERVICE_CAUSES, current_diagnosis, history_section, incidents_section } from "./diagnosis.js";
import { errors_tab, latest_errors } from "./errors.js";
import { charts } from "./graph.js";
import { incident_notices } from "./incident.js";
import { timeline_tab } from "./incidents.js";
import { about_job, earlier_runs, fetch_job, one_job, pending_section, tasks_section } from "./job.js";
import { latest_output } from "./log_lines.js";
import { fetch_application } from "./parts.js";
import { profile_tab } from "./profile.js";
import { is_service, part_health } from "./service_health.js";
import { all_instances, calls_section, instances_of, one_instance, registry_sections, state } from "./service_registry.js";
import { statements_section } from "./statements.js";
import { availability_tab } from "./tab_availability.js";
import { data_tab } from "./tab_data.js";
import { remedy_sections } from "./remedies.js";
import { releases_tab } from "./tab_releases.js";
import { settings_tab } from "./tab_settings.js";
import { traffic_tab } from "./tab_traffic.js";
import { with_requests } from "./traffic.js";
import { resources_section, usage_charts, usage_of, usage_table } from "./usage.js";

/**
 * @typedef {import("./base.js").Route} Route
 * @typedef {import("./application_page.js").Scope} Scope
 */

/** @param {Route} route */
const registered = ({ subject }) => (all_instances().value ?? []).filter(({ service }) => service === subject);

/** @param {Route} route */
const usage = (route) => usage_table(route, registered(route).map(({ instance }) => instance));

/** @param {Route} route */
const history = (route) => history_section(route, ["service", "deployment", "rollback"], ({ cause, node }) => SERVICE_CAUSES.includes(cause) && node === route.subject);

/**
 * @param {Scope} scope
 * @param {import("./parts.js").Part} part
 */
async function overview_tab(scope, part) {
  const { route, application } = scope;
  const [found, health, [instances, slow]] = [await fetch_job(part.job), part_health(application, part), usage(route)];
  const is_slow = Boolean(slow) && health.word === "Healthy";
  return [
    incident_notices(scope),
    overview_tiles(scope, is_slow ? { word: "Degraded", detail: `${health.detail}, but not all are fast` } : health),
    pending_section(found),
    slow && instances,
    ...remedy_sections(scope),
    latest_errors(scope),
    tasks_section(route, found),
    latest_output(route, part.job),
  ];
}

/** @param {Scope} scope */
const metrics_tab = ({ route }) => [usage(route)[0], resources_section(route), usage_charts(route, ""), calls_section(route), statements_section(route)];

/** @type {(scope: Scope) => Promise<import("./base.js").Part[]>} */
async function instances_tab({ route, part }) {
  const [found, of] = [await fetch_job(route.subject), `{service=${JSON.stringify(route.subject)}}`];
  return [
    make("div.halves", section("", about_job(found)), history(route)),
    ...registry_sections(route, registered(route)),
    charts(route, [["Instances", `max by (state) (synod_service_instances${of})`, "count"], ["Requests in flight at all balancers", `max(synod_service_open_requests${of})`, "count"]]),
    earlier_runs(found, part),
  ];
}

/** The page of a program that Synod does not run, and knows only from the registry or from traces. @param {Route} route */
async function outside_service(route) {
  const name = route.subject;
  const [all, [instances, slow]] = [await instances_of(name), usage(route)];
  const { incidents = [], verdicts = [] } = current_diagnosis().value ?? {};
  const origins = [name, ...verdicts.filter(({ suffering }) => suffering.includes(name)).map(({ origin }) => origin)];
  const is_traced = !all.length && Boolean(usage_of(route).value?.instances.length);
  return [
    title(name, comma_list([is_traced ? "not registered" : with_requests(name, state(all)), slow].filter(Boolean))),
    incidents_section(incidents.filter(({ cause, node }) => SERVICE_CAUSES.includes(cause) && origins.includes(node))),
    instances,
    resources_section(route),
    usage_charts(route, ""),
    calls_section(route),
    statements_section(route),
    history(route),
    ...registry_sections(route, all),
  ];
}

/**
 * Shows what `#services/NAME` or `#jobs/NAME` names: a service, one of its instances, or another job.
 * @param {Route} given
 * @returns {Promise<import("./base.js").Part[]>}
 */
export async function one_service(given) {
  const is_job = given.page === "jobs";
  // Commands and messages write APPLICATION/SERVICE.
  const route = { ...given, subject: given.subject.replace("/", "-") };
  const instance = !route.params.has("tab") && route.params.get("instance");
  if (instance) return one_instance(given, instance, (await instances_of(given.subject)).find((one) => one.instance === instance));
  const application = await fetch_application({ job: route.subject }).catch((error) => {
    // A reader of the registry needs no right to jobs.
    if (is_job || !error_message(error).startsWith("You need a permission")) throw error;
    return undefined;
  });
  const part = application?.parts.find(({ job }) => job === route.subject);
  if (!application || !part || !is_service(part)) return is_job || application ? one_job(route, application, part) : outside_service(given);
  return tabbed_page(scope_of(route, application, part), [
    ["Overview", (scope) => overview_tab(scope, part)],
    application.routes.some(([, job]) => job === part.job) && ["Traffic", traffic_tab],
    application.routes.some(([, job]) => job === part.job) && ["Availability", availability_tab],
    ["Errors", errors_tab],
    ["Logs", logs_tab],
    ["Timeline", timeline_tab],
    ["Releases", releases_tab],
    ["Settings", settings_tab],
    ["Data", data_tab],
    ["Metrics", metrics_tab],
    ["Profile", profile_tab],
    ["Instances", instances_tab],
  ]);
}
