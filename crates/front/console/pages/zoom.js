// @ts-check
// Dragging across a graph, with a mouse or a finger, selects a time range.

import { format_time, make, styled } from "./base.js";

/** A shorter drag is a click. */
const DRAG_MIN_PX = 8;
/** The graphs, whose `data-from` and `data-to` are the times of their edges in ms. */
const GRAPHS = "svg[data-from]";

/**
 * @param {PointerEvent} down
 * @param {SVGElement} graph
 * @param {(from_ms: number, to_ms: number) => void} zoom
 */
function drag(down, graph, zoom) {
  // The graph may be drawn again meanwhile, so the selection is outside the page and keeps its own measures.
  const [box, from_ms, to_ms] = [graph.getBoundingClientRect(), Number(graph.dataset["from"]), Number(graph.dataset["to"])];
  const [selection, top] = [make("div.selection"), box.top + scrollY];
  const time_at = (/** @type {number} */ x) => from_ms + ((x - box.left) / box.width) * (to_ms - from_ms);
  const edges = (/** @type {PointerEvent} */ { clientX }) => {
    const x = Math.min(box.right, Math.max(box.left, clientX));
    return { left: Math.min(x, down.clientX), right: Math.max(x, down.clientX) };
  };
  const listeners = new AbortController();
  const { signal } = listeners;
  const end = () => {
    listeners.abort();
    selection.remove();
  };
  addEventListener("pointermove", (event) => {
    const { left, right } = edges(event);
    if (event.pointerId !== down.pointerId || (right - left < DRAG_MIN_PX && !selection.isConnected)) return;
    selection.replaceChildren(make("span", `${format_time(time_at(left))} to ${format_time(time_at(right))}`));
    selection.classList.toggle("from-right", left + right > innerWidth);
    document.body.append(styled(selection, { left: `${left + scrollX}px`, width: `${right - left}px`, top: `${top}px`, height: `${box.height}px` }));
  }, { signal });
  addEventListener("pointerup", (event) => {
    const { left, right } = edges(event);
    end();
    if (event.pointerId !== down.pointerId || right - left < DRAG_MIN_PX) return;
    // The release must not also follow a link in the graph.
    addEventListener("click", (click) => click.preventDefault(), { capture: true, once: true, signal: AbortSignal.timeout(0) });
    zoom(time_at(left), time_at(right));
  }, { signal });
  // The browser takes over a finger that scrolls or pinches.
  addEventListener("pointercancel", end, { signal });
  addEventListener("keydown", ({ key }) => key === "Escape" && end(), { signal });
  for (const kind of ["dragstart", "selectstart"]) addEventListener(kind, (event) => event.preventDefault(), { signal });
}

/** @param {(from_ms: number, to_ms: number) => void} zoom receives each selected range */
export function on_zoom(zoom) {
  addEventListener("pointerdown", (event) => {
    const graph = event.target instanceof Element && event.target.closest(GRAPHS);
    if (graph instanceof SVGElement && event.isPrimary && event.button === 0) drag(event, graph, zoom);
  });
}
