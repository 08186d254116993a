// @ts-check
// The dialogs that create, import, rename and remove a dashboard.

import { Stale, error_message } from "./api.js";
import { abbreviate, address, element, escape_bidi, make, make_with, plural } from "./base.js";
import { ABSENT, edit_dashboard, find_stored, name_for, parse_dashboard, read_text, reload_dashboard, remove_dashboard, save_dashboard } from "./dashboard_store.js";
import { text } from "./grafana.js";
import { may } from "./rights.js";

/** @typedef {import("./dashboard_store.js").Dashboard} Dashboard */

const TITLE_CHARS_MAX = 200;
/** The version of Grafana's format that a new dashboard declares. */
const SCHEMA_VERSION = 39;
export const CHANGED = "Nothing was saved, because the dashboard has been changed since you opened it.";

/** @type {(id: string, label: string) => HTMLElement} */
export const dialog_button = (id, label) => make_with("button", { type: "button", "aria-haspopup": "dialog", id }, `${label}…`);

export const list_buttons = () => (may("save-dashboard") ? [dialog_button("new-dashboard", "New"), dialog_button("import-dashboard", "Import")] : []);

/** @type {(name: string, attributes?: Record<string, string>) => HTMLInputElement} */
export const text_input = (name, attributes) =>
  /** @type {HTMLInputElement} */ (make_with("input", { name, autocomplete: "off", autocapitalize: "off", spellcheck: "false", ...attributes }));

/**
 * Opens a dialog, which stays open until `submit` returns true, or the page to go to.
 * @param {string} heading
 * @param {HTMLElement} confirm
 * @param {Node[]} inside
 * @param {() => Promise<string | boolean>} submit
 */
export function open_dialog(heading, confirm, inside, submit) {
  const [outcome, cancel] = [make_with("p.bad", { role: "status" }), make_with("button", { type: "button" }, "Cancel")];
  const form = make("form", make("h2", heading), ...inside, outcome, make("p.buttons", cancel, confirm));
  const dialog = /** @type {HTMLDialogElement} */ (make_with("dialog.dashboard", { "aria-label": heading }, form));

  let is_busy = false;
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    if (is_busy) return;
    [is_busy, outcome.textContent] = [true, ""];
    try {
      const next = await submit();
      if (typeof next === "string" && dialog.open) location.hash = next;
      if (next) dialog.close();
    } catch (error) {
      outcome.textContent = escape_bidi(`✕ ${error_message(error)}`);
      outcome.scrollIntoView({ block: "center" });
    }
    is_busy = false;
  });

  // The second click of a double click must not answer a question that the first has raised.
  confirm.addEventListener("click", (event) => event.detail > 1 && event.preventDefault());
  form.addEventListener("input", () => (outcome.textContent = ""));
  cancel.addEventListener("click", () => dialog.close());
  dialog.addEventListener("close", () => dialog.remove());
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

/** Opens a dialog that only informs. @type {(heading: string, ...inside: Node[]) => void} */
export function open_notice(heading, ...inside) {
  open_dialog(heading, make("button", "Close"), inside, async () => true).querySelector("[type=button]")?.remove();
}

/** Explains the refusal of a stale change. @param {string} advice */
export const if_stale = (advice) => (/** @type {unknown} */ error) => {
  throw error instanceof Stale ? new Error(`${CHANGED} ${advice}`) : error;
};
export const LOOK_AGAIN = "Close this dialog, and look at it again.";

const name_input = () => text_input("name", { placeholder: "from its title" });
/** @param {string} value */
const title_input = (value) => text_input("title", { value, required: "", maxlength: String(TITLE_CHARS_MAX) });

/** Asks for the title and the name under which to store some contents. @type {(heading: string, suggestion: string, contents: object) => void} */
function ask_create(heading, suggestion, contents) {
  const [title, name] = [title_input(suggestion), name_input()];
  open_dialog(heading, make("button", "Create"), [make("label", "Title", title), make("label", "Name in its address", name)], async () => {
    const dashboard = { ...contents, title: title.value.trim() };
    const id = name_for(name.value, dashboard);

    await save_dashboard(id, dashboard, ABSENT).catch((error) => {
      throw error instanceof Stale ? new Error(`The dashboard ${id} exists. Enter another name.`) : error;
    });
    return address("dashboards", id, { edit: "1" });
  });
}

