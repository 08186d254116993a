// @ts-check
// The dialog of an action: what will happen, the same as a command, and then the progress.

import { draw_plan } from "./action_plan.js";
import { Conflict, error_message, fetch_json, fetch_text, identity, refresh, Unconfirmed } from "./api.js";
import { abbreviate, bad, element, escape_bidi, good, make, make_with, quiet, sentence } from "./base.js";
import { may } from "./rights.js";

/**
 * An input of the dialog: the parameter's name, its label, and its attributes or its options. With `rows`, it has several lines.
 * @typedef {[string, string, Record<string, string> | [string, string][]]} Input
 * @typedef {Record<string, string> & {name: string}} Params
 * @typedef {import("./base.js").Part} Part
 * @typedef {import("./action_state.js").Progress} Progress
 */

/**
 * The response to an action. `follow`: the query for its progress, unless it is complete.
 * @typedef {{follow?: Record<string, string>, notices?: string[], plan?: import("./action_plan.js").Plan}} Receipt
 */

/**
 * Each function gets the button's parameters, with the values of the inputs.
 * @typedef {object} Action
 * @property {string} label
 * @property {(params: Params) => string} question
 * @property {string} effect
 * @property {(params: Params) => string} [result] what is true once it is done
 * @property {(params: Params) => string[][]} commands the words after `synod`
 * @property {(params: Params) => Input[] | Promise<Input[]>} [inputs]
 * @property {(params: Params) => Promise<Part>} [preview] is loaded again when another option is chosen
 * @property {boolean} [needs_preview] whether the user must see the preview before confirming
 * @property {boolean} [has_plan] whether it makes a release, whose plan the user must see before confirming
 * @property {boolean} [is_dangerous]
 * @property {boolean} [needs_node] whether it calls an API that the public host does not forward
 * @property {string} [right] the action whose right it needs, if not its own
 * @property {(params: Params, subject: string) => Promise<Receipt>} [send]
 * @property {(params: Params) => string} [destination] the page that shows the result, for which the dialog closes itself unless it has notices
 */

const POLL_MS = 1000;
/** The pause in typing after which a plan is requested. */
const TYPING_MS = 300;
/** How long "Done" is shown before a dialog closes itself. */
const DONE_SHOWN_MS = 1500;
/** Failures in a row to read the progress, after which the outcome counts as unknown. */
const READ_FAILURES_MAX = 30;

/** @type {Map<string, Action>} */
const ACTIONS = new Map();
const dialog = /** @type {HTMLDialogElement} */ (element("question"));
const form = /** @type {HTMLFormElement} */ (element("answer"));
const confirm = /** @type {HTMLButtonElement} */ (element("do"));
/** Ends when the dialog closes, so that late responses do not reach the next one. */
let showing = new AbortController();

/** @param {Record<string, Action>} actions */
export function define(actions) {
  for (const [name, action] of Object.entries(actions)) ACTIONS.set(name, action);
}

/**
 * Returns the button of an action, or "" if the user may not take it.
 * @param {string} action
 * @param {string} name its subject
 * @param {Record<string, string>} params further arguments, the initial values of inputs, and the subject's `application`
 * @param {string} [label]
 */
export function button(action, name, params = {}, label) {
  const spec = ACTIONS.get(action);
  if (!spec || (spec.needs_node && identity().public_host) || !may(spec.right ?? action, params["application"])) return "";
  const data = { "data-action": action, "data-name": name, "data-params": JSON.stringify(params) };
  return make_with("button", { type: "button", "aria-haspopup": "dialog", ...data }, `${label ?? spec.label}…`);
}

/**
 * Sends an action. Its `value` travels in the body, because URLs are logged.
 * @param {string} action
 * @param {Record<string, string>} params
 * @returns {Promise<Receipt>}
 */
export async function send(action, { value, ...params }) {
  const how = { method: "POST", headers: { "synod-action": "1" }, body: JSON.stringify({ value }) };
  return JSON.parse(await fetch_text(`/synod/action/${action}?${new URLSearchParams(params)}`, how));
}

const new_request_id = () => Array.from(crypto.getRandomValues(new Uint8Array(6)), (byte) => byte.toString(16).padStart(2, "0")).join("");

/** @param {number} ms */
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/**
 * Reads the progress of some work until it has ended, and throws unless it has succeeded.
 * @param {Record<string, string>} query
 * @param {(progress: Progress) => void} [report]
 */
export async function follow(query, report) {
  const { signal } = showing;
  for (let failures = 0; dialog.open; await sleep(POLL_MS)) {
    /** @type {Progress | undefined} */
    const progress = await fetch_json(`/synod/applications/progress?${new URLSearchParams(query)}`).catch((error) => {
      if (++failures > READ_FAILURES_MAX) throw new Error(`The outcome is unknown: ${error_message(error)}`);
    });
    signal.throwIfAborted();
    if (!progress) continue;
    failures = 0;
    report?.(progress);
    if (progress.state === "failed") throw new Error(progress.error || "It has failed. An administrator can see why.");
    if (progress.state === "done") return progress;
  }
  throw new Error("The dialog was closed.");
}

