//! Prints the cluster's total and free resources for jobs.

use crate::client::{ConnectArgs, format_timestamp};
use serde_json::{Value, json};
use synod_jobs_client::now_ms;
use synod_jobs_placement::{NodeCapacity, RESOURCE_KINDS, ResourceKind, Resources, free_capacity};
use synod_jobs_records::{JobSnapshot, NodeOffer, NodeStatus, QueueShare};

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
    format!("{state} since {}", format_timestamp(since_ms.min(now_ms)))
}

/// Formats a node's nonzero resources: `1 of 2 cores, 3 GiB of 4 GiB of memory, ...`.
pub(super) fn format_free(capacity: &NodeCapacity) -> String {
    let number = |kind: ResourceKind, amount: u64| match kind {
        ResourceKind::Cores | ResourceKind::Gpus => format!("{}", amount as f64 / 1_000.0),
        ResourceKind::Memory | ResourceKind::Disk => synod_formats::format_bytes(amount),
        ResourceKind::Bandwidth => synod_jobs_placement::format_bits(amount),
    };
    let describe = |kind: ResourceKind| {
        let free = capacity.free.get(kind);
        let total = capacity.total.get(kind);
        let of = if free == total { String::new() } else { number(kind, free) + " of " };
        (total > 0).then(|| of + &kind.format(total))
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
    let gpu = |(gpu, free): (&synod_jobs_records::Gpu, &u32)| json!({ "id": gpu.id, "model": gpu.model, "memory": gpu.memory, "free_milli": free });
    json!({
        "node": name, "machine": offer.machine, "attributes": offer.attributes,
        "offers": amounts_json(&total), "free": amounts_json(&free),
        "gpus": offer.gpus.iter().zip(free_gpus).map(gpu).collect::<Vec<_>>(),
    })
}

/// Prints one line per queue that has allocations or settings.
pub(super) fn print_queues(connect: &ConnectArgs, view: &JobSnapshot) {
    let capacity = free_capacity(&view.cluster_state(now_ms()));
    if capacity.queues.is_empty() {
        connect.print_hint(
            "no queue is in use; submit a job to one with `synod job run --queue NAME`",
        );
    }
    let share = |name: &str| view.queues.get(name).copied().unwrap_or_default();
    let json = |(name, usage): (String, u64)| {
        let QueueShare { weight, min, max } = share(&name);
        json!({
            "queue": name, "share": usage as f64 / 1e9, "weight": weight,
            "min": f64::from(min) / 1e3, "max": f64::from(max) / 1e3,
        })
    };
    let row = |(name, usage): (String, u64)| {
        let QueueShare { weight, min, max } = share(&name);
        let [min, max] = [min, max].map(|milli| f64::from(milli) / 10.0);
        let usage = format!("has {:.1} %", usage as f64 / 1e7);
        [name, usage, format!("weight {weight}"), format!("min {min} %"), format!("max {max} %")]
    };
    connect.print_list(capacity.queues, json, ["queue", "share", "weight", "min", "max"], row);
}

/// Prints one line per licence.
pub(super) fn print_licences(connect: &ConnectArgs, view: &JobSnapshot) {
    let free_licences = free_capacity(&view.cluster_state(now_ms())).licences;
    if view.licences.is_empty() {
        connect.print_hint(
            "the cluster has no licences; add some with `synod job licence NAME COUNT`",
        );
    }
    for ((name, licences), free) in view.licences.iter().zip(free_licences) {
        let json = json!({ "licence": name, "count": licences.count, "free": free });
        connect.print(json, format!("{name}  {free} of {} free", licences.count));
    }
}
