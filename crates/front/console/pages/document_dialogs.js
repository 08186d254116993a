// @ts-check
// The dialogs that add, edit and remove the monitor's documents.

import { ask_for_alert } from "./alert_form.js";
import { error_message } from "./api.js";
import { address, element, make, make_with, warn } from "./base.js";
import { change, fetch_document, id_of, listing, path_of } from "./documents.js";
import { answer, ask, dialog_button, field, menu } from "./form_dialog.js";

/** @typedef {import("./documents.js").Id} Id */

const EXAMPLES = {
  rules: "groups:\n  - name: shop\n    rules:\n      - alert: FewOrders\n        expr: sum(increase(orders_total[10m])) < 5\n",
  scrape: "scrape_configs:\n  - job_name: node\n    static_configs:\n      - targets: [10.0.0.5:9100]\n",
};

/** The owners that the user may choose. @returns {[string, string][]} */
function owners() {
  const { may_change = [], may_change_cluster = false } = listing().value ?? {};
  return [...(may_change_cluster ? [""] : []), ...may_change].map((name) => [name, name ? `the application ${name}` : "the whole cluster"]);
}

export const new_alert_button = () => (owners().length ? dialog_button("New alert…", { "data-document": "new-alert" }) : "");
export const new_rules_button = () => (owners().length ? dialog_button("Add a rule file…", { "data-document": "new-rules" }) : "");

/** @type {(text: string, placeholder?: string) => HTMLElement} */
function editor(text, placeholder = "") {
  const area = /** @type {HTMLTextAreaElement} */ (make_with("textarea.code", { name: "text", rows: "16", wrap: "off", required: "", spellcheck: "false", autocapitalize: "off", placeholder }));
  area.value = text;
  return make("label", "YAML", area);
}

/** Unlike an answer, it keeps its indentation. */
const edited_text = () => element("inputs").querySelector("textarea")?.value ?? "";

/**
 * Returns a function that makes a change. If that has warnings or may delete samples, its first call only shows them.
 * @param {() => [Id, string | null]} read
 * @param {number | null} seen
 */
function careful_change(read, seen) {
  let shown = "";
  return async () => {
    const [id, text] = read();
    const { warnings, loss } = await change(id, text, { seen, dry_run: true });
    const doubts = [loss, ...warnings].filter((one) => one !== null);

    const question = JSON.stringify([id, text, doubts]);
    if (doubts.length && question !== shown) {
      shown = question;
      element("preview").replaceChildren(...doubts.map((one) => make("p", warn(one))));
      throw new Error("Nothing is changed yet. Press the button again to accept that.");
    }

    await change(id, text, { seen, is_confirmed: loss !== null });
    location.hash = address("rules", text === null || id.kind === "retention" ? "" : path_of(id));
  };
}

/** @param {"rules" | "scrape"} kind */
function ask_for_file(kind) {
  const languages = menu("Expressions", "kind", [["rules", "PromQL, over metrics"], ["log-rules", "LogQL, over logs and other events"]]);
  const inputs = [field("Name", "name", { required: "", placeholder: "lowercase letters, digits and hyphens" }), ...(kind === "rules" ? [menu("Belongs to", "application", owners()), languages] : []), editor("", EXAMPLES[kind])];

  const id = () => ({ application: answer("application") || null, kind: answer("kind") || kind, name: answer("name") });
  const prompt = kind === "rules" ? "Add a rule file" : "Add scrape targets";
  ask({ prompt, effect: "The format is Prometheus's. All nodes load it within seconds.", do: "Save" }, inputs, careful_change(() => [id(), edited_text()], 0));
}

/**
 * @param {Id} id
 * @param {string} version the one to start from; empty for the present one
 * @param {number} seen
 */
async function ask_to_edit(id, version, seen) {
  const { text = "", version: loaded } = await fetch_document(id, version);
  const effect = `This is version ${loaded}. Saving makes a new one, which all nodes load within seconds.`;
  ask({ prompt: `Edit ${path_of(id)}`, effect, do: "Save" }, [editor(text)], careful_change(() => [id, edited_text()], version ? seen : loaded));
}

function ask_for_retention() {
  const inputs = [field("Time", "time", { placeholder: "such as 90d" }), field("Size on each node", "size", { placeholder: "such as 20GB, or 0 for no limit" })];
  const text = () => ["time", "size"].flatMap((name) => (answer(name) ? [`${name}: ${JSON.stringify(answer(name))}\n`] : [])).join("") || null;

  const effect = "What you leave empty is up to each node's own settings.";
  ask({ prompt: "Change the retention of metrics", effect, do: "Save" }, inputs, careful_change(() => [id_of("retention/series"), text()], null));
}

element("page").addEventListener("click", ({ target }) => {
  const { document: verb, path = "", version = "", seen = "0" } = target instanceof HTMLElement ? target.dataset : {};
  const id = id_of(path);

  if (verb === "new-alert") ask_for_alert(owners());
  if (verb === "new-rules") ask_for_file("rules");
  if (verb === "new-scrape") ask_for_file("scrape");
  if (verb === "retention") ask_for_retention();
  if (verb === "remove") ask({ prompt: `Remove ${path}?`, effect: "It stops on all nodes. The history keeps its text.", do: "Remove" }, [], careful_change(() => [id, null], Number(seen) || null));
  if (verb === "edit") ask_to_edit(id, version, Number(seen)).catch((error) => ask({ prompt: `Cannot open ${path}`, effect: error_message(error), do: "Close" }, [], () => Promise.resolve()));
});
