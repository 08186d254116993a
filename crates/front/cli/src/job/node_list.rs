//! `synod machine list`: selects, orders and summarizes the nodes, so that hundreds stay readable.

use super::nodes::{format_attributes, format_free, format_state, last_offer, node_json};
use super::{ready, with_timeout};
use crate::CliResult;
use crate::client::{ConnectArgs, table};
use clap::Args;
use serde_json::json;
use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::num::NonZeroUsize;
use synod_cli_base::note;
use synod_jobs_client::now_ms;
use synod_jobs_placement::{NodeCapacity, free_capacity};
use synod_jobs_records::{JobSnapshot, NodeOffer, NodeState, NodeStatus, Scope};

/// Nodes per page on a terminal, or with `--page` alone.
const PAGE_SIZE: usize = 40;
/// On a terminal, lists longer than this are preceded by a summary.
const SUMMARY_THRESHOLD: usize = 10;
/// The states, the most urgent first.
const STATES_BY_URGENCY: [NodeState; 6] = [
    NodeState::Lost,
    NodeState::Full,
    NodeState::Recovering,
    NodeState::Reloading,
    NodeState::Stopped,
    NodeState::Ready,
];
/// The name for nodes without the attribute `zone`.
const NO_ZONE: &str = "-";

/// Arguments of `synod machine list`.
#[derive(Args)]
pub struct NodesArgs {
    /// List only nodes whose name contains this text
    #[arg(value_name = "TEXT")]
    find: Option<String>,
    /// List only nodes in these states: lost, full, recovering, reloading, stopped or ready
    #[arg(long, value_delimiter = ',', value_parser = parse_state, value_name = "STATES")]
    state: Vec<NodeState>,
    /// List only nodes whose attribute `zone` has this value; `-` selects those without one
    #[arg(long, value_name = "ZONE")]
    zone: Option<String>,
    /// List only nodes that are not ready, or are draining
    #[arg(long)]
    problems: bool,
    /// Print only the number of nodes in each zone and state
    #[arg(long, conflicts_with_all = ["limit", "page"])]
    summary: bool,
    /// Nodes per page, or 0 for all [default: 40 for text on a terminal, and otherwise all]
    #[arg(long, value_name = "COUNT")]
    limit: Option<usize>,
    /// Page to print, starting at 1
    #[arg(long, value_name = "NUMBER")]
    page: Option<NonZeroUsize>,
}

fn parse_state(text: &str) -> CliResult<NodeState> {
    let found = STATES_BY_URGENCY.into_iter().find(|state| state.name() == text);
    found.ok_or_else(|| {
        format!("expected one of {}", STATES_BY_URGENCY.map(NodeState::name).join(", "))
    })
}

struct Node {
    status: NodeStatus,
    offer: NodeOffer,
    is_drained: bool,
}

impl Node {
    fn zone(&self) -> &str {
        self.offer.attributes.get("zone").map_or(NO_ZONE, String::as_str)
    }

    fn urgency(&self) -> usize {
        STATES_BY_URGENCY.iter().position(|state| *state == self.status.state).unwrap_or_default()
    }
}

impl NodesArgs {
    /// Connects, and prints the nodes.
    pub fn run(&self, connect: &ConnectArgs) -> CliResult {
        let runtime = crate::runtime()?;
        let view = runtime.block_on(async {
            let jobs = ready::connect(connect).await?.scoped(Scope::Capacity);
            with_timeout(connect, jobs.view()).await
        });
        // A lookup of a host name may still hang.
        runtime.shutdown_background();

        self.print(connect, &view?);
        Ok(())
    }

    fn selects(&self, node: &Node) -> bool {
        let NodeStatus { node: name, state, .. } = &node.status;
        self.find.as_deref().is_none_or(|text| name.contains(text))
            && (self.state.is_empty() || self.state.contains(state))
            && self.zone.as_deref().is_none_or(|zone| node.zone() == zone)
            && (!self.problems || *state != NodeState::Ready || node.is_drained)
    }

