// @ts-check
// What the user may do. The node checks each action again.

import { cached, fetch_json } from "./api.js";

/**
 * The response of `/synod/rights`. `everywhere`: the actions that the user may take on any subject.
 * @typedef {{user: string | null, everywhere: string[], applications: Record<string, string[]>}} Rights
 */

const REFRESH_MS = 5000;

/**
 * Returns whether the user may take an action. It is false until the rights have loaded.
 * @param {string} action
 * @param {string} [application]
 */
export function may(action, application = "") {
  /** @type {{value?: Rights}} */
  const { value } = cached("rights", REFRESH_MS, () => fetch_json("/synod/rights"));
  if (!value) return false;
  const own = Object.hasOwn(value.applications, application) ? value.applications[application] : [];
  return value.everywhere.includes(action) || Boolean(own?.includes(action));
}
