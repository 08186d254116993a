// @ts-check
// Runs the regular expressions of dashboards for `patterns.js`.

/**
 * `replaced`: the text with the match replaced.
 * @typedef {{first?: string, groups: Record<string, string | undefined>, replaced: string}} Match
 * @typedef {{pattern: RegExp, replacement: string, texts: string[]}} Task
 */

addEventListener("message", (/** @type {MessageEvent<Task>} */ { data: { pattern, replacement, texts } }) => {
  const match = (/** @type {string} */ text) => {
    const found = pattern.exec(text);
    return found && { first: found[1], groups: { ...found.groups }, replaced: text.replace(pattern, replacement) };
  };
  postMessage(texts.map(match));
});
postMessage("ready");

export {};
