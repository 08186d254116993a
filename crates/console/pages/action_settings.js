// @ts-check
// Buttons that set and remove variables and secrets. No value is ever read back.

import { button, define } from "./action_dialog.js";
import { target_of } from "./action_services.js";

const NEW_RELEASE = "This makes a release, which replaces the service's instances one at a time. The next deployment applies the Compose file's variables again.";

/** @type {(key: string | undefined, pattern: string, title: string) => import("./action_dialog.js").Input[]} */
const name_input = (key, pattern, title) => (key ? [] : [["key", "Name", { required: "", pattern, title }]]);

define({
  "set-variable": {
    label: "Set variable",
    question: ({ name, key }) => `Set ${key ?? "a variable"} of ${name}?`,
    effect: NEW_RELEASE,
    inputs: ({ key }) => [...name_input(key, "[^=\\s]+", "A name without spaces or ="), ["value", "Value", { rows: "2" }]],
    commands: (params) => [["env", target_of(params), `${params["key"] || "NAME"}=${params["value"] ?? ""}`]],
  },
  "unset-variable": {
    label: "Remove",
    question: ({ name, key }) => `Remove the variable ${key} of ${name}?`,
    effect: NEW_RELEASE,
    commands: (params) => [["env", target_of(params), "--unset", params["key"] ?? ""]],
  },
  "set-secret": {
    label: "Set secret",
    question: ({ name, key }) => `Set ${key ? `the secret ${key}` : "a secret"} of ${name}?`,
    effect: "An earlier value is overwritten, and no rollback brings it back. Running instances keep it until they restart. The next deployment overwrites a secret that the Compose file does not declare as external.",
    inputs: ({ key }) => [...name_input(key, "[\\w.\\-]{1,100}", "Letters, digits, dots, underscores and hyphens"), ["value", "Value", { rows: "3", required: "" }]],
    commands: ({ name, key }) => [["secret", "set", "-p", name, key || "NAME"]],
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
 */
export const set_variable_button = (application, job, key) => application === "default" ? "" : button("set-variable", job, key ? { application, key } : { application }, key ? "Change" : "Add variable");

/** @type {(application: string, job: string, key: string) => HTMLElement | ""} */
export const unset_variable_button = (application, job, key) => application === "default" ? "" : button("unset-variable", job, { application, key });

/**
 * Changes a secret, or without `key` adds one.
 * @param {string} application
 * @param {string} [key]
 */
export const set_secret_button = (application, key) => button("set-secret", application, key ? { application, key } : { application }, key ? "Change" : "Add secret");

/**
 * Deletes a secret that no service uses.
 * @param {string} application
 * @param {{name: string, used_by: string[]}} secret
 */
export const unset_secret_button = (application, { name, used_by }) => (used_by.length ? "" : button("unset-secret", application, { application, key: name }));
