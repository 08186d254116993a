// @ts-check
// What the pages of an application and of a service share: the title, the work in progress, and the tabs.

import { operation_button } from "./action_backups.js";
import { cancel_buttons, follow_button, rollback_button } from "./action_releases.js";
import { maintenance_button, restart_button, scale_button, start_button, stop_button } from "./action_services.js";
import { state_of } from "./action_state.js";
import { link_to, make, make_with, quiet, title, warn } from "./base.js";
import { stops_section } from "./history.js";
import { logs } from "./logs.js";
import { is_unfinished, operation_name } from "./operations.js";
import { release_label, short_name, tabs } from "./parts.js";

/**
 * What a page is about: an application, or with `part` one of its services. `why`: the reason why `state` is missing.
 * @typedef {{route: import("./base.js").Route, application: import("./parts.js").Application, part?: import("./parts.js").Part,
 *   state?: import("./action_state.js").ApplicationState, why?: string}} Scope
 * @typedef {import("./base.js").Part} Content
 * @typedef {[string, (scope: Scope) => Content[] | Promise<Content[]>]} Tab its title, and its content
 */

/** @type {(route: Scope["route"], application: Scope["application"], part?: Scope["part"]) => Scope} */
export function scope_of(route, application, part) {
  const { value: state, why } = state_of(application.name, application.name === "default" ? part?.job : "");
  return { route, application, part, state, why };
}

/** @type {(scope: Scope, job: string) => boolean} */
export const includes = ({ part }, job) => !part || part.job === job;

/** @type {(scope: Scope, tab: string, text?: string) => HTMLElement} */
export const link_to_tab = ({ route }, tab, text = "") => link_to(route.page, route.subject, text, { tab });

/** Says why a list of the state is missing. @type {(scope: Scope, list: string) => HTMLElement} */
export function missing({ state, why }, list) {
  const reason = state?.unknown[list] ?? why;
  return reason ? make("p", warn(`Unknown: ${reason}`)) : quiet("…");
}

/** A heading with buttons or links at its side. @type {(text: Content, ...buttons: Content[]) => HTMLElement} */
export const heading = (text, ...buttons) => make("div.heading", make("h2", text), make("div.buttons", ...buttons));

/** An item of `rows`, with its buttons at the side. @type {(name: Content, notes: Content[], ...buttons: Content[]) => HTMLElement} */
export const row = (name, notes, ...buttons) =>
  make("li", make("div", make("div.row-name", name), ...notes.filter(Boolean).map((note) => make("div.row-note", note))), make("div.buttons", ...buttons));

/** @type {(items: HTMLElement[], empty_text?: string) => HTMLElement} */
export const rows = (items, empty_text = "") => (items.length ? make("ol.list.rows", ...items) : quiet(empty_text));

/** Users choose their addresses, so only HTTP and HTTPS become links. @param {{route: string, url: string | null}} address */
export function address_link({ route, url }) {
  const text = route.replace(/\/$/, "");
  return url && /^https?:\/\//.test(url) ? make_with("a.address", { href: url, target: "_blank", rel: "noopener noreferrer" }, text) : make("span", text);
}

/** @param {Scope} scope */
export const addresses_of = (scope) => (scope.state?.addresses ?? []).filter(({ service }) => includes(scope, service));

/** The releases, updates and operations that are running. @param {Scope} scope */
export function progress_section(scope) {
  const { application, state } = scope;
  const work = [];
  for (const progress of [state?.progress, state?.operation]) {
    if (!state || progress?.state !== "running") continue;
    const buttons = progress === state.progress ? [follow_button(state), ...cancel_buttons(application, state)] : [];
    work.push(row(`In progress: ${progress.title}`, progress.lines, ...buttons));
  }
  // A release describes its own updates.
  const updated = work.length ? [] : application.parts.filter((part) => part.is_deploying && part.state !== "stopped" && includes(scope, part.job));
  work.push(...updated.map((part) => row(`In progress: ${short_name(application.name, part.job)} is getting ${release_label(part)}`, [`${part.healthy} of ${part.wanted} healthy`])));
  work.push(...(state?.operations ?? []).filter(is_unfinished).map((one) => row(`In progress: ${operation_name(one)}`, [one.status.state], operation_button(one))));
  return work.length ? make("section.notice.in-progress", rows(work)) : "";
}

/** Says what runs after a cancellation, when no release is current. @param {Scope} scope */
function cancelled_section(scope) {
  const { application, state } = scope;
  const newest = state?.releases?.[0];
  if (newest?.state !== "cancelled") return "";
  const running = application.releases.filter((kept) => ["current", "deploying"].includes(kept.state) && includes(scope, kept.job));
  const lines = running.map((kept) => `${short_name(application.name, kept.job)} ${kept.state === "current" ? "runs" : "is getting"} ${release_label(kept)}`);
  return lines.length ? make("section.notice", rows([row(warn(`Release ${newest.number} was cancelled`), lines)])) : "";
}

/** @param {Scope} scope */
function maintenance_section(scope) {
  const closed = addresses_of(scope).filter(({ is_in_maintenance }) => is_in_maintenance).map(({ route }) => route);
  if (!scope.state || !closed.length) return "";
  return make("section.notice", rows([row(warn("In maintenance"), [closed.join(", ")], maintenance_button(scope.state, scope.part?.job))]));
}

/** @param {Scope} scope */
function environment_marker({ application: { environment } }) {
  if (!environment) return "";
  const { project, name, is_protected, expires_after_ms, deployed_ms } = environment;
  const expiry = expires_after_ms ? `, expires ${new Date(deployed_ms + expires_after_ms).toLocaleString()}` : "";
  const text = `Environment ${name} of ${project}`;
  return is_protected ? warn(`${text}, protected`) : make("span", text + expiry);
}

/** @param {Scope} scope */
function page_title(scope) {
  const { application, part } = scope;
  const [first, ...others] = addresses_of(scope).sort((a, b) => Number(!a.url) - Number(!b.url));
  const where = first ? address_link(first) : scope.state?.addresses ? "No public address" : "";
  const line = make("span.whereabouts", environment_marker(scope), where, others.length ? link_to_tab(scope, "settings", `${others.length} more`) : "", part ? make("span", "Part of ", link_to("applications", application.name)) : "");
  const buttons = [start_button(application, part), rollback_button(application, part), part ? scale_button(application, part) : "", restart_button(application, part), stop_button(application, part)];
  return title(part?.job ?? application.name, line, ...buttons);
}

/** The log viewer, without its own title. @param {Scope} scope */
export async function logs_tab({ route, application, part }) {
  const params = new URLSearchParams(route.params);
  params.delete("tab");
  if (part) params.set("job", part.job);
  const [, ...viewer] = await logs.show({ ...route, subject: application.name, params });
  // Empty parts keep their position, so that the viewer keeps its scroll position.
  return [make(part ? "div.stack.log-tab.of-service" : "div.stack.log-tab", ...viewer.map((one) => one || document.createComment("")))];
}

/**
 * Draws a page with the tab that its URL names. Only that tab loads its data.
 * @param {Scope} scope
 * @param {(Tab | false)[]} offered
 */
export async function tabbed_page(scope, offered) {
  const all = offered.filter((tab) => tab !== false);
  const open = all.find(([name]) => name.toLowerCase() === scope.route.params.get("tab")) ?? all[0];
  const content = (await open?.[1](scope)) ?? [];
  return [page_title(scope), progress_section(scope), cancelled_section(scope), maintenance_section(scope), stops_section(scope), tabs(scope.route, all.map(([name]) => [name.toLowerCase(), name])), ...content];
}
