// @ts-check
// The buttons of a dashboard that is being edited, and the moving of panels. Each change is saved at once.

import { Stale, error_message } from "./api.js";
import { abbreviate, element, make, make_with } from "./base.js";
import { CHANGED, LOOK_AGAIN, ask_copy, ask_remove, ask_rename, dialog_button, if_stale, open_dialog, open_notice } from "./dashboard_dialogs.js";
import { edit_dashboard } from "./dashboard_store.js";
import { edit_panel } from "./panel_editor.js";
import { may } from "./rights.js";

/**
 * @typedef {import("./dashboard_store.js").Dashboard} Dashboard
 * @typedef {import("./grafana.js").Panel} Panel
 * @typedef {{dashboard: Dashboard, scope: import("./variables.js").Scope, route: import("./base.js").Route}} View
 */

/** What the page shows. @type {View | undefined} */
let view;
/** The tools of the panel that is being dragged. @type {HTMLElement | undefined} */
let dragged;
let is_moving = false;

/** @param {Dashboard} dashboard */
const may_edit = ({ revision }) => Boolean(revision) && may("edit-dashboard");

/** @param {View} shown */
export const is_editing = ({ dashboard, route }) => may_edit(dashboard) && Boolean(route.params.get("edit"));

/** Returns the buttons beside a dashboard's title, and makes it the one that buttons act on. @param {View} shown */
export function editor_buttons(shown) {
  view = shown;
  /** @type {(value: string, label: string) => HTMLElement} */
  const toggle = (value, label) => make_with("button", { type: "button", id: "edit-dashboard", "data-param": "edit", value }, label);

  if (!is_editing(shown)) return [may("save-dashboard") ? dialog_button("copy-dashboard", "Copy") : "", may_edit(shown.dashboard) ? toggle("1", "Edit") : ""];
  const add = dialog_button("add-panel", "Add panel");
  add.classList.add("primary");
  return [add, dialog_button("rename-dashboard", "Rename"), dialog_button("remove-dashboard", "Remove"), toggle("", "Done")];
}

/** @param {Dashboard} dashboard */
const panels_of = ({ rows }) => rows.flatMap((row) => row.panels);

/** @type {(dashboard: Dashboard, panel: Panel) => HTMLElement} */
export function panel_tools(dashboard, { pointer, title }) {
  /** @type {(name: string, label: string, sign: string, is_usable?: boolean) => HTMLElement} */
  const tool = (name, label, sign, is_usable = true) =>
    make_with("button", { type: "button", "data-tool": name, title: label, "aria-label": `${label}: ${title || "untitled"}`, "aria-disabled": String(!is_usable) }, sign);

  const [first, last] = [dashboard.rows[0]?.panels[0], dashboard.rows.at(-1)?.panels.at(-1)];
  return make_with(
    "div.tools",
    { "data-pointer": pointer, "data-revision": dashboard.revision },
    make_with("span.grip", { draggable: "true", title: "Drag it onto another panel", "aria-hidden": "true" }, "⠿"),
    tool("earlier", "Move earlier", "←", pointer !== first?.pointer),
    tool("later", "Move later", "→", pointer !== last?.pointer),
    tool("change", "Change", "Change"),
    tool("remove", "Remove", "✕"),
  );
}

/** Returns nothing if the tools were drawn for an earlier revision, whose pointers name other panels. @param {Element | null | undefined} tools */
function panel_with(tools) {
  if (!view || tools?.getAttribute("data-revision") !== view.dashboard.revision) return undefined;
  return panels_of(view.dashboard).find(({ pointer }) => pointer === tools.getAttribute("data-pointer"));
}

/** Returns whether the panel has taken the place of the other. @type {(dashboard: Dashboard, panel: Panel, other: Panel | undefined) => Promise<boolean>} */
async function move(dashboard, panel, other) {
  if (!other || other === panel || is_moving) return false;

  is_moving = true;
  try {
    await edit_dashboard(dashboard, { kind: "move", at: panel.pointer, to: other.pointer });
    return true;
  } catch (error) {
    open_notice("Cannot move the panel", make("p", error instanceof Stale ? `${CHANGED} ${LOOK_AGAIN}` : error_message(error)));
    return false;
  } finally {
    is_moving = false;
  }
}

/** @type {(dashboard: Dashboard, panel: Panel, tool: string) => Promise<void>} */
async function step(dashboard, panel, tool) {
  const all = panels_of(dashboard);
  const other = all[all.indexOf(panel) + (tool === "earlier" ? -1 : 1)];
  const button = document.querySelector(`[data-pointer="${other?.pointer}"] [data-tool=${tool}]`);

  // The page is patched in place, so the other panel's button becomes this panel's.
  if ((await move(dashboard, panel, other)) && button instanceof HTMLElement) button.focus();
}

/** @type {(dashboard: Dashboard, panel: Panel) => void} */
function ask_remove_panel(dashboard, { pointer, title }) {
  const remove = () => edit_dashboard(dashboard, { kind: "remove", at: pointer }).then(() => true, if_stale(LOOK_AGAIN));
  open_dialog(`Remove the panel ${abbreviate(title) || "without a title"}?`, make("button.danger", "Remove"), [make("p", "It is deleted for all users.")], remove);
}

/** @param {Event} event */
const tools_at = ({ target }) => (target instanceof Element ? target.closest(".panel")?.querySelector(".tools") : undefined);

function end_drag() {
  dragged = undefined;
  document.querySelector(".panel.target")?.classList.remove("target");
}

const page = element("page");
page.addEventListener("click", (event) => {
  const { target } = event;
  if (!view || !(target instanceof HTMLElement)) return;
  const { dashboard } = view;

  if (target.id === "add-panel") edit_panel(view);
  if (target.id === "copy-dashboard") ask_copy(dashboard);
  if (target.id === "rename-dashboard") ask_rename(dashboard);
  if (target.id === "remove-dashboard") ask_remove(dashboard);

  const [tool, panel] = [target.dataset["tool"], panel_with(tools_at(event))];
  if (!tool || !panel) return;
  if (tool === "change") edit_panel(view, panel.pointer);
  else if (tool === "remove") ask_remove_panel(dashboard, panel);
  else void step(dashboard, panel, tool);
});

page.addEventListener("dragstart", (event) => {
  const tools = event.target instanceof Element && event.target.matches(".grip") ? tools_at(event) : undefined;
  // The page may be patched during the drag, and the copy keeps the revision.
  dragged = /** @type {HTMLElement | undefined} */ (tools?.cloneNode());
  if (!tools?.parentElement) return;

  // Firefox starts no drag without data.
  event.dataTransfer?.setData("application/x-synod-panel", "1");
  event.dataTransfer?.setDragImage(tools.parentElement, 16, 16);
});
page.addEventListener("dragover", (event) => {
  const panel = dragged && tools_at(event)?.parentElement;
  document.querySelector(".panel.target")?.classList.remove("target");
  if (!panel) return;

  event.preventDefault();
  panel.classList.add("target");
});
page.addEventListener("drop", (event) => {
  const panel = panel_with(dragged);
  if (dragged) event.preventDefault();
  if (view && panel) void move(view.dashboard, panel, panel_with(tools_at(event)));
  end_drag();
});
page.addEventListener("dragend", end_drag);
