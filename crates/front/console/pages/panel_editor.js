// @ts-check
// The dialog in which a panel is written, with a preview.

import { Stale, error_message } from "./api.js";
import { bad, make, make_with } from "./base.js";
import { complete_promql } from "./completion.js";
import { CHANGED, open_dialog, text_input } from "./dashboard_dialogs.js";
import { edit_dashboard, open_dashboard } from "./dashboard_store.js";
import { COLUMNS, HEIGHT_MAX, KINDS, finite, objects, read_rows, text, upgrade, with_inputs } from "./grafana.js";
import { add_query, new_panel, set_language, set_threshold, set_type, set_unit, threshold_of, unit_of } from "./panel_draft.js";
import { draw_panel } from "./panels.js";
import { patch } from "./patch.js";
import { COMMON_UNITS } from "./units.js";

/**
 * @typedef {import("./dashboard_store.js").Dashboard} Dashboard
 * @typedef {import("./dashboard_editor.js").View} View
 * @typedef {HTMLInputElement | HTMLSelectElement | HTMLTextAreaElement} Control
 */

/** The pause in typing after which the preview runs the queries. */
const TYPING_MS = 500;
const QUERIES_MAX = 26;
const TITLE_CHARS_MAX = 200;
/** @type {[string, string][]} */
const WIDTHS = [["4", "a sixth"], ["6", "a quarter"], ["8", "a third"], ["12", "half"], ["16", "two thirds"], [String(COLUMNS), "full"]];
/** @type {[string, string][]} */
const LANGUAGES = [["promql", "PromQL"], ["logql", "LogQL"]];
/** @type {[string, string][]} */
const GOODNESS = [["", "none"], ["below", "green below, red from"], ["from", "red below, green from"]];
/** The types that colour their values by thresholds. */
const COLORED = ["stat", "gauge", "bargauge", "state-timeline", "status-history"];

/** @type {(dashboard: Dashboard, pointer: string) => any} */
const stored_at = ({ stored }, pointer) => pointer.split("/").slice(1).reduce((parent, key) => parent?.[key], stored);

/** Returns a panel as it would be drawn in its dashboard. @type {(dashboard: Dashboard, draft: any) => import("./grafana.js").Panel | undefined} */
const read_draft = ({ stored: { __inputs, templating } }, draft) => read_rows(with_inputs(structuredClone({ __inputs, templating, panels: [draft] })))[0]?.panels[0];

/** Offers the current value too, if it is none of the usual ones. @type {(name: string, options: [string, string][], value: string) => HTMLSelectElement} */
function select(name, options, value) {
  const all = options.some(([one]) => one === value) ? options : [...options, [value, value]];
  const made = /** @type {HTMLSelectElement} */ (make_with("select", { name }, ...all.map(([one = "", label = ""]) => make_with("option", { value: one }, label))));
  made.value = value;
  return made;
}

/** @type {(name: string, value: string, attributes: Record<string, string>) => HTMLTextAreaElement} */
function textarea(name, value, attributes) {
  const made = /** @type {HTMLTextAreaElement} */ (make_with("textarea", { name, autocapitalize: "off", spellcheck: "false", ...attributes }));
  made.value = value;
  return made;
}

/** @type {(label: string, control: Control, write: (value: string) => void) => HTMLElement} */
function field(label, control, write) {
  control.addEventListener("input", () => write(control.value));
  return make("label", label, control);
}

/** @type {(name: string, label: string, act: () => void) => HTMLElement} */
function small_button(name, label, act) {
  const made = make_with("button", { type: "button", name }, label);
  made.addEventListener("click", act);
  return made;
}

