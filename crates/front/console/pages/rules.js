// @ts-check
// The rule files, scrape targets and retention that the cluster stores, and one of those with its history.

import { cached, error_message, fetch_json } from "./api.js";
import { bad, duration, format_time, good, link_to, make, quiet, section, size, table, title, warn } from "./base.js";
import { new_alert_button, new_rules_button } from "./document_dialogs.js";
import { fetch_document, fetch_listing, id_of, may_change, path_of } from "./documents.js";
import { dialog_button } from "./form_dialog.js";

/**
 * @typedef {import("./documents.js").Document} Document
 * @typedef {{name: string, type: string, query: string, health: string, state?: string, duration?: number, lastError?: string, missingNodes?: string[]}} Rule
 * @typedef {{node: string, warnings: string[], config: {retention: {time_ms: number, bytes: number}} | null}} NodeReport
 */

const REFRESH_MS = 3000;
const NODES_REFRESH_MS = 10_000;
const CHANGES_SHOWN = 20;

/** This node's groups of rules. @returns {{value?: {data: {groups: {name: string, file: string, rules: Rule[]}[]}}, why?: string}} */
export const rule_groups = () => cached("rules", REFRESH_MS, () => fetch_json("/api/v1/rules?exclude_alerts=true"));

/** @type {(application: string | null) => Promise<Document[]>} */
const fetch_history = (application) => fetch_json(`/synod/monitor/history?${new URLSearchParams({ application: application ?? "" })}`);

/** @param {Document} one */
const origin_of = ({ release, version }) => (release ? `release ${release}` : version ? `version ${version}` : "");

/** @param {Rule} rule */
export function rule_state({ health, state, lastError = "", missingNodes = [] }) {
  if (health === "err") return bad(lastError);
  if (health !== "ok") return make("span.quiet", "not evaluated yet");

  const words = `${state === "inactive" ? "not firing" : (state ?? "recording")}${missingNodes.length ? `, without the data of ${missingNodes.join(", ")}` : ""}`;
  return (state === "firing" ? bad : state === "pending" || missingNodes.length ? warn : good)(words);
}

/** @param {string} path */
const rules_in = (path) => (rule_groups().value?.data.groups ?? []).filter(({ file }) => file === path).flatMap((group) => group.rules);

/** @type {(all: Document[], empty: string) => HTMLElement} */
function documents_table(all, empty) {
  const rows = all.map((one) => {
    const failure = one.error ?? rules_in(path_of(one)).find(({ health }) => health === "err")?.lastError;
    const note = failure ? bad(failure) : one.is_removal ? "removed" : "";
    return [link_to("rules", path_of(one)), origin_of(one), one.at_ms ? format_time(one.at_ms) : "", one.user ?? "", note];
  });
  return table(["File", "From", "Changed", "By", "Note"], rows, empty);
}

/** The sections about the whole cluster. A team gets none. @param {import("./documents.js").Listing} all */
function cluster_sections({ documents, may_change_cluster }) {
  /** @type {{value?: NodeReport[], why?: string}} */
  const { value: nodes, why } = cached("monitor nodes", NODES_REFRESH_MS, () => fetch_json("/synod/monitor/nodes"));
  if (!nodes) return [why && !why.includes("permission") ? section("Nodes", bad(why)) : ""];

  /** @type {(text: string, verb: string) => import("./base.js").Part} */
  const button = (text, verb) => (may_change_cluster ? make("p.buttons", dialog_button(text, { "data-document": verb })) : "");
  const retentions = nodes.map(({ node, config }) => [node, config ? duration(config.retention.time_ms) : "unknown", config ? (config.retention.bytes ? size(config.retention.bytes) : "no limit") : "unknown"]);
  const differences = nodes.flatMap(({ node, warnings }) => warnings.map((one) => make("p", warn(`${node} ${one}`))));
  const history = cached("cluster's documents' history", NODES_REFRESH_MS, () => fetch_history(null));

  return [
    section("Scrape targets", documents_table(documents.filter(({ kind }) => kind === "scrape"), "None are stored. Deployed services are scraped without any."), button("Add targets…", "new-scrape")),
    section("Retention of metrics", table(["Node", "Time", "Size"], retentions, ""), button("Change…", "retention")),
    section("The nodes' own files", ...(differences.length ? differences : [make("p", good("All nodes have the same rule files and scrape jobs."))])),
    section("Latest changes", documents_table((history.value ?? []).slice(0, CHANGES_SHOWN), history.why ?? "None yet.")),
  ];
}

/** @param {string} path */
async function one_document(path) {
  const id = id_of(path);
  const [all, history, current] = await Promise.all([fetch_listing(), fetch_history(id.application), fetch_document(id).catch(error_message)]);
  const listed = all.documents.filter((one) => path_of(one) === path);
  const [released, stored] = [listed.find(({ release }) => release), listed.find(({ release }) => !release)];

  /** @type {(text: string, verb: string, version?: number | null) => import("./base.js").Part} */
  const button = (text, verb, version = null) =>
    may_change(all, id.application) ? dialog_button(text, { "data-document": verb, "data-path": path, "data-version": String(version ?? ""), "data-seen": String(stored?.version ?? 0) }) : "";

  const changes = history.filter((one) => path_of(one) === path).map((one) => {
    const may_restore = !one.is_removal && !released && one.version !== stored?.version;
    return [String(one.version), format_time(one.at_ms), one.user ?? "", one.is_removal ? "removed" : may_restore ? button("Restore…", "edit", one.version) : ""];
  });
  const states = rules_in(path).map((rule) => [rule.type === "alerting" ? link_to("alerts", rule.name) : rule.name, rule_state(rule)]);

  const state = released ? `From ${origin_of(released)}. To change it, edit the file that the Compose file names, and deploy.` : stored ? origin_of(stored) : "";
  return [
    title(path, state, stored && !released ? button("Edit…", "edit") : "", stored ? button("Remove…", "remove") : ""),
    id.kind.endsWith("rules") && listed.length ? section("Rules", table(["Name", "State"], states, rule_groups().why ?? "This node has not loaded it yet.")) : "",
    section("", typeof current === "string" ? quiet(current) : make("pre", current.text ?? "")),
    changes.length ? section("History", table(["Version", "Time", "By", ""], changes, "")) : "",
  ];
}

/** @type {import("./base.js").Page} */
export const rules = {
  title: "Rules",
  every_ms: REFRESH_MS,
  async show(route) {
    if (route.subject) return one_document(route.subject);

    const all = await fetch_listing();
    const files = all.documents.filter(({ kind }) => kind.endsWith("rules"));
    return [
      title("Rules", "", new_alert_button(), new_rules_button()),
      ...all.warnings.map((one) => make("p", warn(one))),
      section("Rule files", documents_table(files, "None are stored yet.")),
      ...cluster_sections(all),
    ];
  },
};
