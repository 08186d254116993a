// @ts-check
// Buttons that change the cluster itself. Those of applications are in the files `action_*.js`.

import { define } from "./action_dialog.js";
import { fetch_text } from "./api.js";
import { address } from "./base.js";
import { COMMON_UNITS } from "./units.js";

export { button } from "./action_dialog.js";

define({
  lead: {
    label: "Make leader",
    question: ({ name }) => `Make ${name} the leader?`,
    effect: "Leadership is transferred. Writes pause briefly, and none are lost.",
    commands: ({ name }) => [["admin", "member", "lead", name]],
  },
  drain: {
    label: "Drain",
    question: ({ name }) => `Drain ${name}?`,
    effect: "It gets no new tasks. Its services move to other machines, and its jobs run to completion.",
    is_dangerous: true,
    inputs: () => [["volumes", "If it holds volumes", [["refuse", "Do not drain it"], ["leave", "Stop their services meanwhile"]]]],
    commands: ({ name, volumes }) => [["job", "drain", name, "--detach", ...(volumes === "leave" ? ["--leave-volumes"] : [])]],
  },
  undrain: {
    label: "End drain",
    question: ({ name }) => `End the drain of ${name}?`,
    effect: "Pending tasks may start there immediately.",
    commands: ({ name }) => [["job", "drain", name, "--off"]],
  },
  "save-panel": {
    label: "Save as panel",
    question: () => "Save this query as a panel?",
    effect: "The panel is added to the dashboard, which is created if it does not exist.",
    inputs: () => [
      ["name", "Dashboard", { value: "", required: "", pattern: "[a-z0-9\\-]{1,64}", placeholder: "my-dashboard", title: "Lowercase letters, digits and hyphens" }],
      ["title", "Panel title", { required: "", maxlength: "200" }],
      ["query", "Query", { required: "", rows: "2" }],
      ["unit", "Unit", COMMON_UNITS],
    ],
    commands: () => [],
    destination: ({ name }) => address("dashboards", name),
  },
  compact: {
    label: "Compact",
    question: ({ name }) => `Compact up to revision ${name}?`,
    effect: "Old versions of keys are deleted permanently. Current values are kept. Watchers that are further behind must read again.",
    is_dangerous: true,
    // Both need the role root.
    right: "lead",
    needs_node: true,
    commands: ({ name, cell }) => [["keyspace", "compact", name, ...(cell ? ["--cell", cell] : [])]],
    async send({ name, cell }) {
      await fetch_text("/v3/kv/compaction", { method: "POST", headers: cell ? { "synod-cell": cell } : {}, body: JSON.stringify({ revision: name }) });
      return {};
    },
  },
});
