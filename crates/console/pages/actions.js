// @ts-check
// Buttons that change the cluster, and their confirmation dialog.

import { error_message, fetch_text } from "./api.js";
import { abbreviate, element, escape_bidi, make_with } from "./base.js";

const JOB_PERMISSION = "write permission on synod/job/";

/** @type {Record<string, {label: string, question_for: (name: string) => string, effect: string, permission: string}>} */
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
    permission: JOB_PERMISSION,
  },
  restart: { label: "Restart", question_for: (name) => `Restart ${name}?`, effect: "Its instances are restarted one at a time, as in an update.", permission: JOB_PERMISSION },
  rerun: {
    label: "Run again",
    question_for: (name) => `Run ${name} again?`,
    effect: "Running tasks are stopped. Then all tasks start again, including completed ones.",
    permission: JOB_PERMISSION,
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
 * @param {string} name of the node or job; for `compact`, the revision
 * @param {string} cell for `compact`; empty: the first
 */
export function button(action, name, cell = "") {
  return make_with("button", { type: "button", "data-action": action, "data-name": name, "data-cell": cell }, `${ACTIONS[action]?.label}…`);
}

/**
 * @param {string} action
 * @param {string} name
 * @param {string} cell
 */
function act(action, name, cell) {
  if (action === "compact") {
    return fetch_text("/v3/kv/compaction", { method: "POST", headers: cell ? { "synod-cell": cell } : {}, body: JSON.stringify({ revision: name }) });
  }
  return fetch_text(`/synod/action/${action === "rerun" ? "restart" : action}?${new URLSearchParams({ name })}`, { method: "POST", headers: { "synod-action": "1" } });
}

const question = /** @type {HTMLDialogElement} */ (element("question"));
const yes = /** @type {HTMLButtonElement} */ (element("do"));

element("page").addEventListener("click", ({ target }) => {
  const { action = "", name = "", cell = "" } = target instanceof HTMLElement ? target.dataset : {};
  const spec = ACTIONS[action];
  if (!spec) return;
  const texts = { prompt: abbreviate(spec.question_for(name)), effect: spec.effect, permission: `If authentication is enabled, this requires ${spec.permission}.`, outcome: "", do: spec.label };
  for (const [id, text] of Object.entries(texts)) element(id).textContent = escape_bidi(text);
  yes.disabled = false;
  yes.onclick = async () => {
    yes.disabled = true;
    try {
      await act(action, name, cell);
      question.close();
      dispatchEvent(new Event("loaded"));
    } catch (error) {
      element("outcome").textContent = escape_bidi(`✕ ${error_message(error)}`);
      yes.disabled = false;
    }
  };
  question.showModal();
});
