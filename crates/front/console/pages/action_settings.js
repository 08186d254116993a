// @ts-check
// Buttons that set and remove variables and secrets. No secret is ever read back.

import { button, define, send } from "./action_dialog.js";
import { target_of } from "./action_services.js";
import { error_message } from "./api.js";

const NEW_RELEASE = "This makes a release. The next deployment of a Compose file applies that file's variables again, unless the application is an environment.";

/** @type {(key: string | undefined, pattern: string, title: string) => import("./action_dialog.js").Input[]} */
const name_input = (key, pattern, title) => (key ? [] : [["key", "Name", { required: "", pattern, title }]]);

/** @param {string} [names] */
const list_of = (names) => (names ? names.split(", ") : []);

/** @type {(services?: string) => import("./action_dialog.js").Input[]} */
const restart_input = (services) => (services ? [["restart", "Apply it", [[services, `Now: restart ${services}`], ["", "Later: restart nothing"]]]] : []);

/** Sets a secret, and restarts the chosen services. @param {import("./action_dialog.js").Params} params */
async function set_secret({ name, key = "", value = "", restart, request = "", confirm = "" }) {
  const receipt = await send("set-secret", { name, key, value, confirm });
  if (!restart) return receipt;
  const goals = [];
  for (const [i, job] of list_of(restart).entries()) {
    const { follow } = await send("restart", { name: job, request, confirm }).catch((error) => {
      throw new Error(`The secret is set, but ${list_of(restart).slice(i).join(", ")} may still use the old value: ${error_message(error)}`);
    });
    goals.push(follow?.["jobs"]);
  }
  // The node's advice stays if it names a job that was not restarted.
  const notices = receipt.notices?.filter((notice) => !notice.startsWith(`Restart ${restart} to`));
  return { follow: { jobs: goals.join(",") }, notices };
}

define({
  "set-variable": {
    label: "Set variable",
    question: ({ name, key }) => `Set ${key ?? "a variable"} of ${name}?`,
    effect: NEW_RELEASE,
    has_plan: true,
    // The field of a hidden value starts empty, and so does that of a name that may exist. Confirming it so must not blank the variable.
    inputs: ({ key, value }) => [...name_input(key, "[^=\\s]+", "A name without spaces or ="), ["value", "Value", { rows: "2", ...(value ? {} : { required: "" }) }]],
    commands: (params) => [["env", target_of(params), `${params["key"] || "NAME"}=${params["value"] ?? ""}`]],
  },
  "unset-variable": {
    label: "Remove",
    question: ({ name, key }) => `Remove the variable ${key} of ${name}?`,
    effect: NEW_RELEASE,
    has_plan: true,
    commands: (params) => [["env", target_of(params), "--unset", params["key"] ?? ""]],
  },
  "set-secret": {
    label: "Set secret",
    question: ({ name, key }) => `Set ${key ? `the secret ${key}` : "a secret"} of ${name}?`,
    effect: "An earlier value is overwritten, and no rollback brings it back. Running instances keep it until they restart. The next deployment overwrites a secret that the Compose file does not declare as external.",
    inputs: ({ key, services }) => [...name_input(key, "[\\w.\\-]{1,100}", "Letters, digits, dots, underscores and hyphens"), ["value", "Value", { rows: "3", required: "" }], ...restart_input(services)],
    commands: ({ name, key, restart }) => [["secret", "set", "-p", name, key || "NAME"], ...list_of(restart).map((job) => ["restart", target_of({ name: job, application: name })])],
    send: set_secret,
    result: ({ restart }) => (restart ? `The new value is live in ${restart}.` : ""),
  },
  "unset-secret": {
    label: "Delete",
    question: ({ name, key }) => `Delete the secret ${key} of ${name}?`,
    effect: "Its value and all its earlier values are deleted for good. You cannot roll back to a release that uses it, or start a stopped service that does, until you set it again.",
    is_dangerous: true,
    commands: ({ name, key = "" }) => [["secret", "remove", "-p", name, key]],
  },
});

/**
 * Changes a variable of a running service, or without `key` adds one.
 * @param {string} application
 * @param {string} job
 * @param {string} [key]
 * @param {string} shown its value, which must not be written back if it is masked
 */
export function set_variable_button(application, job, key, shown = "") {
  const value = /\(hidden[:)]|\*\*\*/.test(shown) ? "" : shown;
  return button("set-variable", job, key ? { application, key, value } : { application }, key ? "Change" : "Add variable");
}

/** @type {(application: string, job: string, key: string) => HTMLElement | ""} */
export const unset_variable_button = (application, job, key) => button("unset-variable", job, { application, key });

/**
 * Changes a secret, or without `key` adds one.
 * @param {string} application
 * @param {string} [key]
 * @param {string[]} services the running services that use it
 */
export const set_secret_button = (application, key, services = []) => button("set-secret", application, key ? { application, key, services: services.join(", ") } : { application }, key ? "Change" : "Add secret");

/**
 * Deletes a secret that no service uses.
 * @param {string} application
 * @param {{name: string, used_by: string[]}} secret
 */
export const unset_secret_button = (application, { name, used_by }) => (used_by.length ? "" : button("unset-secret", application, { application, key: name }));
