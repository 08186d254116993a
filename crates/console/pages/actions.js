// @ts-check
// Buttons that change the cluster, and their confirmation dialog.

import { error_message, fetch_text } from "./api.js";
import { abbreviate, address, element, escape_bidi, make, make_with } from "./base.js";

const JOB_PERMISSION = "write permission on synod/job/";
const OWN_JOB_PERMISSION = `${JOB_PERMISSION}, or a grant of the job's application`;

/**
 * An input of the dialog: the parameter's name, its label, and its attributes or its options.
 * @typedef {[string, string, Record<string, string> | [string, string][]]} Input
 * @typedef {Record<string, string>} Params
 */

const COUNT = { type: "number", min: "1", required: "" };
/** @type {[string, string][]} */
const PANEL_UNITS = [["short", "number"], ["s", "seconds"], ["bytes", "bytes"], ["percentunit", "share of 1"], ["reqps", "requests per second"]];

/**
 * `inputs` gets the button's parameters.
 * @type {Record<string, {label: string, question_for: (name: string) => string, effect: string, permission: string,
 *   inputs?: (params: Params) => Input[]}>}
 */
const ACTIONS = {
  lead: {
    label: "Make leader",
    question_for: (name) => `Make ${name} the leader?`,
    effect: "Leadership is transferred. Writes pause briefly, and none are lost.",
    permission: "the root role",
  },
  drain: {
    label: "Drain",
    question_for: (name) => `Drain ${name}?`,
    effect: "It gets no new tasks. Its services move to other machines, and its jobs run to completion.",
    permission: JOB_PERMISSION,
  },
  undrain: { label: "End drain", question_for: (name) => `End the drain of ${name}?`, effect: "Pending tasks may start there immediately.", permission: JOB_PERMISSION },
  stop: {
    label: "Stop",
    question_for: (name) => `Stop ${name}?`,
    effect: "Its tasks are sent a stop signal, and are killed if they do not exit in time. It is not restarted.",
    permission: OWN_JOB_PERMISSION,
  },
  restart: { label: "Restart", question_for: (name) => `Restart ${name}?`, effect: "Its instances are restarted one at a time, as in an update.", permission: OWN_JOB_PERMISSION },
  scale: {
    label: "Scale",
    question_for: (name) => `Scale ${name}?`,
    effect: "Instances are started or stopped to match. The others keep running.",
    permission: OWN_JOB_PERMISSION,
    inputs: ({ count }) => (count ? [["count", "Instances", COUNT]] : [["min", "Minimum instances", COUNT], ["max", "Maximum instances", COUNT]]),
  },
  revert: {
    label: "Revert",
    question_for: (name) => `Revert ${name}?`,
    effect: "The earlier version is rolled out one instance at a time. The number of instances stays the same.",
    permission: OWN_JOB_PERMISSION,
    inputs: ({ versions = "" }) => [["version", "Version", versions.split(",").map((number) => /** @type {[string, string]} */ ([number, number]))]],
  },
  rollback: {
    label: "Roll back",
    question_for: (steps) => `Roll back ${steps.split(",").map((step) => step.replace(":", " to version ")).join(", and ")}?`,
    effect: "The earlier version is rolled out one instance at a time. Data in volumes and databases is not rolled back.",
    permission: OWN_JOB_PERMISSION,
  },
  "rollback-release": {
    label: "Roll back",
    question_for: (goal) => `Roll back ${goal.replace(":", " to release ")}?`,
    effect: "Its services, schedules, routes and secrets return to that release. Secrets that were set by hand stay. Data in volumes and databases is not rolled back.",
    permission: OWN_JOB_PERMISSION,
  },
  "save-panel": {
    label: "Save as panel",
    question_for: () => "Save this query as a panel?",
    effect: "The panel is added to the dashboard, which is created if it does not exist.",
    permission: "read and write permission on synod/dashboard/",
    inputs: () => [
      ["name", "Dashboard", { required: "", pattern: "[a-z0-9\\-]{1,64}", placeholder: "my-dashboard", title: "Lowercase letters, digits and hyphens" }],
      ["title", "Panel title", { required: "", maxlength: "200" }],
      ["unit", "Unit", PANEL_UNITS],
    ],
  },
  rerun: {
    label: "Run again",
    question_for: (name) => `Run ${name} again?`,
    effect: "Running tasks are stopped. Then all tasks start again, including completed ones.",
    permission: OWN_JOB_PERMISSION,
  },
  compact: {
    label: "Compact",
    question_for: (revision) => `Compact up to revision ${revision}?`,
    effect: "Old versions of keys are deleted permanently. Current values are kept. Watchers that are further behind must read again.",
    permission: "the root role",
  },
};

