// @ts-check
// A dialog with a form, which stays open until its request has succeeded.

import { error_message, refresh } from "./api.js";
import { bad, element, escape_bidi, make, make_with } from "./base.js";

/** @typedef {(name: string) => string} Answer returns a field's text */

/** @type {(label: string, name: string, attributes?: Record<string, string>) => HTMLElement} */
export const field = (label, name, attributes = {}) => make("label", label, make_with("input", { name, autocapitalize: "off", spellcheck: "false", ...attributes }));

/** @type {(label: string, name: string, options: [string, string][]) => HTMLElement} */
export const menu = (label, name, options) => make("label", label, make_with("select", { name }, ...options.map(([value, text]) => make_with("option", { value }, text))));

/** @type {(text: string, data: Record<string, string>) => HTMLElement} */
export const dialog_button = (text, data) => make_with("button", { type: "button", "aria-haspopup": "dialog", ...data }, text);

/** @type {Answer} */
export const answer = (name) => String(new FormData(/** @type {HTMLFormElement} */ (element("answer"))).get(name) ?? "").trim();

/**
 * Opens the dialog for actions.
 * @param {{prompt: string, effect: string, do: string}} texts by the IDs of their elements
 * @param {HTMLElement[]} inputs
 * @param {() => Promise<unknown>} submit
 */
export function ask(texts, inputs, submit) {
  const [dialog, form, confirm] = /** @type {[HTMLDialogElement, HTMLFormElement, HTMLButtonElement]} */ (["question", "answer", "do"].map(element));
  Object.entries({ ...texts, outcome: "", preview: "", command: "" }).forEach(([id, text]) => element(id).replaceChildren(escape_bidi(text)));
  element("inputs").replaceChildren(...inputs);
  confirm.classList.remove("danger");
  confirm.disabled = false;

  form.onsubmit = (event) => {
    event.preventDefault();
    confirm.disabled = true;
    const done = () => {
      dialog.close();
      refresh();
    };
    submit().then(done, (error) => {
      element("outcome").replaceChildren(bad(error_message(error)));
      confirm.disabled = false;
    });
  };
  dialog.showModal();
}
