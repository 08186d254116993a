// @ts-check
// Which page is shown, and for which moment. Both are in the address, so that a link leads there.

import { alerts } from "./alerts.js";
import { clock, make, make_with } from "./base.js";
import { incidents } from "./incidents.js";
import { jobs } from "./jobs.js";
import { keys } from "./keys.js";
import { now } from "./now.js";
import { objects } from "./objects.js";
import { query } from "./query.js";
import { services } from "./services.js";
import { sessions } from "./sessions.js";
import { zookeeper } from "./zookeeper.js";

/** @type {Record<string, import("./base.js").Page>} */
const PAGES = { now, incidents, keys, sessions, zookeeper, services, jobs, objects, alerts, query };
const ASK_EVERY_MS = 1000;
/** The slider reaches back for so long; its left half for most of it. */
const REACH_MS = 12 * 3600 * 1000;
const STEPS = 1000;

/** @param {string} id */
function element(id) {
  const found = document.getElementById(id);
  if (!found) throw new Error(`the page has no ${id}`);
  return found;
}

const slider = /** @type {HTMLInputElement} */ (element("back"));

/** The page and the moment that the address names. */
function place() {
  const [path = "", rest = ""] = location.hash.slice(1).split("?", 2);
  const [name = "", thing = ""] = path.split("/", 2);
  const at = Number(new URLSearchParams(rest).get("at"));
  return { name: name in PAGES ? name : "now", thing: decodeURIComponent(thing), at: at > 0 ? at : null };
}

/**
 * @param {string} name
 * @param {number | null} at
 */
function address(name, at) {
  return at === null ? `#${name}` : `#${name}?at=${at}`;
}

function links() {
  const { name, at } = place();
  const link = (/** @type {string} */ page) => {
    const made = make_with("a", { href: address(page, at) }, PAGES[page]?.title ?? page);
    if (page === name) made.setAttribute("aria-current", "page");
    return made;
  };
  element("pages").replaceChildren(...Object.keys(PAGES).map(link));
  const past = PAGES[name]?.past ? clock(at ?? 0) : "now: this page does not show the past";
  element("moment").textContent = at === null ? "now" : past;
  element("live").hidden = at === null;
  if (document.activeElement !== slider) {
    const back = at === null ? 0 : Math.min(1, (Date.now() - at) / REACH_MS);
    slider.value = String(Math.round(STEPS * (1 - Math.sqrt(back))));
  }
}

let turn = 0;

/** Shows what the address names, and goes on while it does. */
async function follow() {
  const mine = ++turn;
  const { name, thing, at } = place();
  const page = PAGES[name] ?? now;
  const root = make("div");
  element("page").replaceChildren(root);
  document.title = `${thing || page.title} · Synod`;
  links();
  let last = 0;
  for (let opened = true; mine === turn; opened = false) {
    if (opened || !document.hidden) {
      try {
        await page.show(root, { at, opened, thing });
        last = Date.now();
        root.classList.remove("old");
        element("age").textContent = at === null && page.lives ? "live" : "";
      } catch (error) {
        const why = error instanceof Error ? error.message : String(error);
        const old = Math.round((Date.now() - last) / 1000);
        if (!last) root.replaceChildren(make("p", `✕ ${why}`));
        root.classList.toggle("old", last > 0);
        element("age").textContent = last ? `✕ what you see is ${old} s old: ${why}` : "";
      }
    }
    if (at !== null || !page.lives) return;
    await new Promise((resolve) => setTimeout(resolve, ASK_EVERY_MS));
  }
}

slider.addEventListener("input", () => {
  const back = (1 - Number(slider.value) / STEPS) ** 2 * REACH_MS;
  const at = Number(slider.value) >= STEPS ? null : Math.round(Date.now() - back);
  history.replaceState(null, "", address(place().name, at));
  void follow();
});
element("live").addEventListener("click", () => {
  location.hash = address(place().name, null);
});
element("time").addEventListener("submit", (event) => event.preventDefault());
addEventListener("hashchange", () => void follow());
addEventListener("keydown", (event) => {
  const typing = event.target instanceof HTMLInputElement && event.target !== slider;
  if (event.key !== "/" || typing) return;
  const field = element("page").querySelector("input");
  if (field) {
    event.preventDefault();
    field.focus();
  }
});
void follow();