/** @type {(draft: any, is_logql: boolean, route: View["route"], redraw: () => void) => HTMLElement[]} */
function query_fields(draft, is_logql, route, redraw) {
  const targets = objects(draft.targets);
  const example = !is_logql ? "sum by (service) (rate(synod_service_requests_total[1m]))" : draft.type === "logs" ? '{app="shop"} |= "error"' : 'sum(count_over_time({app="shop"} [$__auto]))';

  const queries = targets.map((target, i) => {
    const query = textarea(`query-${i}`, text(target.expr), { rows: "2", placeholder: example });
    if (!is_logql) complete_promql(query, route);

    const legend = text_input(`legend-${i}`, { value: target.legendFormat === "__auto" ? "" : text(target.legendFormat), placeholder: "{{service}}" });
    const remove = small_button(`remove-${i}`, "Remove", () => {
      draft.targets = targets.filter((other) => other !== target);
      redraw();
    });
    return make(
      "div.query",
      field(`Query ${text(target.refId)}${target.hide ? " (hidden)" : ""}`, query, (value) => (target.expr = value)),
      draft.type === "logs" ? "" : field("Legend", legend, (value) => (target.legendFormat = value)),
      targets.length > 1 ? remove : "",
    );
  });

  const add = small_button("add-query", "Add a query", () => {
    add_query(draft);
    redraw();
  });
  return [...queries, make("p", targets.length < QUERIES_MAX ? add : "")];
}

/** @param {any} draft */
function threshold_fields(draft) {
  const { goodness, limit = 1 } = threshold_of(draft);
  if (goodness === "other") return [];

  const [choice, number] = [select("goodness", GOODNESS, goodness), text_input("limit", { type: "number", step: "any", value: String(limit), required: "" })];
  number.disabled = !goodness;
  const write = () => {
    number.disabled = !choice.value;
    set_threshold(draft, /** @type {typeof goodness} */ (choice.value), finite(number.value) ?? limit);
  };
  return [field("Colours", choice, write), field("Threshold", number, write)];
}

/** Draws the controls, which write to `draft`. `redraw` is called if other controls are needed. @type {(view: View, draft: any, redraw: () => void) => HTMLElement[]} */
function draw_fields({ dashboard, route }, draft, redraw) {
  const { type, options } = upgrade(draft);
  const is_logql = Boolean(read_draft(dashboard, draft)?.is_logql);
  /** @type {(write: (value: string) => void) => (value: string) => void} */
  const with_redraw = (write) => (value) => {
    write(value);
    redraw();
  };

  const title = field("Title", text_input("title", { value: text(draft.title), maxlength: String(TITLE_CHARS_MAX) }), (value) => (draft.title = value));
  const kind = field("Type", select("type", Object.entries(KINDS), text(type)), with_redraw((value) => set_type(draft, value)));
  const language = field("Language", select("language", LANGUAGES, is_logql ? "logql" : "promql"), with_redraw((value) => set_language(draft, value === "logql")));
  const unit = field("Unit", select("unit", [["", "none"], ...COMMON_UNITS], unit_of(draft)), (value) => set_unit(draft, value));
  const height = text_input("height", { type: "number", min: "2", max: String(HEIGHT_MAX), value: text(draft.gridPos.h), required: "" });
  const size = [field("Width", select("width", WIDTHS, text(draft.gridPos.w)), (value) => (draft.gridPos.w = Number(value))), field("Height", height, (value) => (draft.gridPos.h = Number(value)))];

  if (type === "text") {
    const content = field("Text", textarea("content", text(options?.content), { rows: "5" }), (value) => ((draft.options ??= {}).content = value));
    return [make("div.fields", title, kind), content, make("div.fields", ...size)];
  }
  return [
    make("div.fields", title, kind, type === "logs" ? "" : language),
    ...query_fields(draft, is_logql, route, redraw),
    make("div.fields", type === "logs" ? "" : unit, ...(COLORED.includes(type) ? threshold_fields(draft) : []), ...size),
  ];
}

/** Parses the JSON of a panel, which gets `size` unless it has its own. @type {(source: string, size: object) => any} */
function parse_panel(source, size) {
  const panel = JSON.parse(source);
  if (typeof panel?.type !== "string" || panel.type === "row") throw new Error("a panel is an object with a type other than row");
  return { ...panel, gridPos: { ...size, ...panel.gridPos } };
}

