// @ts-check
// The page of an application.

import { button } from "./actions.js";
import { bad, comma_list, format_time, good, link_to, make, plural, section, size, table, title, warn } from "./base.js";
import { SERVICE_CAUSES, current_diagnosis, incidents_section } from "./diagnosis.js";
import { errors_section } from "./errors.js";
import { UNITS } from "./graph.js";
import { fetch_application, kind_of, link_to_part, part_state, rollback_button, runs_table, short_name, trouble_of } from "./parts.js";
import { requests_of } from "./traffic.js";

/**
 * @typedef {import("./parts.js").Application} Application
 * @typedef {import("./parts.js").Part} Part
 */

const KINDS = ["service", "worker", "schedule", "job"];
const RUNS_SHOWN = 3;
const RELEASES_MAX = 30;
/** The share of its limit at which a volume is highlighted. */
const VOLUME_HIGH = 0.85;

/** An application's parts that have not ended, by kind. @param {Application} application */
export function active_parts({ parts }) {
  const active = parts.filter(({ kind, state }) => (kind === "job" ? ["runs", "waits"].includes(state) : state !== "stopped"));
  return active.sort((a, b) => KINDS.indexOf(a.kind) - KINDS.indexOf(b.kind));
}

/** Counts parts by kind, as in "1 service, 2 workers". @param {Part[]} parts */
export function census(parts) {
  const counts = KINDS.map((kind) => ({ kind, count: parts.filter((part) => kind_of(part) === kind).length }));
  return counts.flatMap(({ kind, count }) => (count ? [plural(count, kind)] : [])).join(", ");
}

/** The state of an application in a few words. @param {Application} application */
export function application_state(application) {
  const troubles = active_parts(application).map((part) => trouble_of(part_state(part)));
  const [failing, degraded] = [2, 1].map((level) => troubles.filter((trouble) => trouble === level).length);
  if (!troubles.length) return make("span.quiet", "nothing runs");
  if (application.parts.some(({ is_stale }) => is_stale)) return warn("unknown, because the cluster has no quorum");
  return failing ? bad(`${failing} of ${troubles.length} failing`) : degraded ? warn(`${degraded} of ${troubles.length} degraded`) : good("all is well");
}

/**
 * @param {Application} application
 * @param {string} heading
 * @param {string} kind
 */
function parts_section({ name, parts }, heading, kind) {
  const rows = parts.filter((part) => kind_of(part) === kind).map((part) => {
    const { rate, p99 } = requests_of(part.job);
    const state = make("span", part_state(part), part.unhealthy ? make("div.quiet", part.unhealthy) : "");
    const figures = [rate ? UNITS.count(+rate.toFixed(1)) : "", p99 ? UNITS.seconds(p99) : "", part.version ? String(part.version) : ""];
    return [link_to_part(name, part), state, ...figures, link_to("logs", name, "Logs", { job: part.job })];
  });
  return rows.length ? section(heading, make("div.aligned", table(["Name", "State", "Requests/s", "p99", "Version", ""], rows, ""))) : "";
}

/** @param {Application} application */
function schedules_section({ name, parts }) {
  const items = parts.filter(({ kind }) => kind === "schedule").map((part) => {
    const head = [make("strong", link_to_part(name, part)), make("code", part.cron ?? ""), part.next_ms ? make("span.quiet", `next at ${format_time(part.next_ms)}`) : part_state(part)];
    const more = part.runs.length > RUNS_SHOWN ? link_to("jobs", part.job, `All ${part.runs.length} runs`) : "";
    return make("li", make("p.buttons", ...head), part.runs.length ? runs_table(part.runs.slice(0, RUNS_SHOWN)) : "", more);
  });
  return items.length ? section("Schedules", make("ol.list.schedules", ...items)) : "";
}

/** @param {Application} application */
function releases_section({ name, parts, releases }) {
  // A version that was rolled back has no time, and comes just after the one that replaced it.
  const time_of = (/** @type {import("./parts.js").Release} */ one) => one.at_ms ?? (releases.find(({ job, at_ms, version }) => job === one.job && at_ms && version < one.version)?.at_ms ?? 0) + 1;
  const rows = [...releases].sort((a, b) => time_of(b) - time_of(a)).slice(0, RELEASES_MAX).map(({ job, version, state, image, changes, error, user, at_ms }) => {
    const is_running = parts.some((part) => part.job === job && part.state !== "stopped");
    return [
      `${short_name(name, job)} v${version}`,
      state === "rolled back" ? bad(state) : state === "deploying" ? warn(state) : state === "earlier" ? make("span.quiet", state) : state,
      at_ms ? format_time(at_ms) : "",
      user ?? "",
      image ?? "",
      error ?? changes.join(", "),
      state === "earlier" && is_running ? button("rollback", `${job}:${version}`) : "",
    ];
  });
  return rows.length ? section("Releases", make("div.scrolls.releases", table(["Version", "State", "Deployed", "By", "Image", "Changes", ""], rows, ""))) : "";
}

/** @param {Application} application */
function volumes_section({ name, volumes }) {
  const rows = volumes.map(({ name: volume, node, is_node_up, jobs, bytes, limit }) => {
    const used = [bytes === null ? "" : size(bytes), limit ? `of ${size(limit)}` : ""].join(" ").trim();
    const users = comma_list(jobs.map((job) => link_to("jobs", job, short_name(name, job))));
    return [volume, bytes && limit && bytes >= VOLUME_HIGH * limit ? warn(used) : used, is_node_up ? node : bad(`${node} is down`), users];
  });
  return rows.length ? section("Volumes", table(["Volume", "Size", "Machine", "Used by"], rows, "")) : "";
}

/** @param {import("./base.js").Route} route */
export async function one_application(route) {
  const name = route.subject;
  const application = await fetch_application({ name });
  if (!application) return [title(name, "You can see no application with this name.")];
  const is_own = (/** @type {string} */ job) => application.parts.some((part) => part.job === job);
  const { incidents = [], verdicts = [] } = current_diagnosis().value ?? {};
  const affects = (/** @type {string} */ node) => is_own(node) || verdicts.some(({ origin, suffering }) => origin === node && suffering.some(is_own));
  const routes = application.routes.map(([host, service]) => [host, link_to("services", service, short_name(name, service))]);
  const small = [volumes_section(application), routes.length ? section("Routes", table(["Host and path", "Service"], routes, "")) : ""].filter(Boolean);
  return [
    title(name, make("span.buttons", application_state(application), census(active_parts(application))), link_to("logs", name, "Logs"), rollback_button(application)),
    incidents_section(incidents.filter(({ cause, node }) => SERVICE_CAUSES.includes(cause) && affects(node))),
    parts_section(application, "Services", "service"),
    parts_section(application, "Workers", "worker"),
    errors_section(route, { application: name }),
    schedules_section(application),
    releases_section(application),
    small.length > 1 ? make("div.halves", ...small) : (small[0] ?? ""),
    parts_section(application, "Latest jobs", "job"),
  ];
}