/** @param {string} word */
const shell_quote = (word) => (/^[\w@%+:,./-][\w@%+=:,./-]*$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);

/**
 * Returns a field that takes several lines, but gets no line end by accident, which would become a part of a password.
 * @param {Record<string, string>} attributes
 * @param {string} value
 */
function draw_textarea(attributes, value) {
  const field = /** @type {HTMLTextAreaElement} */ (make_with("textarea", { enterkeyhint: "done", ...attributes }));
  field.value = value;

  field.onkeydown = (event) => {
    if (event.key !== "Enter" || event.shiftKey || event.isComposing || field.value.includes("\n")) return;
    event.preventDefault();
    if (!confirm.disabled) form.requestSubmit();
  };
  field.oninput = (event) => {
    const is_pasted = event instanceof InputEvent && event.inputType.startsWith("insertFrom");
    if (is_pasted && /^[^\n]*\n+$/.test(field.value)) field.value = field.value.replaceAll("\n", "");
  };
  return field;
}

/**
 * @param {Input} input
 * @param {Params} initial
 */
function draw_input([name, label, details], initial) {
  if (Array.isArray(details)) return make("label", label, make_with("select", { name }, ...details.map(([value, text]) => make_with("option", { value }, text))));
  const plain = { name, autocomplete: "off", autocapitalize: "off", autocorrect: "off", spellcheck: "false", ...details };
  return make("label", label, details["rows"] ? draw_textarea(plain, initial[name] ?? "") : make_with("input", { value: initial[name] ?? "", ...plain }));
}

/**
 * Replaces an element's content if it differs, because a screen reader announces each change.
 * @param {string} id
 * @param {...Part} parts
 */
function put(id, ...parts) {
  const next = make("div", ...parts);
  if (element(id).textContent !== next.textContent) element(id).replaceChildren(...next.childNodes);
}

/** Empties the dialog, which the silences use too. An input may hold a secret. */
function reset() {
  showing.abort();
  for (const id of ["inputs", "preview", "command", "outcome"]) element(id).replaceChildren();
  put("cancel", "Cancel");
  confirm.hidden = false;
  form.oninput = null;
}

/**
 * Shows the dialog without inputs.
 * @param {string} question
 * @param {string} effect
 */
function show(question, effect) {
  reset();
  showing = new AbortController();
  put("prompt", abbreviate(question));
  put("effect", effect);
  confirm.disabled = true;
  dialog.showModal();
  element("cancel").focus();
  return showing.signal;
}

/** Asks before something that is no action on the cluster. @type {(label: string, effect: string, act: () => void) => void} */
export function ask_first(label, effect, act) {
  show(`${label}?`, effect);
  Object.assign(confirm, { textContent: label, disabled: false }).classList.add("danger");
  form.onsubmit = (event) => {
    event.preventDefault();
    dialog.close();
    act();
  };
}

/**
 * Adds the input that confirms a change of a protected environment.
 * @param {string} label
 * @param {Params} initial
 */
function ask_for_name(label, initial) {
  const input = draw_input(["confirm", label, { required: "" }], initial);
  element("inputs").append(input);
  input.querySelector("input")?.focus();
}

/** @param {string[][]} commands */
function show_commands(commands) {
  const lines = commands.map((words) => make("div", make("code", ["synod", ...words].map(shell_quote).join(" "))));
  put("command", lines.length ? make("span.quiet", "The same as a command:") : "", ...lines);
}

/**
 * Turns the dialog into a report, and returns once the work has succeeded.
 * @param {Receipt} receipt
 * @param {string} [result]
 */
async function show_progress({ follow: query, notices = [] }, result) {
  const notes = () => notices.map((notice) => make("p", sentence(notice)));
  element("inputs").replaceChildren();
  put("prompt", (element("prompt").textContent ?? "").replace(/\?$/, ""));
  put("effect");
  put("cancel", "Close");
  element("cancel").focus();
  confirm.hidden = true;
  put("preview", ...notes());
  put("outcome", "In progress. It goes on if you close this dialog.");
  if (query) await follow(query, ({ lines }) => put("preview", ...notes(), make("ul.steps", ...lines.map((line) => make("li", line)))));
  put("outcome", good("Done"), result ? ` ${result}` : "");
  refresh();
}

/** Returns the function that shows an error, while its dialog is open. @param {AbortSignal} signal */
const complain = (signal) => (/** @type {unknown} */ error) => {
  if (!signal.aborted) put("outcome", bad(error_message(error)));
};

/**
 * @param {Promise<Receipt>} response
 * @param {Action} spec
 * @param {Params} params
 * @param {AbortSignal} signal
 */
