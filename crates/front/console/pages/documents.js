// @ts-check
// The documents that the cluster stores for its monitor: rule files, scrape targets, the retention, and the dashboards of releases.

import { cached, fetch_json } from "./api.js";
import { link_to, section, table } from "./base.js";

/**
 * @typedef {{application: string | null, kind: string, name: string}} Id
 * @typedef {Id & {version: number | null, release: number | null, at_ms: number, user: string | null, is_removal: boolean,
 *   error: string | null, text?: string}} Document
 * @typedef {{documents: Document[], warnings: string[], may_change_cluster: boolean, may_change: string[]}} Listing
 */

const REFRESH_MS = 5000;

/** @returns {Promise<Listing>} */
export const fetch_listing = () => fetch_json("/synod/monitor/documents");
export const listing = () => cached("documents", REFRESH_MS, fetch_listing);

/** The name of a document in addresses, and as the file of its groups of rules. @param {Id} id */
export const path_of = ({ application, kind, name }) => [application, kind, name].filter(Boolean).join("/");

/** @type {(path: string) => Id} */
export function id_of(path) {
  const [name = "", kind = "", application = null] = path.split("/").reverse();
  return { application, kind, name };
}

/** @type {(all: Listing | undefined, application: string | null) => boolean} */
export const may_change = (all, application) => Boolean(application ? all?.may_change.includes(application) : all?.may_change_cluster);

/** @type {(id: Id, version?: string) => Promise<Document>} */
export const fetch_document = ({ application, kind, name }, version = "") => fetch_json(`/synod/monitor/document?${new URLSearchParams({ application: application ?? "", kind, name, version })}`);

/**
 * Stores a text, or with `null` removes the document.
 * @param {Id} id
 * @param {string | null} text
 * @param {{seen?: number | null, dry_run?: boolean, is_confirmed?: boolean}} how `seen`: the version that it replaces, or 0 for none
 * @returns {Promise<{warnings: string[], loss: string | null}>}
 */
export const change = ({ application, kind, name }, text, how) => fetch_json("/synod/monitor/change", { id: { application, kind, name }, action: text === null ? "remove" : { set: text }, ...how });

/** Reads the dashboard `APPLICATION/dashboard/NAME`, which may be wrapped as by Grafana's API. @param {string} path */
export async function read_released_dashboard(path) {
  const json = JSON.parse((await fetch_document(id_of(path))).text ?? "");
  const inner = json.dashboard ?? json;
  return inner.apiVersion ? inner.spec : inner;
}

/** Lists the dashboards that have come with releases; empty if there are none. @param {string} find */
export function released_dashboards(find) {
  const all = (listing().value?.documents ?? []).filter((one) => one.kind === "dashboard" && path_of(one).includes(find));
  const rows = all.map((one) => [link_to("dashboards", path_of(one), one.name), one.application ?? "", String(one.release)]);
  return rows.length ? section("From releases", table(["Dashboard", "Application", "Release"], rows, "")) : "";
}
