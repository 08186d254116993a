// @ts-check
// The service map: callers before the services that they call, in layers.

import { link_to } from "./base.js";
import { UNITS, svg } from "./graph.js";

/**
 * `level`: `good`, `warn`, `bad` or `outside`. A node without a name stands for the clients that are not known services.
 * @typedef {{name: string, level: string, status: string, figures: string}} MapNode
 * `rate`: requests per second; 0 for a dependency whose requests are not seen.
 * @typedef {{caller: string, service: string, rate: number, errors: number}} Call
 * A box, or a point through which a call passes a layer. `across` is its centre within the layer.
 * @typedef {{node?: MapNode, layer: number, across: number, from: Slot[]}} Slot
 */

/** The share of failed requests from which a call or a service is highlighted. */
export const ERRORS_HIGH = 0.01;
const [BOX_WIDTH, BOX_HEIGHT] = [164, 66];
/** The room for a call that passes a layer, and for its label. */
const LANE_SIZE = 46;
const NAME_CHARS = 18;
/** Below this window width, layers run from top to bottom. */
const NARROW_PX = 960;

/**
 * Returns each node's layer: the length of the longest chain of calls to it. Calls that close a cycle are ignored.
 * @param {string[]} names
 * @param {Call[]} calls
 */
function assign_layers(names, calls) {
  const [seen, finished] = [new Set(), /** @type {string[]} */ ([])];
  const callees = (/** @type {string} */ name) => calls.filter(({ caller }) => caller === name).map(({ service }) => service);
  const visit = (/** @type {string} */ name) => {
    if (seen.has(name)) return;
    seen.add(name);
    callees(name).forEach(visit);
    finished.unshift(name);
  };
  [...names].sort().forEach(visit);
  const layers = new Map(names.map((name) => [name, 0]));
  finished.forEach((name, i) => {
    const later = callees(name).filter((callee) => finished.indexOf(callee) > i);
    for (const callee of later) layers.set(callee, Math.max(layers.get(callee) ?? 0, (layers.get(name) ?? 0) + 1));
  });
  return layers;
}

/**
 * Places the nodes and the paths of the calls.
 * @param {MapNode[]} nodes
 * @param {Call[]} calls
 * @param {number} box_size across a layer, including the gap
 */
function layout(nodes, calls, box_size) {
  const layer_of = assign_layers(nodes.map(({ name }) => name), calls);
  /** @type {Slot[]} */
  const slots = nodes.map((node) => ({ node, layer: layer_of.get(node.name) ?? 0, across: 0, from: [] }));
  const paths = calls.flatMap((call) => {
    const ends = [call.caller, call.service].flatMap((name) => slots.find(({ node }) => node?.name === name) ?? []);
    const [first, last] = [...ends].sort((a, b) => a.layer - b.layer);
    if (!first || !last || first.layer === last.layer) return [];
    const path = [first];
    for (let layer = first.layer + 1; layer < last.layer; layer++) path.push({ layer, across: 0, from: path.slice(-1) });
    last.from.push(...path.slice(-1));
    slots.push(...path.slice(1));
    return [{ call, path: first === ends[0] ? [...path, last] : [...path, last].reverse() }];
  });
  const depth = Math.max(...slots.map(({ layer }) => layer)) + 1;
  let breadth = 0;
  for (let layer = 0; layer < depth; layer++) {
    // Ordering by the mean position of the callers avoids most crossings.
    const pull = (/** @type {Slot} */ { from }) => from.reduce((sum, { across }) => sum + across, 0) / (from.length || 1);
    const row = slots.filter((slot) => slot.layer === layer).sort((a, b) => pull(a) - pull(b));
    const size_of = (/** @type {Slot} */ { node }) => (node ? box_size : LANE_SIZE);
    const total = row.reduce((sum, slot) => sum + size_of(slot), 0);
    let edge = -total / 2;
    for (const slot of row) [slot.across, edge] = [edge + size_of(slot) / 2, edge + size_of(slot)];
    breadth = Math.max(breadth, total);
  }
  return { slots, paths, depth, breadth };
}

/**
 * @param {MapNode} node
 * @param {number} x its centre
 * @param {number} y
 */
