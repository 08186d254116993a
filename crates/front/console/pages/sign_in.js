// @ts-check
// The sign-in screens of the console's public host. Each ends by reloading the page.

import { bad, element, make, make_with, quiet, section, sentence } from "./base.js";

/** A link's fragment: its token, and the page to open afterwards. */
const LINK = /#sign-in\/([0-9a-f]+)(?:\/(\S*))?/;
/** Where a signed-out tab notes its page, and for how long, because a scanned link opens in another tab. */
const [WANTED_KEY, WANTED_MS] = ["synod-wanted-page", 30 * 60_000];

export const has_link = () => LINK.test(location.hash);

function remember_page() {
  try {
    if (location.hash && !has_link()) localStorage.setItem(WANTED_KEY, JSON.stringify({ page: location.hash.slice(1), at: Date.now() }));
  } catch {
    // Without storage, this tab still keeps its URL.
  }
}

function take_page() {
  try {
    const { page, at } = JSON.parse(localStorage.getItem(WANTED_KEY) ?? "{}");
    localStorage.removeItem(WANTED_KEY);
    return Date.now() - at < WANTED_MS ? String(page) : "";
  } catch {
    return "";
  }
}

/** Opens a page, and leaves no token in the tab's history. @param {string} page */
function open_page(page) {
  history.replaceState(null, "", `#${page}`);
  location.reload();
}

/** @param {...import("./base.js").Part} parts */
function show(...parts) {
  document.getElementById("sign-in")?.remove();
  element("page").hidden = true;
  element("page").after(make_with("main.stack", { id: "sign-in" }, make("div.title", make("h1", "Sign in")), section("", ...parts)));
  document.title = "Sign in · Synod";
}

/** Says how to get a link. @param {...import("./base.js").Part} first */
export function show_instructions(...first) {
  remember_page();
  addEventListener("hashchange", remember_page);
  const field = /** @type {HTMLInputElement} */ (make_with("input", { type: "url", required: "", autocomplete: "off", placeholder: "Paste the link", "aria-label": "Sign-in link" }));
  const form = make("form.buttons", field, make("button", "Continue"));
  field.addEventListener("input", () => field.setCustomValidity(LINK.test(field.value) ? "" : "This is not a sign-in link."));
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    open_page(LINK.exec(field.value)?.[0].slice(1) ?? "");
  });
  show(
    ...first,
    make("p", "On a computer that is logged in to the cluster, run:"),
    make("pre", "synod console link"),
    make("p", "Scan its QR code with this device. You then continue to the page that you asked for."),
    quiet("A chat app may have a browser of its own. In that case, open this page in your usual browser, or paste the link here."),
    form,
  );
}

/**
 * Asks before it uses the link in the URL. A link preview may run scripts, and any page can open a link of its own user.
 * @param {(body: object) => Promise<{user: string}>} send
 * @param {(error: unknown) => string} describe
 * @param {string | null} current the user who is signed in
 */
export async function confirm_link(send, describe, current) {
  const [, token = "", page = ""] = LINK.exec(location.hash) ?? [];
  const go_on = () => {
    const wanted = take_page();
    open_page(page || wanted);
  };
  const stay = current ? make("button", `Continue as ${current}`) : "";
  if (stay) stay.addEventListener("click", go_on);
  const fail = (/** @type {unknown} */ error) => show_instructions(make_with("p", { role: "alert" }, bad(describe(error))), stay);
  const link = await send({ token, dry_run: true }).catch(fail);
  if (!link) return;
  const button = make_with("button.primary", { id: "use-link" }, `Sign in as ${link.user}`);
  button.addEventListener("click", () => {
    button.setAttribute("disabled", "");
    void send({ token }).then(go_on, fail);
  });
  show(make("p", sentence("Continue only if you have just run `synod console link` yourself.")), make("p.buttons", button, current === link.user ? "" : stay));
}
