// @ts-check
// The notice above every page when the console's node does not answer, or has no quorum.

import { fetch_json, identity, silent_since } from "./api.js";
import { bad, element, format_time, link_to, make, make_with, warn } from "./base.js";
import { patch } from "./patch.js";

const POLL_MS = 2000;
/** An election takes less time than this many polls. */
const LEADERLESS_POLLS = 2;

/** The node's last answer. @type {{name: string, others: {name: string, url: string}[]}} */
let node = { name: "", others: [] };
let leaderless_polls = 0;

/** Without a quorum, no record can say that a machine or an instance has died. */
export const lacks_quorum = () => leaderless_polls >= LEADERLESS_POLLS;

/** Takes the green from a state that rests on the cluster's records, while those cannot change. @param {HTMLElement} state */
export const last_known = (state) => (lacks_quorum() && state.matches(".good") ? warn(`last known: ${state.textContent?.slice(2)}`) : state);

/** @param {number} since_ms */
function silence_notice(since_ms) {
  const others = node.others.filter(({ url }) => /^https?:\/\//.test(url));
  const links = others.map(({ name, url }) => make_with("a", { href: `${url.replace(/\/$/, "")}/console${location.hash}` }, name));

  const subject = identity().public_host || !node.name ? location.host : `The node ${node.name}`;
  return [
    make("strong", bad(`${subject} has not answered since ${format_time(since_ms)}.`)),
    make("p", "It may be down, or your connection to it. This page is out of date, and keeps trying."),
    links.length ? make("p.buttons", "Open this page at another node:", ...links) : "",
  ];
}

const quorum_notice = () => [
  make("strong", bad("The cluster has no quorum, or this node is cut off from it.")),
  make("p", "This node can change nothing, and the states below are the last that it knows. ", link_to("now", "", "Cluster", { at: "" })),
];

function show_notice() {
  const since_ms = silent_since();
  const parts = since_ms ? silence_notice(since_ms) : lacks_quorum() ? quorum_notice() : [];

  patch(element("outage"), make_with("div", { id: "outage", role: "alert" }, parts.length ? make_with("section.notice", { "data-state": "bad" }, ...parts) : ""));
  element("page").classList.toggle("old", Boolean(since_ms));
}

/** Polls the node, so that a page which never refreshes notices its loss too. */
export async function watch_node() {
  const answer = document.hidden ? undefined : await fetch_json("/synod/console/node").catch(() => undefined);
  const was_lacking = lacks_quorum();
  if (answer) [node, leaderless_polls] = [answer, answer.has_leader ? 0 : leaderless_polls + 1];

  show_notice();
  if (was_lacking !== lacks_quorum()) dispatchEvent(new Event("loaded"));
  setTimeout(() => void watch_node(), POLL_MS);
}

addEventListener("hashchange", show_notice);
