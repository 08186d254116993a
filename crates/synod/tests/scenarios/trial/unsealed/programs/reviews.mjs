// Lists reviews. Version 1.1 compares each word with a word list, on the event loop.
import { serve, version } from "./kit.mjs";

const terms = Array.from({ length: 500 }, (_, number) => (number * 2654435761).toString(36));

/**
 * @param {string} left
 * @param {string} right
 * @returns {number}
 */
function distance(left, right) {
  let row = Array.from({ length: right.length + 1 }, (_, column) => column);
  for (const letter of left) {
    const next = [(row[0] ?? 0) + 1];
    for (let column = 0; column < right.length; column++) {
      const replaced = (row[column] ?? 0) + Number(letter !== right[column]);
      next.push(Math.min(replaced, (row[column + 1] ?? 0) + 1, (next[column] ?? 0) + 1));
    }
    row = next;
  }
  return row[right.length] ?? 0;
}

/** @param {string} text */
function isAcceptable(text) {
  return text.split(" ").every((word) => terms.every((term) => distance(word, term) > 0));
}

serve((path) => {
  const reviews = Array.from({ length: 8 }, (_, number) => `Review ${number} of ${path} says it arrived quickly`);
  return { status: 200, body: JSON.stringify(version > 1 ? reviews.filter(isAcceptable) : reviews) };
});
