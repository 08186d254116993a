// @ts-check
// The menu, with the pages that the user may open. The cluster's internals are listed only while one of them is open, and APIs only if they are in use.

import { cached, fetch_json, identity, keys_with_prefix, text_of } from "./api.js";
import { address, element, make, make_with } from "./base.js";
import { cluster_diagnosis } from "./diagnosis.js";
import { icon } from "./icons.js";
import { job_report } from "./machines.js";
import { patch } from "./patch.js";

const PROBE_EVERY_MS = 60_000;
/** How long after sign-in a page is listed without the node's answer. A node in trouble must not empty the menu. */
const PROBE_WAIT_MS = 3000;
const BUCKETS = "synod/s3/bucket/";
/** The buckets that Synod makes for itself. */
const OWN_BUCKETS = ["synod-logs", "synod-images"];
/** The pages under the entry Cluster. */
const INTERNALS = ["services", "jobs", "cells", "keys", "sessions", "objects", "zookeeper", "consul"];
/** Other names of a page. @type {Record<string, string>} */
const ALIASES = { nodes: "machines", workers: "machines", rules: "alerts" };

/** Finds out whether a client has used an API. @type {Record<string, () => Promise<boolean>>} */
const PROBES = {
  zookeeper: async () => Boolean(await fetch_json("/synod/zookeeper?path=/")),
  consul: async () => (await fetch_json("/synod/consul")).nodes.length > 0,
  objects: async () => {
    const { kvs = [] } = await keys_with_prefix(BUCKETS, null, { limit: OWN_BUCKETS.length + 1, keys_only: true });
    return kvs.some(({ key }) => !OWN_BUCKETS.includes(text_of(key).slice(BUCKETS.length)));
  },
};

/** @param {string} name */
function is_in_use(name) {
  const probe = PROBES[name];
  return !probe || Boolean(cached(`in use ${name}`, PROBE_EVERY_MS, probe).value);
}

/** A request for each kind of data. The node refuses it to a user who may read none of that kind. */
const READS = {
  applications: () => fetch_json("/synod/applications"),
  series: () => fetch_json("/api/v1/query?query=1"),
  dashboards: () => keys_with_prefix("synod/dashboard/index/", null, { limit: 1, keys_only: true }),
  incidents: () => fetch_json("/synod/incident-records?limit=1"),
  cluster: () => cluster_diagnosis({ at: null }),
  workers: job_report,
  services: () => fetch_json("/synod/services"),
  keys: () => keys_with_prefix("", null, { limit: 1, keys_only: true }),
  sessions: () => fetch_json("/synod/v1/session/list", { limit: "1" }),
};

/** The data of each page, of which the user needs any one kind. @type {Record<string, (keyof typeof READS)[]>} */
const NEEDS = {
  ...{ applications: ["applications"], logs: ["applications"], explore: ["applications"], jobs: ["applications"], dashboards: ["series", "dashboards"], query: ["series"], alerts: ["series"] },
  ...{ incidents: ["incidents"], machines: ["cluster", "workers"], now: ["cluster"], cells: ["cluster"], services: ["services"], keys: ["keys"], sessions: ["sessions"] },
};

let first_shown_ms = 0;

/** @param {keyof typeof READS} kind */
function may_read(kind) {
  const { value, why } = cached(`may read ${kind}`, PROBE_EVERY_MS, () => READS[kind]().then(() => true));
  return value ?? (why ? !/You need a permission|HTTP status 403/.test(why) : performance.now() - first_shown_ms > PROBE_WAIT_MS);
}

const [menu, list, user] = [element("menu"), element("pages"), element("user")];

/**
 * @param {Record<string, import("./base.js").Page>} pages
 * @param {import("./base.js").Route} route
 */
export function show_navigation(pages, { page, subject, params }) {
  first_shown_ms ||= performance.now();
  // The page of one service or job belongs to its application.
  const here = subject && ["services", "jobs"].includes(page) ? "applications" : (ALIASES[page] ?? page);
  const current = (/** @type {string} */ name) => name === here && { "aria-current": "page" };
  const link = (/** @type {string} */ name) => {
    const href = address(name, "", { at: params.get("at") ?? "", range: params.get("range") ?? "" });
    return make_with("a", { href, ...current(name) }, icon(name), pages[name]?.title ?? name);
  };
  const links = (/** @type {string[]} */ names) => names.filter((name) => name === here || (NEEDS[name]?.some(may_read) ?? is_in_use(name))).map(link);
  const main = Object.keys(pages).filter((name) => name !== "account" && !INTERNALS.includes(name) && !ALIASES[name]);
  const is_inside = here === "now" || INTERNALS.includes(here);
  const internals = is_inside ? make_with("div.internals", { role: "group", "aria-label": "Cluster" }, ...links(INTERNALS)) : "";
  patch(list, make_with("nav", { id: "pages", "aria-label": "Pages" }, ...links(main), internals));
  const name = identity().user;
  if (name) patch(user, make_with("a", { id: "user", href: "#account", title: "Your account", ...current("account") }, icon("account"), make("span", name)));
  menu.hidden = false;
}

const is_open = () => menu.ariaExpanded === "true";
/** @param {boolean} opens */
const set_open = (opens) => void (menu.ariaExpanded = String(opens));

menu.append(icon("menu"));
menu.parentElement?.addEventListener("click", ({ target }) => {
  const control = target instanceof Element && target.closest("a, button");
  if (control) set_open(control === menu && !is_open());
});
addEventListener("hashchange", () => set_open(false));
addEventListener("keydown", ({ key }) => {
  if (key !== "Escape" || !is_open()) return;
  set_open(false);
  menu.focus();
});