function draw_node({ name, level, status, figures }, x, y) {
  const label = [...name].length > NAME_CHARS ? `${[...name].slice(0, NAME_CHARS - 1).join("")}…` : name || "Clients";
  const lines = [svg("text", { y: -12, class: "name" }, label), svg("text", { y: 6, class: "status" }, status), svg("text", { y: 23 }, figures)];
  const box = svg("rect", { x: -BOX_WIDTH / 2, y: -BOX_HEIGHT / 2, width: BOX_WIDTH, height: BOX_HEIGHT, rx: 9 });
  const group = svg("g", { transform: `translate(${x} ${y})`, class: `service ${level}`, "data-service": name }, svg("title", {}, name), box, ...lines);
  return level !== "outside" ? svg("a", { href: link_to("services", name).getAttribute("href") ?? "" }, group) : group;
}

/**
 * Draws the map. The table of services has the same information in words.
 * @param {MapNode[]} nodes
 * @param {Call[]} calls
 */
export function service_map(nodes, calls) {
  const is_vertical = innerWidth < NARROW_PX;
  const [box_along, box_across] = is_vertical ? [BOX_HEIGHT, BOX_WIDTH] : [BOX_WIDTH, BOX_HEIGHT];
  const [gap_along, gap_across] = is_vertical ? [52, 8] : [116, 22];
  const { slots, paths, depth, breadth } = layout(nodes, calls, box_across + gap_across);
  /** @type {(along: number, across: number) => [number, number]} */
  const point = (along, across) => (is_vertical ? [across + breadth / 2, along] : [along, across + breadth / 2]);
  const centre = (/** @type {Slot} */ { layer }) => 2 + layer * (box_along + gap_along) + box_along / 2;
  const busiest = Math.max(1, ...calls.map(({ rate }) => rate));
  const edges = paths.map(({ call: { caller, service, rate, errors }, path }) => {
    const segments = path.slice(1).map((to, i) => {
      const from = path[i] ?? to;
      const direction = Math.sign(to.layer - from.layer);
      // A call against the flow is shifted, so that it does not cover the opposite one.
      const [a, b] = [from.across, to.across].map((across) => across + (direction < 0 ? 18 : 0));
      const [start, end] = [centre(from) + (direction * box_along) / 2, centre(to) - direction * (box_along / 2 + (to.node ? 7 : 0))];
      const middle = (start + end) / 2;
      const curve = `${i ? "L" : "M"}${point(start, a ?? 0)}C${point(middle, a ?? 0)} ${point(middle, b ?? 0)} ${point(end, b ?? 0)}`;
      const head = [point(end, (b ?? 0) - 4.5), point(end + direction * 7, b ?? 0), point(end, (b ?? 0) + 4.5)].join(" ");
      return { curve, head, label_at: point(middle, ((a ?? 0) + (b ?? 0)) / 2) };
    });
    // These requests may as well come from the known callers, on connections that were not identified.
    const is_doubtful = !caller && calls.some((other) => other.caller && other.rate && other.service === service);
    const kind = `call ${!rate ? "declared" : errors >= ERRORS_HIGH ? "bad" : ""} ${is_doubtful ? "faint" : ""}`;
    const line = svg("path", { d: segments.map(({ curve }) => curve).join(""), "stroke-width": (1.2 + 1.8 * Math.sqrt(rate / busiest)).toFixed(1) });
    const lane = path.length > 2 && path[1];
    const [x = 0, y = 0] = lane ? point(centre(lane), lane.across) : (segments[0]?.label_at ?? []);
    const words = !rate ? "" : errors >= ERRORS_HIGH ? `${Math.round(100 * errors)} % fail` : `${UNITS.count(+rate.toFixed(1))}/s`;
    const arrow = svg("g", { class: kind, "data-call": `${caller} ${service}` }, line, svg("polygon", { points: segments.at(-1)?.head ?? "" }));
    return { arrow, label: svg("text", { x, y: y + 4, class: kind }, words) };
  });
  const boxes = slots.flatMap((slot) => (slot.node ? [draw_node(slot.node, ...point(centre(slot), slot.across))] : []));
  const length = depth * (box_along + gap_along) - gap_along + 4;
  const [width, height] = is_vertical ? [breadth, length] : [length, breadth];
  const attributes = { class: "service-map", viewBox: `0 0 ${width} ${height}`, width, height, role: "group", "aria-label": "Service map" };
  const drawing = svg("svg", attributes, ...edges.map(({ arrow }) => arrow), ...edges.map(({ label }) => label), ...boxes);
  // A large map scrolls rather than shrink beyond legibility.
  drawing.style.minWidth = `${Math.round(0.6 * width)}px`;
  return drawing;
}