/** Returns a copy of a stored panel. Before Grafana 5, its size came from its row. @type {(dashboard: Dashboard, pointer: string) => any} */
function draft_of(dashboard, pointer) {
  const { w, h } = dashboard.rows.flatMap((row) => row.panels).find((panel) => panel.pointer === pointer) ?? {};
  return { ...structuredClone(stored_at(dashboard, pointer)), gridPos: { w, h } };
}

/** Returns the pointer of a panel in a later revision, or nothing if it has been changed. @type {(old: Dashboard, pointer: string, latest: Dashboard) => string} */
function follow_panel(old, pointer, latest) {
  const wanted = JSON.stringify(draft_of(old, pointer));
  return latest.rows.flatMap((row) => row.panels).find((panel) => JSON.stringify(draft_of(latest, panel.pointer)) === wanted)?.pointer ?? "";
}

/** Opens the editor for a panel, or without a pointer for a new one. @param {View} view */
export function edit_panel(view, pointer = "") {
  let { dashboard } = view;
  let draft = pointer ? draft_of(dashboard, pointer) : new_panel();
  /** The draft as of the last pause in typing. */
  let previewed = read_draft(dashboard, draft);
  let timer = 0;

  const [controls, preview, json_error] = [make("div"), make("div.preview"), make_with("p", { role: "status" })];
  const json = textarea("json", "", { rows: "12", "aria-label": "The panel in Grafana's JSON format" });
  const show_preview = () => patch(preview, make("div.preview", previewed ? draw_panel(previewed, view.scope, view.route) : ""));

  const changed = () => {
    if (document.activeElement !== json && !json_error.textContent) json.value = JSON.stringify(draft, null, 2);
    clearTimeout(timer);
    timer = setTimeout(() => {
      previewed = read_draft(dashboard, draft);
      show_preview();
    }, TYPING_MS);
  };
  const redraw = () => {
    const focused = controls.contains(document.activeElement) && document.activeElement?.getAttribute("name");
    controls.replaceChildren(...draw_fields(view, draft, redraw));
    if (focused) /** @type {HTMLElement | null} */ (controls.querySelector(`[name=${focused}]`))?.focus();
    changed();
  };

  controls.addEventListener("input", changed);
  json.addEventListener("input", () => {
    try {
      draft = parse_panel(json.value, draft.gridPos);
      json_error.replaceChildren();
      redraw();
    } catch (error) {
      json_error.replaceChildren(bad(error_message(error)));
    }
  });

  const save = async () => {
    if (json_error.textContent) throw new Error("Correct the JSON first.");
    if (draft.type !== "text" && !objects(draft.targets).some(({ expr }) => text(expr).trim()) && !pointer) throw new Error("Enter a query.");

    try {
      await edit_dashboard(dashboard, pointer ? { kind: "replace", at: pointer, panel: draft } : { kind: "add", panel: draft });
      return true;
    } catch (error) {
      if (!(error instanceof Stale)) throw error;

      // The draft survives, but never replaces a panel that the user has not seen.
      const latest = await open_dashboard(dashboard.name);
      const next = pointer && follow_panel(dashboard, pointer, latest);
      const advice = pointer && !next ? "This panel was changed or removed too. Save again to add yours as a new panel." : "Save again to apply your change to the latest version.";
      [dashboard, pointer] = [latest, next];
      throw new Error(`${CHANGED} ${advice}`);
    }
  };

  redraw();
  show_preview();
  const all_options = make("details", make("summary", "All options, as JSON"), json, json_error);
  const dialog = open_dialog(pointer ? "Change the panel" : "Add a panel", make("button", "Save"), [controls, preview, all_options], save);
  dialog.classList.add("editor");

  addEventListener("loaded", show_preview);
  dialog.addEventListener("close", () => {
    removeEventListener("loaded", show_preview);
    clearTimeout(timer);
  });
}
