// @ts-check
// Where a service's threads spend their time: a flame graph, against the hour before.

import { cached } from "./api.js";
import { choice, link_to, make, make_with, quiet, section, styled, table } from "./base.js";
import { draw_gaps, fetch_events, period_at, value_of } from "./events.js";
import { format_query, select_streams } from "./logql.js";

/**
 * `now`, `earlier`: the mean number of threads.
 * @typedef {{name: string, now: number, earlier: number, children: Map<string, Frame>}} Frame
 * @typedef {{stacks: {path: string[], place: string, wait: string, threads: number}[], gaps: import("./events.js").Gap[], has_samples: boolean}} Profile
 * @typedef {import("./base.js").Route} Route
 */

const REFRESH_MS = 15_000;
const EARLIER_MS = 3_600_000;
/** Maximum stacks that are fetched of one period. The largest come first. */
const STACKS_MAX = 2000;
/** A frame with a smaller share of the graph's width is not drawn. */
const SHARE_MIN = 0.004;
const ROWS_MAX = 15;
/** A frame has grown if it has this multiple of its earlier threads. */
const GROWTH = 1.5;

/** @type {(selector: string, period: import("./events.js").Period, has_idle: boolean) => Promise<Profile>} */
async function fetch_profile(selector, period, has_idle) {
  const range = `[${Math.max(1, period.until_ms - period.since_ms)}ms]`;
  const seconds = `sum_over_time(${selector}${has_idle ? "" : ' | state!="poll"'} | unwrap seconds ${range})`;
  const [sums, first, last] = await Promise.all([
    fetch_events(`topk(${STACKS_MAX}, sum by (state, process, thread, function, stack, target) (${seconds}))`, { until_ms: period.until_ms }),
    fetch_events(selector, { ...period, limit: 1, direction: "forward" }),
    fetch_events(selector, { ...period, limit: 1 }),
  ]);

  // A service may be younger than the period, and its latest samples are not reported yet.
  const [oldest] = first.events;
  const [newest] = last.events;
  if (!oldest || !newest) return { stacks: [], gaps: sums.gaps, has_samples: false };
  const covered_s = (newest.time_ms - oldest.time_ms + Number(oldest.fields.get("span_ms"))) / 1000;

  const stacks = sums.lines.map((line) => {
    const { state = "", process = "", thread = "", function: place = "", stack = "", target = "" } = line.metric;
    const owner = (process.startsWith(thread) ? process : `${process}/${thread}`) || "(other)";
    const wait = `${state} ${target}`.trim();
    return { path: [owner, ...stack.split(";").filter(Boolean), `[${wait}]`], place: place || owner, wait, threads: (value_of(line) ?? 0) / covered_s };
  });
  return { stacks, gaps: sums.gaps, has_samples: true };
}

/** @type {(name: string) => Frame} */
const new_frame = (name) => ({ name, now: 0, earlier: 0, children: new Map() });

/** @type {(now: Profile, earlier: Profile, path_of: (stack: Profile["stacks"][0]) => string[]) => Frame} */
function merge(now, earlier, path_of) {
  const root = new_frame("all threads");
  for (const [side, profile] of /** @type {const} */ ([["now", now], ["earlier", earlier]])) {
    for (const stack of profile.stacks) {
      let frame = root;
      frame[side] += stack.threads;
      for (const name of path_of(stack)) {
        const child = frame.children.get(name) ?? new_frame(name);
        frame.children.set(name, child);
        child[side] += stack.threads;
        frame = child;
      }
    }
  }
  return root;
}

/**
 * Draws a frame above its callees. A link on it zooms in.
 * @type {(route: Route, frame: Frame, path: string[], least: number, has_earlier: boolean) => HTMLElement}
 */