function ask_import() {
  const file = /** @type {HTMLInputElement} */ (make_with("input", { type: "file", accept: ".json,.txt,application/json" }));
  const pasted = /** @type {HTMLTextAreaElement} */ (make_with("textarea", { rows: "6", spellcheck: "false" }));
  const name = name_input();
  const fields = make("div", make("label", "A file in Grafana's JSON format", file), make("label", "Or paste its JSON", pasted), make("label", "Name", name));
  const [question, confirm] = [make_with("p.warn", { role: "status", tabindex: "-1" }), make("button", "Import")];

  /** What the button does, once the user has been asked or told something. @type {(() => Promise<string | boolean>) | undefined} */
  let next_step;
  let edits = 0;
  const ask = (words = "", label = "Import", /** @type {typeof next_step} */ step = undefined) => {
    [question.textContent, confirm.textContent, confirm.className, next_step] = [escape_bidi(words), label, label === "Replace" ? "danger" : "", step];
    // A repeated Enter must not answer the question.
    if (step) question.focus();
    return false;
  };

  for (const field of [file, pasted, name]) {
    field.addEventListener("input", () => {
      // The last source counts, and a changed form needs a new question.
      if (field !== name) (field === file ? pasted : file).value = "";
      edits++;
      ask();
    });
  }

  /** @type {(id: string, dashboard: unknown, seen: string) => Promise<string | boolean>} */
  const store = async (id, dashboard, seen) => {
    const unsupported = await save_dashboard(id, dashboard, seen);
    if (!unsupported.length) return address("dashboards", id);

    fields.remove();
    question.after(make("ul.unsupported", ...unsupported.map((line) => make("li", line))));
    confirm.previousElementSibling?.replaceChildren("Close");
    return ask(`! ${id} is imported, but ${plural(unsupported.length, "panel")} cannot be drawn:`, "Open it", async () => address("dashboards", id));
  };

  open_dialog("Import a dashboard", confirm, [fields, question], async () => {
    const [step, chosen, seen] = [next_step, file.files?.[0], edits];
    ask();
    if (step) return step();
    if (!chosen && !pasted.value.trim()) throw new Error("Choose a file, or paste a dashboard's JSON.");

    const dashboard = parse_dashboard(chosen ? await read_text(chosen) : pasted.value);
    const id = name_for(name.value, dashboard);
    const old = await find_stored(id);
    if (seen !== edits || !confirm.isConnected) return false;
    if (!old) return store(id, dashboard, ABSENT);

    const words = `! The dashboard ${id} exists: "${abbreviate(old.title)}", with ${plural(old.panels, "panel")}. Replace it, or enter another name?`;
    return ask(words, "Replace", () => store(id, dashboard, old.revision));
  });
}

/** @param {Dashboard} dashboard */
export function ask_rename(dashboard) {
  const title = title_input(text(dashboard.stored.title));
  const rename = () => edit_dashboard(dashboard, { kind: "retitle", title: title.value.trim() }).then(() => true, if_stale(LOOK_AGAIN));
  open_dialog("Rename the dashboard", make("button", "Save"), [make("label", "Title", title)], rename);
}

/** The copy has no IDs, since in Grafana it would replace the original. @param {Dashboard} dashboard */
export const ask_copy = ({ stored }) => ask_create("Copy the dashboard", `${text(stored.title)} copy`, { ...stored, uid: undefined, id: undefined });

/** @param {Dashboard} dashboard */
export function ask_remove(dashboard) {
  const { name } = dashboard;
  const effect = make("p", "It is deleted for all users. To keep a copy, run ", make("code", `synod monitor dashboard export ${name}`), " first.");
  open_dialog(`Remove ${name}?`, make("button.danger", "Remove"), [effect], () =>
    remove_dashboard(dashboard).then(() => address("dashboards"), async (error) => {
      if (error instanceof Stale) await reload_dashboard(name);
      return if_stale(LOOK_AGAIN)(error);
    }));
}

element("page").addEventListener("click", ({ target }) => {
  if (!(target instanceof HTMLElement)) return;
  if (target.id === "new-dashboard") ask_create("New dashboard", "", { schemaVersion: SCHEMA_VERSION, panels: [] });
  if (target.id === "import-dashboard") ask_import();
});