async function carry_out(response, spec, params, signal) {
  confirm.disabled = true;
  put("outcome");
  const receipt = await response.finally(() => {
    if (!signal.aborted) confirm.disabled = false;
  }).catch((error) => {
    const is_lost = error instanceof TypeError || error instanceof DOMException;
    throw is_lost ? new Error("No response arrived, so the action may or may not have taken effect.") : error;
  });
  signal.throwIfAborted();
  await show_progress(receipt, spec.result?.(params));
  if (receipt.notices?.length) return;
  if (receipt.follow) {
    if (!spec.destination) return;
    await sleep(DONE_SHOWN_MS);
    signal.throwIfAborted();
  }
  dialog.close();
  if (spec.destination) location.hash = spec.destination(params);
}

/**
 * Returns what an action would do, and the parameters with which the cluster refuses it once that is stale.
 * @param {string} action
 * @param {Action} spec
 * @param {Params} params
 * @returns {Promise<{content: Part, pin: Record<string, string>}>}
 */
async function load_preview(action, spec, params) {
  if (!spec.has_plan) return { content: (await spec.preview?.(params)) ?? "", pin: {} };

  const { plan } = await send(`plan/${spec.right ?? action}`, params);
  if (!plan) throw new Error("The node has sent no plan.");
  return { content: draw_plan(plan), pin: { seen: String(plan.seen) } };
}

/**
 * @param {string} action
 * @param {Action} spec
 * @param {Params} initial
 * @param {AbortSignal} signal
 */
async function ask(action, spec, initial, signal) {
  const params = () => ({ ...initial, ...Object.fromEntries([...new FormData(form)].map(([key, value]) => [key, String(value)])) });
  let previews = 0;
  // Confirming again after a lost response repeats the request. Other inputs make it another request.
  let request = new_request_id();
  /** Pins the request to the plan that is shown. @type {Record<string, string>} */
  let pin = {};
  const needs_preview = Boolean(spec.needs_preview || spec.has_plan);

  const preview = async (delay_ms = 0) => {
    const turn = ++previews;
    const is_outdated = () => signal.aborted || turn !== previews || confirm.hidden;
    confirm.disabled = needs_preview;
    if (spec.has_plan && form.matches(":has(:invalid:not([name=confirm]))")) return put("preview");

    put("preview", spec.preview || spec.has_plan ? quiet("Finding out what would change…") : "");
    if (delay_ms) await sleep(delay_ms);
    if (is_outdated()) return;

    const [result] = await Promise.allSettled([load_preview(action, spec, params())]);
    if (is_outdated()) return;
    put("preview", result.status === "fulfilled" ? result.value.content : bad(error_message(result.reason)));
    pin = result.status === "fulfilled" ? result.value.pin : {};
    if (needs_preview) confirm.disabled = result.status !== "fulfilled";
  };

  confirm.textContent = escape_bidi(spec.label);
  if (spec.label.startsWith("Cancel")) put("cancel", "Close");
  confirm.classList.toggle("danger", Boolean(spec.is_dangerous));
  form.oninput = ({ target }) => {
    if (target instanceof HTMLInputElement && target.name === "confirm") return;
    request = new_request_id();
    show_commands(spec.commands(params()));
    if (target instanceof HTMLSelectElement) void preview();
    else if (spec.has_plan) void preview(TYPING_MS);
  };
  form.onsubmit = (event) => {
    event.preventDefault();
    const sent = { ...params(), ...pin, request };
    const response = spec.send?.(sent, initial.name) ?? send(action, sent);
    carry_out(response, spec, params(), signal).catch((error) => {
      if (error instanceof Unconfirmed && !signal.aborted && !("confirm" in sent)) return ask_for_name(error.message, initial);
      complain(signal)(error);
      if (!(error instanceof Conflict && spec.has_plan) || signal.aborted || confirm.hidden) return;
      request = new_request_id();
      void preview();
    });
  };
  put("outcome", "Loading…");
  const inputs = (await spec.inputs?.(initial)) ?? [];
  signal.throwIfAborted();
  put("outcome");
  element("inputs").replaceChildren(...inputs.map((input) => draw_input(input, initial)));
  /** @type {HTMLElement | null} */ (element("inputs").querySelector("input, textarea, select"))?.focus();
  show_commands(spec.commands(params()));
  await preview();
}

/**
 * Returns a button that only shows the progress of some work.
 * @param {string} title
 * @param {Record<string, string>} query
 * @param {string[]} command
 */
export const progress_button = (title, query, command) =>
  make_with("button", { type: "button", "aria-haspopup": "dialog", "data-follow": JSON.stringify({ title, query, command }) }, "Follow…");

element("cancel").addEventListener("click", () => dialog.close());
dialog.addEventListener("close", () => {
  if (!dialog.open) reset();
});
element("page").addEventListener("click", ({ target }) => {
  const { action = "", name = "", params = "{}", follow: followed } = target instanceof HTMLElement ? target.dataset : {};
  const spec = ACTIONS.get(action);
  if (spec) {
    const initial = { ...JSON.parse(params), name };
    const signal = show(spec.question(initial), spec.effect);
    ask(action, spec, initial, signal).catch(complain(signal));
  } else if (followed) {
    const { title, query, command } = JSON.parse(followed);
    const signal = show(title, "");
    show_commands([command]);
    show_progress({ follow: query }).catch(complain(signal));
  }
});