function draw_frame(route, frame, path, least, has_earlier) {
  const label = link_to(route.page, route.subject, frame.name, { ...Object.fromEntries(route.params), frame: JSON.stringify(path) });
  label.title = `${frame.name}: ${frame.now.toFixed(2)} threads${has_earlier ? `, earlier ${frame.earlier.toFixed(2)}` : ""}`;
  if (has_earlier && frame.now > frame.earlier * GROWTH) label.classList.add("grown");
  if (has_earlier && frame.earlier > frame.now * GROWTH) label.classList.add("shrunk");

  const shown = [...frame.children.values()].filter((child) => child.now >= least).sort((a, b) => a.name.localeCompare(b.name));
  const callees = shown.map((child) => styled(draw_frame(route, child, [...path, child.name], least, has_earlier), { width: `${(100 * child.now) / frame.now}%` }));
  return make("div", label, make("div.callees", ...callees));
}

/** Returns the names that lead to the frame in the address. @type {(route: Route) => string[]} */
function zoomed_path(route) {
  try {
    const path = JSON.parse(route.params.get("frame") ?? "[]");
    return Array.isArray(path) ? path.map(String) : [];
  } catch {
    return [];
  }
}

/** @type {(route: Route, root: Frame, has_earlier: boolean) => import("./base.js").Part[]} */
function flame_graph(route, root, has_earlier) {
  const wanted = zoomed_path(route);
  const found = wanted.reduce((/** @type {Frame | undefined} */ frame, name) => frame?.children.get(name), root);
  const top = found?.now ? found : root;
  const path = top === root ? [] : wanted;

  const legend = has_earlier ? "Red frames have grown against the hour before, and blue ones have shrunk." : "The hour before has no samples.";
  return [
    quiet(`A frame's width is the time that threads have spent in it. ${legend}`),
    path.length ? make("p", link_to(route.page, route.subject, "Show all threads", { ...Object.fromEntries(route.params), frame: "" })) : "",
    make_with("div.flame", { role: "group", "aria-label": "Flame graph" }, draw_frame(route, top, path, top.now * SHARE_MIN, has_earlier)),
  ];
}

/** @type {(now: Profile, earlier: Profile) => import("./base.js").Part} */
function functions_table(now, earlier) {
  const places = [...merge(now, earlier, ({ place, wait }) => [place, wait]).children.values()];
  const rows = places.flatMap(({ name, children }) => [...children.values()].map((wait) => ({ place: name, wait })));
  rows.sort((a, b) => Math.max(b.wait.now, b.wait.earlier) - Math.max(a.wait.now, a.wait.earlier));

  const cells = rows.slice(0, ROWS_MAX).map(({ place, wait }) => [make("code", place), wait.name, wait.now.toFixed(2), earlier.has_samples ? wait.earlier.toFixed(2) : ""]);
  return table(["Where", "State", "Threads", "The hour before"], cells, "");
}

/** @param {import("./application_page.js").Scope} scope */
export function profile_tab({ route, application }) {
  const has_idle = route.params.get("idle") === "1";
  const selector = format_query(select_streams({ kind: "sample", application: application.name, service: route.subject }));

  const { value, why } = cached(`profile ${selector} ${route.at} ${route.range_s} ${has_idle}`, REFRESH_MS, () => {
    const period = period_at(route);
    const before = { since_ms: Math.max(0, period.since_ms - EARLIER_MS), until_ms: period.since_ms };
    return Promise.all([fetch_profile(selector, period, has_idle), fetch_profile(selector, before, has_idle)]);
  });
  if (!value) return [section("Where its time goes", quiet(why ?? "Loading…"))];

  const [now, earlier] = value;
  const root = merge(now, earlier, ({ path }) => path);
  const empty = now.has_samples ? "All threads have waited for work." : "This period has no samples. A calm instance reports once a minute.";
  return [
    draw_gaps([now, earlier]),
    section("Where its time goes", choice(route, "idle", [["", "At work"], ["1", "With idle threads"]]), ...(root.now ? flame_graph(route, root, earlier.has_samples) : [quiet(empty)])),
    root.now ? section("Mean number of threads", functions_table(now, earlier)) : "",
  ];
}
