// @ts-check
// Makes what is on the screen like a new page, and touches only what differs: focus, selection and scrolling stay.

/**
 * @param {Element} shown
 * @param {Element} wanted its children may be taken from it
 */
export function patch(shown, wanted) {
  for (const name of shown.getAttributeNames()) if (!wanted.hasAttribute(name)) shown.removeAttribute(name);
  for (const { name, value } of wanted.attributes) if (shown.getAttribute(name) !== value) shown.setAttribute(name, value);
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
