// @ts-check
// The nodes, services and checks that Consul's clients have registered.

import { fetch_json } from "./api.js";
import { bad, good, make, paginate, section, table, title, warn } from "./base.js";

/**
 * @typedef {{node: string, id: string, name: string, address: string, tags: string[], status: string}} Service
 * @typedef {{node: string, id: string, status: string, detail: string}} Check
 * @typedef {{name: string, address: string, is_agent: boolean, status: string, services: number}} CatalogNode
 */

/** @param {string} status */
const badge = (status) => (status === "passing" ? good : status === "warning" ? warn : bad)(status);

/** @type {import("./base.js").Page} */
export const consul = {
  title: "Consul",
  every_ms: 2000,
  async show(route) {
    /** @type {{nodes: CatalogNode[], services: Service[], failing: Check[]}} */
    const { nodes, services, failing } = await fetch_json("/synod/consul");
    const [shown, pager] = paginate(route, services);
    const check_rows = failing.map((one) => [one.node, one.id, badge(one.status), one.detail]);
    const service_rows = shown.map((one) => [one.name, one.id, one.node, one.address, one.tags.join(", "), badge(one.status)]);
    const node_rows = nodes.map((one) => [one.name, one.address, one.is_agent ? "Synod node" : "external", String(one.services), badge(one.status)]);
    const unused = "No client has used Consul's catalog yet. Nodes serve it at listen-consul-urls.";
    return [
      title("Consul", ""),
      section("Failing checks", table(["Node", "Check", "Status", "Output"], check_rows, "None.")),
      section("Services", make("div.stack", table(["Service", "ID", "Node", "Address", "Tags", "Status"], service_rows, "No service is registered."), pager)),
      section("Nodes", table(["Node", "Address", "Kind", "Services", "Status"], node_rows, unused)),
    ];
  },
};
