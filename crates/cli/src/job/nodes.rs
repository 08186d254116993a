//! Prints the cluster's total and free resources for jobs.

use crate::client::{ConnectArgs, join_tokens, table};
use serde_json::{Value, json};
use std::time::{Duration, UNIX_EPOCH};
use synod_jobs::{JobSnapshot, NodeOffer, NodeStatus, now_ms};
use synod_jobs_placement::{NodeCapacity, RESOURCE_KINDS, ResourceKind, Resources, free_capacity};
use synod_join::messages::Revocation;
use synod_supervisor::line;

/// Returns a node's offer. For a node that is gone, the offer has no resources.
pub(super) fn last_offer(view: &JobSnapshot, node: &str) -> NodeOffer {
    match (view.offers.get(node), view.nodes.get(node)) {
        (Some(offer), _) => offer.record.clone(),
        (None, Some(departed)) => NodeOffer {
            machine: departed.record.machine.clone(),
            attributes: departed.record.attributes.clone(),
            ..NodeOffer::default()
        },
        (None, None) => NodeOffer::default(),
    }
}

/// Formats a state and its start: `lost since 2026-01-31T14:00:00Z`.
pub(super) fn format_state(status: &NodeStatus, now_ms: u64) -> String {
    let state = status.state.name();
    let Some(since_ms) = status.since_ms else { return state.to_owned() };
    // The node's clock may be ahead by any amount.
    let since = UNIX_EPOCH + Duration::from_millis(since_ms.min(now_ms));
    format!("{state} since {}", humantime::format_rfc3339_seconds(since))
}

/// Runs `synod job revoke-node`.
pub(super) async fn revoke(connect: &ConnectArgs, node: String) -> crate::CliResult {
    join_tokens::revoke(connect, Revocation::Worker(node)).await
}

/// Confirms `synod job forget-node`.
pub(super) fn print_forgotten(connect: &ConnectArgs, node: &str) {
    match connect.is_json() {
        true => println!("{}", json!({ "node": node, "forgotten": true })),
        false => line!("removed the record of {node}"),
    }
}

/// Formats a node's nonzero resources: `1 of 2 cores, 3 GiB of 4 GiB of memory, ...`.
pub(super) fn format_free(capacity: &NodeCapacity) -> String {
    let number = |kind: ResourceKind, amount: u64| match kind {
        ResourceKind::Cores | ResourceKind::Gpus => format!("{}", amount as f64 / 1_000.0),
        ResourceKind::Memory | ResourceKind::Disk => synod_jobs_placement::format_bytes(amount),
        ResourceKind::Bandwidth => synod_jobs_placement::format_bits(amount),
    };
    let describe = |kind: ResourceKind| {
        let (free, total) = (capacity.free.get(kind), capacity.total.get(kind));
        let total_text = kind.format(total);
        (total > 0).then(|| {
            if free == total {
                total_text
            } else {
                format!("{} of {total_text}", number(kind, free))
            }
        })
    };
    RESOURCE_KINDS.into_iter().filter_map(describe).collect::<Vec<_>>().join(", ")
}

/// Formats a node's GPU models and attributes, omitting its name.
pub(super) fn format_attributes(offer: &NodeOffer) -> String {
    // Hide the internal `synod.` attributes.
    let attributes = offer.attributes.iter();
    let attributes = attributes.filter(|(name, _)| *name != "node" && !name.starts_with("synod."));
    let mut pairs: Vec<String> =
        attributes.map(|(name, value)| format!("{name}={value}")).collect();
    let mut models: Vec<&str> = offer.gpus.iter().map(|gpu| &*gpu.model).collect();
    models.dedup();
    pairs.extend(models.into_iter().map(|model| format!("gpu={model}")));
    pairs.join(" ")
}

fn amounts_json(amounts: &Resources) -> Value {
    let Resources { cores, memory, disk, bandwidth, gpus } = amounts;
    json!({
        "cores_milli": cores, "memory": memory, "disk": disk, "bandwidth": bandwidth,
        "gpus_milli": gpus,
    })
}

pub(super) fn node_json(name: &str, offer: &NodeOffer, capacity: Option<&NodeCapacity>) -> Value {
    let (total, free) =
        capacity.map(|capacity| (capacity.total, capacity.free)).unwrap_or_default();
    let free_gpus = capacity.into_iter().flat_map(|capacity| &capacity.gpus);
    let gpu = |(gpu, free): (&synod_jobs::Gpu, &u32)| json!({ "id": gpu.id, "model": gpu.model, "memory": gpu.memory, "free_milli": free });
    json!({
        "node": name, "machine": offer.machine, "attributes": offer.attributes,
        "offers": amounts_json(&total), "free": amounts_json(&free),
        "gpus": offer.gpus.iter().zip(free_gpus).map(gpu).collect::<Vec<_>>(),
    })
}

/// Prints one line per queue that has allocations or settings.
pub(super) fn print_queues(connect: &ConnectArgs, view: &JobSnapshot) {
    let capacity = free_capacity(&view.cluster_state(now_ms()));
    if capacity.queues.is_empty() && !connect.is_json() {
        println!(
            "{}",
            synod_supervisor::scoped(
                "no queue is in use; submit a job to one with `synod job run --queue NAME`"
            )
        );
    }
    let percent = |milli: u32| format!("{} %", f64::from(milli) / 10.0);
    let mut rows = Vec::new();
    for (name, usage) in capacity.queues {
        let share = view.queues.get(&name).copied().unwrap_or_default();
        if connect.is_json() {
            println!(
                "{}",
                json!({
                    "queue": name, "share": usage as f64 / 1e9, "weight": share.weight,
                    "min": f64::from(share.min) / 1e3, "max": f64::from(share.max) / 1e3,
                })
            );
            continue;
        }
        let usage = format!("has {:.1} %", usage as f64 / 1e7);
        let [min, max] = [percent(share.min), percent(share.max)];
        let weight = format!("weight {}", share.weight);
        rows.push([name, usage, weight, format!("min {min}"), format!("max {max}")]);
    }
    table::print(["queue", "share", "weight", "min", "max"], &rows);
}

/// Prints one line per licence.
pub(super) fn print_licences(connect: &ConnectArgs, view: &JobSnapshot) {
    let free_licences = free_capacity(&view.cluster_state(now_ms())).licences;
    if view.licences.is_empty() && !connect.is_json() {
        println!(
            "{}",
            synod_supervisor::scoped(
                "the cluster has no licences; add some with `synod job licence NAME COUNT`"
            )
        );
    }
    for ((name, licences), free) in view.licences.iter().zip(free_licences) {
        match connect.is_json() {
            true => {
                println!("{}", json!({ "licence": name, "count": licences.count, "free": free }))
            }
            false => line!("{name}  {free} of {} free", licences.count),
        }
    }
}
