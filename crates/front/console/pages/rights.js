// @ts-check
// What the user may do. The node checks each action again.

import { cached, fetch_json } from "./api.js";

/**
 * The response of `/synod/rights`. `everywhere`: the actions that the user may take on any subject.
 * @typedef {{user: string | null, everywhere: string[], applications: Record<string, string[]>, may_silence: boolean}} Rights
 */

const REFRESH_MS = 5000;

/** @returns {Rights | undefined} */
const rights = () => cached("rights", REFRESH_MS, () => fetch_json("/synod/rights")).value;

/**
 * Returns whether the user may take an action. It is false until the rights have loaded.
 * @param {string} action
 * @param {string} [application]
 */
export function may(action, application = "") {
  const value = rights();
  if (!value) return false;
  const own = Object.hasOwn(value.applications, application) ? value.applications[application] : [];
  return value.everywhere.includes(action) || Boolean(own?.includes(action));
}

export const may_add_silence = () => Boolean(rights()?.may_silence);

/** A silence without an application needs the role root, as `lead` does. @param {string | null | undefined} application */
export function may_end_silence(application) {
  if (!application) return may("lead");
  // The rights list only the applications that have a job.
  return Object.hasOwn(rights()?.applications ?? {}, application) ? may("stop", application) : may_add_silence();
}
