// @ts-check
// Routing and refresh. The page, time and search are all in the URL, so that views can be shared.

import { account } from "./account.js";
import { alerts } from "./alerts.js";
import { error_message, log_in } from "./api.js";
import { applications } from "./applications.js";
import { address, bad, element, escape_bidi, format_time, make, section } from "./base.js";
import { cells } from "./cells.js";
import { watch_node } from "./connection.js";
import { consul } from "./consul.js";
import { dashboards } from "./dashboards.js";
import { explore } from "./explore.js";
import { incidents } from "./incidents.js";
import { jobs } from "./jobs.js";
import { keys } from "./keys.js";
import { logs } from "./logs.js";
import { machines } from "./machines.js";
import { show_navigation } from "./navigation.js";
import { now } from "./now.js";
import { objects } from "./objects.js";
import { mark_scrolling, patch } from "./patch.js";
import { query } from "./query.js";
import { rules } from "./rules.js";
import { services } from "./services.js";
import { sessions } from "./sessions.js";
import { is_time_change, load_retention, read_time, show_time } from "./time_picker.js";
import { zookeeper } from "./zookeeper.js";

/** @type {Record<string, import("./base.js").Page>} */
const PAGES = {
  ...{ applications, logs, explore, dashboards, query, alerts, incidents, machines, nodes: machines, workers: machines },
  ...{ now, services, jobs, cells, keys, sessions, zookeeper, consul, objects, account, rules },
};
/** The pages on which nothing depends on the time. */
const TIMELESS = ["account", "rules", "zookeeper", "consul"];
/** Debounce time for keystrokes and for background responses. */
const DEBOUNCE_MS = 150;

const logged_in = log_in();
void logged_in.then(load_retention);
void logged_in.then(watch_node);

/** @param {string} text */
function decoded(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

/** @returns {import("./base.js").Route} */
function route() {
  const [, name = "", subject = "", rest = ""] = /^#?([^/?]*)\/?([^?]*)\??(.*)$/.exec(location.hash) ?? [];
  const params = new URLSearchParams(rest);
  const page = Object.hasOwn(PAGES, name) ? name : "applications";
  return { page, subject: decoded(subject), ...read_time(params), params };
}

function show_frame() {
  const { page, subject } = route();
  show_navigation(PAGES, route());
  for (const id of ["time", "clock"]) element(id).hidden = TIMELESS.includes(page);
  document.title = `${escape_bidi(subject) || PAGES[page]?.title} · Synod`;
  show_time(Boolean(PAGES[page]?.past));
}

let [turn, timer, shown_ms] = [0, 0, 0];
/** When the timer fires, on the clock of `performance.now`. */
let due = Infinity;
let root = make("div");

/** @param {number} ms */
function show_in(ms) {
  clearTimeout(timer);
  due = performance.now() + ms;
  timer = setTimeout(() => void show(), ms);
}

/** Renders the current route and schedules the next refresh. */
async function show() {
  const [mine, here] = [++turn, route()];
  const page = PAGES[here.page] ?? applications;
  clearTimeout(timer);
  due = Infinity;
  await logged_in;
  show_frame();
  if (shown_ms && document.hidden) return;
  const begun = performance.now();
  const parts = await page.show(here).catch(error_message);
  if (mine !== turn) return;
  const is_old = typeof parts === "string" && shown_ms > 0;
  if (typeof parts !== "string") {
    // Empty parts keep their position, so that the others are patched rather than replaced.
    patch(root, make("div", ...parts.map((part) => part || document.createComment(""))));
    mark_scrolling(root);
    shown_ms = Date.now();
  } else if (is_old) {
    root.querySelector(".waits")?.remove();
  } else {
    patch(root, make("div", section("", bad(parts))));
  }
  root.classList.toggle("old", is_old);
  element("age").textContent = is_old ? escape_bidi(`✕ Last updated at ${format_time(shown_ms)}: ${parts}`) : "";
  // Poll a slow node less often.
  if (page.every_ms && due === Infinity && (here.at === null || !page.past)) show_in(Math.max(page.every_ms, performance.now() - begun));
}

/** Changes URL parameters without leaving the page. @param {Record<string, string>} words */
function set(words) {
  const { page, subject, params } = route();
  history.replaceState(null, "", address(page, subject, { ...Object.fromEntries(params), ...words }));
  show_in(DEBOUNCE_MS);
}

/** A node in trouble may take seconds, and an empty page looks broken. */
const waiting = () => make("p.quiet.waits", "Waiting for the node to answer…");

/** Keeps the title and the tabs, and replaces what is below them. @param {Element} tabs */
function open_tab(tabs) {
  const links = [...tabs.querySelectorAll("a")];
  const open = links.find(({ hash }) => new URLSearchParams(hash.split("?")[1]).get("tab") === route().params.get("tab")) ?? links[0];
  for (const link of links) link.ariaCurrent = link === open ? "page" : null;
  // Patching would carry typed text and open details over to the other tab.
  while (tabs.nextSibling) tabs.nextSibling.remove();
  tabs.after(waiting());
  scrollTo(0, 0);
  void show();
}

function open_page() {
  [root, shown_ms] = [make("div", waiting()), 0];
  element("age").textContent = "";
  element("page").replaceChildren(root);
  scrollTo(0, 0);
  void show();
}

for (const kind of ["input", "submit"]) {
  element("page").addEventListener(kind, (event) => {
    event.preventDefault();
    if (!(event.target instanceof Element && event.target.closest(".search"))) return;
    // A form with a button applies only on submit.
    if (kind === "input" && root.querySelector(".search button")) return;
    set({ find: event.target.closest(".search")?.querySelector("input")?.value ?? "", from: "" });
  });
}
// A control with `data-param` sets that URL parameter to its value.
for (const [kind, selector] of Object.entries({ click: "button[data-param]", change: "[data-param]" })) {
  element("page").addEventListener(kind, ({ target }) => {
    const control = /** @type {HTMLInputElement | null} */ (target instanceof Element ? target.closest(selector) : null);
    if (control) set({ from: "", [control.dataset["param"] ?? ""]: control.value });
  });
}
addEventListener("hashchange", (event) => {
  // A dialog would seem to be about the page that is now behind it.
  for (const dialog of document.querySelectorAll("dialog")) dialog.close();

  const tabs = root.querySelector(":scope > .tabs");
  const is_same_page = event.oldURL.split("?")[0] === event.newURL.split("?")[0];
  if (!is_time_change(event)) return tabs && is_same_page ? open_tab(tabs) : open_page();
  // What is shown belongs to another time, so an error must replace it.
  shown_ms = 0;
  void show();
});
// A stream of responses must not keep postponing the refresh.
addEventListener("loaded", () => due > performance.now() + DEBOUNCE_MS && show_in(DEBOUNCE_MS));
addEventListener("resize", () => show_in(DEBOUNCE_MS));
for (const kind of ["resize", "toggle"]) addEventListener(kind, () => mark_scrolling(root), { capture: true });
document.addEventListener("visibilitychange", () => show_in(0));
addEventListener("keydown", (event) => {
  const field = root.querySelector("input");
  if (event.key !== "/" || !field || (event.target instanceof Element && event.target.closest("input, textarea, dialog"))) return;
  event.preventDefault();
  field.focus();
});
open_page();