/**
 * @param {string} action
 * @param {string} name of the node or job; for `compact`, the revision; for `rollback`, `JOB:VERSION,…`; for `rollback-release`,
 *   `APPLICATION:RELEASE`; for `save-panel`, the query
 * @param {Params} params further arguments, and the initial values of inputs
 */
export function button(action, name, params = {}) {
  return make_with("button", { type: "button", "data-action": action, "data-name": name, "data-params": JSON.stringify(params) }, `${ACTIONS[action]?.label}…`);
}

/**
 * @param {string} action
 * @param {string} name
 * @param {Params} params
 */
async function act(action, name, params) {
  const { cell } = params;
  if (action === "compact") {
    await fetch_text("/v3/kv/compaction", { method: "POST", headers: cell ? { "synod-cell": cell } : {}, body: JSON.stringify({ revision: name }) });
    return;
  }
  const query = new URLSearchParams({ [action === "save-panel" ? "query" : "name"]: name, ...params });
  await fetch_text(`/synod/action/${action === "rerun" ? "restart" : action}?${query}`, { method: "POST", headers: { "synod-action": "1" } });
  // The job's page shows the rollout.
  if (action === "rollback" && location.hash.startsWith("#logs")) location.hash = address("jobs", name.split(":")[0]);
  if (action === "save-panel") location.hash = address("dashboards", params["name"]);
}

/**
 * @param {Input} input
 * @param {Params} initial
 */
function draw_input([name, label, details], initial) {
  if (!Array.isArray(details)) return make("label", label, make_with("input", { name, value: initial[name] ?? "", ...details }));
  return make("label", label, make_with("select", { name }, ...details.map(([value, text]) => make_with("option", { value }, text))));
}

const dialog = /** @type {HTMLDialogElement} */ (element("question"));
const form = /** @type {HTMLFormElement} */ (element("answer"));
const confirm = /** @type {HTMLButtonElement} */ (element("do"));

element("cancel").addEventListener("click", () => dialog.close());
element("page").addEventListener("click", ({ target }) => {
  const { action = "", name = "", params: encoded = "{}" } = target instanceof HTMLElement ? target.dataset : {};
  const spec = ACTIONS[action];
  if (!spec) return;
  /** @type {Params} */
  const params = JSON.parse(encoded);
  const texts = { prompt: abbreviate(spec.question_for(name)), effect: spec.effect, permission: `If authentication is enabled, this requires ${spec.permission}.`, outcome: "", do: spec.label };
  for (const [id, text] of Object.entries(texts)) element(id).textContent = escape_bidi(text);
  element("inputs").replaceChildren(...(spec.inputs?.(params) ?? []).map((input) => draw_input(input, params)));
  confirm.disabled = false;
  confirm.classList.toggle("danger", action !== "save-panel");
  form.onsubmit = async (event) => {
    event.preventDefault();
    confirm.disabled = true;
    try {
      await act(action, name, { ...params, ...Object.fromEntries([...new FormData(form)].map(([key, value]) => [key, String(value)])) });
      dialog.close();
      dispatchEvent(new Event("loaded"));
    } catch (error) {
      element("outcome").textContent = escape_bidi(`✕ ${error_message(error)}`);
      confirm.disabled = false;
    }
  };
  dialog.showModal();
  (element("inputs").querySelector("input") ?? element("cancel")).focus();
});
