// @ts-check
// Updates the DOM to match a new tree. Only differences are touched, which preserves focus, selection, scrolling and open `details`.

/**
 * @param {Element} shown
 * @param {Element} wanted its children may be taken from it
 */
export function patch(shown, wanted) {
  for (const name of shown.getAttributeNames()) if (!wanted.hasAttribute(name) && name !== "open") shown.removeAttribute(name);
  for (const { name, value } of wanted.attributes) {
    if (shown.getAttribute(name) === value) continue;
    // The console's policy forbids setting `style` as an attribute.
    if (name === "style") /** @type {HTMLElement} */ (shown).style.cssText = value;
    else shown.setAttribute(name, value);
  }
  const [have, want] = [[...shown.childNodes], [...wanted.childNodes]];
  want.forEach((next, i) => {
    const old = have[i];
    if (!old) shown.append(next);
    else if (old.isEqualNode(next)) return;
    else if (old instanceof Element && next instanceof Element && old.tagName === next.tagName) patch(old, next);
    else old.replaceWith(next);
  });
  have.slice(want.length).forEach((old) => old.remove());
}
