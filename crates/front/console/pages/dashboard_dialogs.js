// @ts-check
// The dialogs that import and remove a dashboard.

import { error_message } from "./api.js";
import { abbreviate, address, element, escape_bidi, make, make_with, plural } from "./base.js";
import { default_name, parse_dashboard, prepare_import, read_text, remove_stored } from "./dashboard_store.js";
import { may_store_dashboards } from "./rights.js";

export const import_button = () => (may_store_dashboards() ? make_with("button", { type: "button", "aria-haspopup": "dialog", id: "import-dashboard" }, "Import…") : "");

/** @param {string} name */
export const remove_button = (name) => (may_store_dashboards() ? make_with("button", { type: "button", "aria-haspopup": "dialog", id: "remove-dashboard", "data-name": name }, "Remove…") : "");

/**
 * Opens a dialog, which stays open until `submit` returns the page to go to.
 * @param {string} heading
 * @param {HTMLElement} confirm
 * @param {Node[]} inside
 * @param {() => Promise<string | undefined>} submit
 */
function open_dialog(heading, confirm, inside, submit) {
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
      if (next) {
        dialog.close();
        location.hash = next;
      }
    } catch (error) {
      outcome.textContent = escape_bidi(`✕ ${error_message(error)}`);
    }
    is_busy = false;
  });
  // The second click of a double click must not answer a question that the first has raised.
  confirm.addEventListener("click", (event) => event.detail > 1 && event.preventDefault());
  form.addEventListener("input", () => (outcome.textContent = ""));
  cancel.addEventListener("click", () => dialog.close());
  dialog.addEventListener("close", () => dialog.remove());
  // Keys that are typed here are no shortcuts of the page.
  dialog.addEventListener("keydown", (event) => event.stopPropagation());
  document.body.append(dialog);
  dialog.showModal();
}

function ask_import() {
  const file = /** @type {HTMLInputElement} */ (make_with("input", { type: "file", accept: ".json,.txt,application/json" }));
  const pasted = /** @type {HTMLTextAreaElement} */ (make_with("textarea", { rows: "6", spellcheck: "false" }));
  const name = /** @type {HTMLInputElement} */ (make_with("input", { name: "name", placeholder: "from its title", autocapitalize: "off", spellcheck: "false" }));
  const [question, confirm] = [make_with("p.warn", { role: "status" }), make("button", "Import")];
  /** Stores the dashboard that the user has been asked about. @type {(() => Promise<string>) | undefined} */
  let replace;
  let edits = 0;
  const ask = (words = "", /** @type {typeof replace} */ action = undefined) => {
    [question.textContent, confirm.textContent, confirm.className, replace] = [escape_bidi(words), action ? "Replace" : "Import", action ? "danger" : "", action];
  };
  for (const field of [file, pasted, name]) {
    field.addEventListener("input", () => {
      // The last source counts, and a changed form needs a new question.
      if (field !== name) (field === file ? pasted : file).value = "";
      edits++;
      ask();
    });
  }
  const fields = [make("label", "A file in Grafana's JSON format", file), make("label", "Or paste its JSON", pasted), make("label", "Name", name)];
  open_dialog("Import a dashboard", confirm, [...fields, question], async () => {
    const [confirmed, chosen, seen] = [replace, file.files?.[0], edits];
    ask();
    if (confirmed) return confirmed();
    if (!chosen && !pasted.value.trim()) throw new Error("Choose a file, or paste a dashboard's JSON.");
    const dashboard = parse_dashboard(chosen ? await read_text(chosen) : pasted.value);
    const id = name.value.trim() || default_name(dashboard);
    const { replaced, store } = await prepare_import(id, dashboard);
    const finish = () => store().then(() => address("dashboards", id));
    if (seen !== edits || !confirm.isConnected) return undefined;
    if (!replaced) return finish();
    ask(`! The dashboard ${id} exists: "${abbreviate(replaced.title)}", with ${plural(replaced.panels, "panel")}. Replace it, or enter another name?`, finish);
    // A repeated Enter must not answer the question.
    question.tabIndex = -1;
    question.focus();
    return undefined;
  });
}

/** @param {string} name */
function ask_remove(name) {
  const effect = make("p", "It is deleted for all users. To keep a copy, run ", make("code", `synod monitor dashboard export ${name}`), " first.");
  open_dialog(`Remove ${name}?`, make("button.danger", "Remove"), [effect], () => remove_stored(name).then(() => address("dashboards")));
}

element("page").addEventListener("click", ({ target }) => {
  if (!(target instanceof HTMLElement)) return;
  if (target.id === "import-dashboard") ask_import();
  if (target.id === "remove-dashboard") ask_remove(target.dataset["name"] ?? "");
});