    /// Prints the nodes, including those that are gone. Nodes on the same machine share resources and
    /// show equal values. Scripts get neither a summary nor pages unless they ask.
    pub(super) fn print(&self, connect: &ConnectArgs, view: &JobSnapshot) {
        let now_ms = now_ms();
        let is_json = connect.is_json();
        let node = |status: NodeStatus| Node {
            offer: last_offer(view, &status.node),
            is_drained: view.drains.contains_key(&status.node),
            status,
        };
        let mut nodes: Vec<Node> = view.node_statuses(now_ms).into_iter().map(node).collect();
        if nodes.is_empty() && !is_json {
            println!(
                "no node accepts jobs; start one with `synod server --jobs` or `synod worker`"
            );
            return;
        }
        nodes.retain(|node| self.selects(node));
        if self.summary {
            return print_summary(&nodes, is_json);
        }
        let is_interactive = !is_json && std::io::stdout().is_terminal();
        if is_interactive && nodes.len() > SUMMARY_THRESHOLD {
            print_summary(&nodes, false);
            println!();
        }
        if !is_json {
            nodes.sort_by_key(|node| (node.urgency(), !node.is_drained));
        }
        let default_page_size = if is_interactive || self.page.is_some() { PAGE_SIZE } else { 0 };
        let size = Some(self.limit.unwrap_or(default_page_size)).filter(|size| *size > 0);
        let size = size.unwrap_or(usize::MAX);
        let page = self.page.map_or(1, NonZeroUsize::get);
        let page_nodes = nodes.chunks(size).nth(page - 1).unwrap_or_default();
        print_nodes(connect, page_nodes, view);
        let pages = nodes.len().div_ceil(size);
        if !is_json && nodes.is_empty() {
            note("no node matches");
        } else if !is_json && pages.max(page) > 1 {
            note(&format!(
                "page {page} of {pages}; use --page NUMBER for another page, or --limit 0 for all nodes"
            ));
        }
    }
}

fn print_nodes(connect: &ConnectArgs, nodes: &[Node], view: &JobSnapshot) {
    let now_ms = now_ms();
    let capacity = free_capacity(&view.cluster_state(now_ms)).nodes;
    let capacity: BTreeMap<&String, &NodeCapacity> = view.offers.keys().zip(&capacity).collect();
    let json = |Node { status, offer, is_drained }: &Node| {
        let mut node = node_json(&status.node, offer, capacity.get(&status.node).copied());
        node["drained"] = (*is_drained).into();
        node["needs_reboot"] = offer.needs_reboot.into();
        node["state"] = status.state.name().into();
        node["since_ms"] = json!(status.since_ms);
        node
    };
    let row = |Node { status, offer, is_drained }: &Node| {
        let free = capacity.get(&status.node).copied().map_or("-".into(), format_free);
        let attributes =
            if *is_drained { "draining  " } else { "" }.to_owned() + &format_attributes(offer);
        let reboot = if offer.needs_reboot { ", needs a reboot" } else { "" };
        [status.node.clone(), format_state(status, now_ms) + reboot, free, attributes]
    };
    connect.print_list(nodes, json, ["node", "state", "free", "attributes"], row);
}

/// Returns the number of nodes in each state that occurs, and the number that are draining.
fn count_by_state(nodes: &[&Node]) -> Vec<(&'static str, usize)> {
    let count_in =
        |state: NodeState| nodes.iter().filter(|node| node.status.state == state).count();
    let states = STATES_BY_URGENCY.into_iter().map(|state| (state.name(), count_in(state)));
    let draining = ("draining", nodes.iter().filter(|node| node.is_drained).count());
    states.chain([draining]).filter(|(_, count)| *count > 0).collect()
}

fn print_summary(nodes: &[Node], is_json: bool) {
    let mut zones = BTreeMap::<&str, Vec<&Node>>::new();
    for node in nodes {
        zones.entry(node.zone()).or_default().push(node);
    }
    if is_json {
        for (zone, nodes) in zones {
            let mut states: BTreeMap<&str, usize> = count_by_state(&nodes).into_iter().collect();
            let drained = states.remove("draining").unwrap_or(0);
            let zone = Some(zone).filter(|zone| *zone != NO_ZONE);
            let summary =
                json!({ "zone": zone, "nodes": nodes.len(), "states": states, "drained": drained });
            println!("{summary}");
        }
        return;
    }
    let row = |name: String, nodes: &[&Node]| {
        let counts: Vec<String> =
            count_by_state(nodes).iter().map(|(state, n)| format!("{n} {state}")).collect();
        [name, nodes.len().to_string(), counts.join(", ")]
    };
    let mut rows = vec![row("all".into(), &nodes.iter().collect::<Vec<_>>())];
    if zones.keys().any(|zone| *zone != NO_ZONE) {
        rows.extend(zones.iter().map(|(zone, nodes)| row(format!("zone {zone}"), nodes)));
    }
    table::print(["where", "nodes", "states"], &rows);
}
