//! Explains why a request is pending.

use crate::fair_share::QueueUsage;
use crate::machine::{Available, Demand};
use crate::plan::total_resources;
use crate::pool::ResourcePool;
use crate::requirements::format_licences;
use crate::{
    ClusterState, Constraint, PlacementRequest, RESOURCE_KINDS, ResourceKind, RunningTask,
    WHOLE_GPU,
};
use serde::{Deserialize, Serialize};
use std::fmt;
use synod_formats::format_time_limit;

/// The attribute by which a node advertises support for container images.
pub const IMAGES_ATTRIBUTE: (&str, &str) = ("synod.images", "1");
/// The attribute by which a node advertises that it can isolate containers.
pub const ISOLATION_ATTRIBUTE: (&str, &str) = ("synod.isolation", "1");
/// The attribute by which a node advertises that it can give a container an init process.
pub const INIT_ATTRIBUTE: (&str, &str) = ("synod.init", "1");
/// The attribute in which a node says why it cannot run or isolate containers.
pub const CONTAINER_ERROR_ATTRIBUTE: &str = "synod.container-error";
/// Maximum distinct container errors listed.
const CONTAINER_ERRORS_MAX: usize = 3;
/// Maximum blocking tasks listed.
const HOLDERS_MAX: usize = 5;

/// A resource that can be lacking.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Resource {
    /// A divisible resource. For GPUs, only suitable ones count.
    Amount(ResourceKind),
    /// Dynamic ports.
    Ports,
    /// A static port.
    Port(u16),
    /// A licence pool, by name.
    Licence(String),
}

impl Resource {
    /// Returns the name used in responses.
    pub fn name(&self) -> String {
        match self {
            Resource::Amount(kind) => kind.name().into(),
            Resource::Ports => "ports".into(),
            Resource::Port(port) => format!("port {port}"),
            Resource::Licence(name) => format!("licence {name}"),
        }
    }

    fn format(&self, count: u64) -> String {
        match self {
            Resource::Amount(kind) => kind.format(count),
            Resource::Ports if count == 1 => "1 port".into(),
            Resource::Ports => format!("{count} ports"),
            Resource::Port(port) => format!("port {port}"),
            Resource::Licence(name) => format_licences(name, count),
        }
    }
}

/// The reason a node rejects a task. Each node counts toward the first reason that applies.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub enum RejectReason {
    /// The node violates this constraint.
    Violates(Constraint),
    /// The node has no GPU.
    NoGpu,
    /// None of the node's GPUs is suitable.
    UnsuitableGpus,
    /// The node's total capacity is too small.
    TooSmall(Resource),
    /// Too little of the resource is free.
    Busy(Resource),
    /// The task fits, but too few licences are free.
    Licence,
    /// Only part of the gang fits.
    PartialGang,
    /// The task fits, but the resources are reserved for an earlier request.
    Reserved,
    /// The task fits, but finishes sooner by waiting for the named node.
    Slower(String),
    /// The task fits, but its queue is at its limit.
    QueueLimit,
}

/// A queue at its limit.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct QueueFull {
    /// Its name.
    pub queue: String,
    /// Its usage, in billionths of the cluster.
    pub usage: u64,
    /// Its limit, in thousandths of the cluster.
    pub max: u32,
}

/// A shortfall of one resource.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Shortfall {
    pub resource: Resource,
    /// The amount needed.
    pub needed: u64,
    /// The free amount, or the total if even that is too small.
    pub available: u64,
}

impl Shortfall {
    /// Returns the missing amount.
    pub fn missing(&self) -> u64 {
        self.needed.saturating_sub(self.available)
    }
}

/// A task that holds a needed resource.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Holder {
    /// The job name, or a reservation's owner.
    pub job: String,
    /// Its number in the job.
    pub task: u32,
    /// Whether it is an external program's reservation.
    pub is_reservation: bool,
    /// The latest end time, if it has a run time limit.
    pub ends_ms: Option<u64>,
}

/// The node that comes closest to fitting.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct ClosestNode {
    /// Its name.
    pub node: String,
    /// Whether the task would fit if the node were empty.
    pub fits_empty: bool,
    pub shortfalls: Vec<Shortfall>,
    /// The tasks that hold the lacking resources, largest first.
    pub holders: Vec<Holder>,
}

/// The rate limiting of replacements for lost instances, which applies when many workers are lost
/// at once.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub struct Pacing {
    /// The number of the job's instances that are waiting to be replaced.
    pub tasks: usize,
    /// The workers that were lost together.
    pub lost_workers: usize,
    /// All workers before the loss.
    pub workers: usize,
}

/// A node's own account of why it cannot run or isolate containers.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct ContainerError {
    /// The node's name.
    pub node: String,
    /// The error, and what to do about it.
    pub error: String,
}

/// An explanation of why a request is pending.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Explanation {
    /// Node counts by reason. Each node counts once.
    pub reasons: Vec<(RejectReason, usize)>,
    /// Whether the request fits in an empty cluster.
    pub fits_empty: bool,
    /// For a gang, the number of tasks that fit and the total.
    pub gang: Option<(usize, usize)>,
    /// The closest node among those that satisfy the constraints.
    pub nearest: Option<ClosestNode>,
    /// The request's queue, if it is at its limit.
    pub queue: Option<QueueFull>,
    pub licences: Vec<Shortfall>,
    /// The tasks that hold those licences.
    pub licence_holders: Vec<Holder>,
    /// The time by which the request will fit, if known.
    pub free_ms: Option<u64>,
    /// Set if the tasks do not lack capacity, but are held back by pacing until `free_ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pacing: Option<Pacing>,
    /// The distinct reasons why nodes cannot run the request's container, each with one such node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub container_errors: Vec<ContainerError>,
    /// The time of this explanation.
    pub now_ms: u64,
}

/// Explains what each node lacks for a request, or returns `None` if it can start now. Competing
/// requests are considered only if the request is in `state.pending`.
pub fn explain(state: &ClusterState, request: &PlacementRequest) -> Option<Explanation> {
    let pool = ResourcePool::new(state);
    let shares = QueueUsage::new(state, pool.total_resources());
    let total = total_resources(request);
    let queue = (!shares.is_within_limit(&request.queue, &total)).then(|| QueueFull {
        queue: request.queue.clone(),
        usage: shares.share(&request.queue),
        max: shares.settings_of(&request.queue).max,
    });
    let fits_now = pool.fits_now(request).is_some();
    let deferred = if fits_now { why_not_placed(state, request) } else { None };
    if fits_now && deferred.is_none() && queue.is_none() {
        return None;
    }
    let demand = pool.demand(request);
    let licences = missing_licences(&pool, request);
    let mut reasons: Vec<(RejectReason, usize)> = Vec::new();
    for node in 0..state.offers.len() {
        let reason_if_fits = || match (&queue, &deferred, licences.is_empty()) {
            (Some(_), ..) => RejectReason::QueueLimit,
            (None, Some(reason), _) => reason.clone(),
            (None, None, false) => RejectReason::Licence,
            (None, None, true) => RejectReason::PartialGang,
        };
        let reason = reject_reason(&pool, node, request, &demand).unwrap_or_else(reason_if_fits);
        match reasons.iter_mut().find(|(known, _)| *known == reason) {
            Some((_, count)) => *count += 1,
            None => reasons.push((reason, 1)),
        }
    }
    let gang =
        (request.tasks.len() > 1).then(|| (count_fitting(&pool, request), request.tasks.len()));
    let holds_missing_licence = |running: &&RunningTask| {
        let is_held_licence = |shortfall: &Shortfall| matches!(&shortfall.resource, Resource::Licence(name) if running.allocation.licences.contains_key(name));
        licences.iter().any(is_held_licence)
    };
    Some(Explanation {
        reasons,
        fits_empty: pool.ever_fits(request) && shares.could_ever_fit(&request.queue, &total),
        gang,
        nearest: if fits_now { None } else { nearest(&pool, &demand) },
        queue,
        licence_holders: state
            .running
            .iter()
            .filter(holds_missing_licence)
            .take(HOLDERS_MAX)
            .map(holder)
            .collect(),
        licences,
        free_ms: pool.earliest_fit(request).map(|(at_ms, _)| at_ms),
        pacing: None,
        container_errors: container_errors(state, request),
        now_ms: state.now_ms,
    })
}

/// Collects the errors of the nodes that reject a request for lack of container support.
fn container_errors(state: &ClusterState, request: &PlacementRequest) -> Vec<ContainerError> {
    let mut errors: Vec<ContainerError> = Vec::new();
    for offer in &state.offers {
        let Some(error) = offer.attributes.get(CONTAINER_ERROR_ATTRIBUTE) else { continue };
        let violated = request.constraints.iter().find(|c| !c.matches(&offer.attributes));
        let lacks_support = violated
            .is_some_and(|c| [IMAGES_ATTRIBUTE.0, ISOLATION_ATTRIBUTE.0].contains(&&*c.attribute));
        let is_new = errors.iter().all(|known| known.error != *error);
        if lacks_support && is_new && errors.len() < CONTAINER_ERRORS_MAX {
            errors.push(ContainerError { node: offer.node.clone(), error: error.clone() });
        }
    }
    errors
}

/// Explains why a request that fits is not placed: earlier requests take the resources, or it
/// finishes sooner by waiting.
fn why_not_placed(state: &ClusterState, request: &PlacementRequest) -> Option<RejectReason> {
    let position = state.pending.iter().position(|r| r == request)?;
    let plan = crate::plan(state, usize::MAX);
    if plan.placements.iter().any(|index| index.request == position) {
        return None;
    }
    match plan.reserved.filter(|reserved| reserved.request == position) {
        Some(reserved) => {
            let nodes = reserved.nodes.iter().map(|node| state.offers[*node].node.clone());
            Some(RejectReason::Slower(nodes.collect::<Vec<_>>().join(", ")))
        }
        None => Some(RejectReason::Reserved),
    }
}

/// Counts how many of a gang's tasks fit.
fn count_fitting(pool: &ResourcePool<'_>, request: &PlacementRequest) -> usize {
    let fits_tasks = |count: usize| {
        let tasks = request.tasks[..count].to_vec();
        pool.fits_now(&PlacementRequest { tasks, ..request.clone() }).is_some()
    };
    let counts: Vec<usize> = (1..=request.tasks.len()).collect();
    counts.partition_point(|count| fits_tasks(*count))
}

/// Returns the licence shortfalls for all of the request's tasks together.
fn missing_licences(pool: &ResourcePool<'_>, request: &PlacementRequest) -> Vec<Shortfall> {
    let tasks = request.tasks.len() as u64;
    let shortfall = |(name, count): (&String, &u64)| {
        let index = pool.licences.binary_search(&&**name).ok();
        let count_in = |counts: &[u64]| index.map_or(0, |index| counts[index]);
        let total = count_in(&pool.total.licences.0);
        let free = count_in(&pool.free.licences.0);
        let needed = count.saturating_mul(tasks);
        let available = if total < needed { total } else { free };
        (available < needed).then(|| Shortfall {
            resource: Resource::Licence(name.clone()),
            needed,
            available,
        })
    };
    request.requirements.licences.iter().filter_map(shortfall).collect()
}

/// Returns why a node rejects one task of the request, or `None` if it fits.
fn reject_reason(
    pool: &ResourcePool<'_>,
    node: usize,
    request: &PlacementRequest,
    demand: &Demand<'_>,
) -> Option<RejectReason> {
    let attributes = &pool.state.offers[node].attributes;
    if let Some(violated) = request.constraints.iter().find(|c| !c.matches(attributes)) {
        return Some(RejectReason::Violates(violated.clone()));
    }
    let machine = pool.machine_of[node];
    let first_shortfall =
        |rest: &Available| task_shortfalls(pool, node, rest, demand).into_iter().next();
    let Some(shortfall) = first_shortfall(&pool.total.machines[machine]) else {
        return first_shortfall(&pool.free.machines[machine])
            .map(|shortfall| RejectReason::Busy(shortfall.resource));
    };
    Some(match shortfall {
        Shortfall { resource: Resource::Amount(ResourceKind::Gpus), available: 0, .. } => {
            match pool.machines[machine].gpus {
                [] => RejectReason::NoGpu,
                _ => RejectReason::UnsuitableGpus,
            }
        }
        shortfall => RejectReason::TooSmall(shortfall.resource),
    })
}

/// Returns one task's shortfalls against `capacity`. GPUs, the rarest resource, come first.
fn task_shortfalls(
    pool: &ResourcePool<'_>,
    node: usize,
    capacity: &Available,
    demand: &Demand<'_>,
) -> Vec<Shortfall> {
    let machine = &pool.machines[pool.machine_of[node]];
    let mut shortfalls = Vec::new();
    let mut compare = |resource: Resource, needed: u64, available: u64| {
        if available < needed {
            shortfalls.push(Shortfall { resource, needed, available });
        }
    };
    if let Some(gpus) = &demand.gpus {
        let available = machine.count_fitting_gpus(capacity, gpus) as u64 * u64::from(gpus.milli);
        compare(Resource::Amount(ResourceKind::Gpus), demand.amounts.gpus, available);
    }
    for kind in RESOURCE_KINDS.into_iter().filter(|kind| *kind != ResourceKind::Gpus) {
        compare(Resource::Amount(kind), demand.amounts.get(kind), capacity.amounts.get(kind));
    }
    let dynamic_ports = demand.ports.iter().filter(|port| port.is_none()).count() as u64;
    if dynamic_ports > 0 {
        compare(Resource::Ports, dynamic_ports, machine.free_ports(capacity));
    }
    for port in demand.ports.iter().flatten() {
        compare(Resource::Port(*port), 1, u64::from(!capacity.is_taken(*port)));
    }
    shortfalls
}

/// Finds the node with the smallest shortfall in free resources, or in total resources if the task
/// fits on no empty node.
fn nearest(pool: &ResourcePool<'_>, demand: &Demand<'_>) -> Option<ClosestNode> {
    let allowed = || demand.nodes.iter().copied();
    let shortfalls_when_empty = |node: usize| {
        task_shortfalls(pool, node, &pool.total.machines[pool.machine_of[node]], demand)
    };
    let fits_empty = allowed().any(|node| shortfalls_when_empty(node).is_empty());
    let missing = |node: usize| {
        if fits_empty {
            task_shortfalls(pool, node, &pool.free.machines[pool.machine_of[node]], demand)
        } else {
            shortfalls_when_empty(node)
        }
    };
    let candidates =
        allowed().filter(|node| !fits_empty || shortfalls_when_empty(*node).is_empty());
    let distance = |shortfalls: &[Shortfall]| -> u128 {
        let part =
            |l: &Shortfall| u128::from(l.missing()) * 1_000_000_000 / u128::from(l.needed.max(1));
        shortfalls.iter().map(part).sum()
    };
    let (node, shortfalls) = candidates
        .map(|node| (node, missing(node)))
        .min_by_key(|(_, shortfalls)| distance(shortfalls))?;
    if shortfalls.is_empty() {
        // One task fits here, so the gang or a licence is the obstacle.
        return None;
    }
    let holders = if fits_empty { holders(pool, node, &shortfalls) } else { Vec::new() };
    Some(ClosestNode {
        node: pool.state.offers[node].node.clone(),
        fits_empty,
        shortfalls,
        holders,
    })
}

/// Lists the tasks that hold the lacking resources on a machine, largest first.
fn holders(pool: &ResourcePool<'_>, node: usize, shortfalls: &[Shortfall]) -> Vec<Holder> {
    let machine = &pool.state.offers[node].machine;
    let is_on_machine = |name: &str| {
        pool.state.offers.iter().any(|offer| offer.node == name && offer.machine == *machine)
    };
    let holds_resource = |running: &&RunningTask| {
        let contributes_to = |shortfall: &Shortfall| match &shortfall.resource {
            Resource::Amount(kind) => running.allocation.amounts.get(*kind) > 0,
            Resource::Ports => !running.allocation.ports.is_empty(),
            Resource::Port(port) => running.allocation.ports.contains(port),
            Resource::Licence(_) => false,
        };
        shortfalls.iter().any(contributes_to) && is_on_machine(&running.node)
    };
    let mut holders: Vec<_> = pool.state.running.iter().filter(holds_resource).collect();
    let capacity = pool.total.machines[pool.machine_of[node]].amounts;
    holders.sort_by_key(|r| std::cmp::Reverse(r.allocation.amounts.dominant_share(&capacity)));
    holders.into_iter().take(HOLDERS_MAX).map(holder).collect()
}

fn holder(running: &RunningTask) -> Holder {
    let RunningTask { job, task, is_reservation, ends_ms, .. } = running;
    Holder { job: job.clone(), task: *task, is_reservation: *is_reservation, ends_ms: *ends_ms }
}

impl fmt::Display for RejectReason {
    /// Completes a phrase such as "2 nodes …".
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RejectReason::Violates(constraint)
                if (&*constraint.attribute, &*constraint.value) == IMAGES_ATTRIBUTE =>
            {
                write!(f, "that cannot run images")
            }
            RejectReason::Violates(constraint) if *constraint == crate::disk_not_full() => {
                write!(f, "with a full disk (see `synod machine list`)")
            }
            RejectReason::Violates(constraint)
                if (&*constraint.attribute, &*constraint.value) == ISOLATION_ATTRIBUTE =>
            {
                write!(f, "that cannot isolate containers (apt install runc nftables)")
            }
            RejectReason::Violates(constraint) if constraint.operator != crate::Operator::Is => {
                write!(f, "excluded by {constraint}")
            }
            RejectReason::Violates(constraint) => write!(f, "without {constraint}"),
            RejectReason::NoGpu => write!(f, "without a GPU"),
            RejectReason::UnsuitableGpus => write!(f, "with unsuitable GPUs"),
            RejectReason::TooSmall(part) => write!(f, "too small: not enough {}", part.name()),
            RejectReason::Busy(Resource::Port(port)) => write!(f, "busy: port {port} is in use"),
            RejectReason::Busy(part) => write!(f, "busy: not enough {} free", part.name()),
            RejectReason::Licence => write!(f, "with room, but no licence is free"),
            RejectReason::PartialGang => write!(f, "with room for some of the tasks"),
            RejectReason::Reserved => {
                write!(f, "with room that is reserved for an earlier job")
            }
            RejectReason::Slower(node) => {
                write!(f, "with room, but the job finishes sooner if it waits for {node}")
            }
            RejectReason::QueueLimit => write!(f, "with room, but the job's queue is at its limit"),
        }
    }
}

impl fmt::Display for Shortfall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Resource::Port(port) = self.resource {
            return write!(f, "port {port} needed, but another task is using it");
        }
        let needs = self.resource.format(self.needed);
        let available = self.resource.format(self.available);
        write!(
            f,
            "{needs} needed, {available} available, {} missing",
            self.resource.format(self.missing())
        )
    }
}

impl Explanation {
    /// Explains that the last of some lost instances is not replaced before `until_ms`.
    pub fn paced(pacing: Pacing, until_ms: u64, now_ms: u64) -> Explanation {
        Explanation {
            reasons: Vec::new(),
            fits_empty: true,
            gang: None,
            nearest: None,
            queue: None,
            licences: Vec::new(),
            licence_holders: Vec::new(),
            free_ms: Some(until_ms),
            pacing: Some(pacing),
            container_errors: Vec::new(),
            now_ms,
        }
    }

    fn format_holders(&self, holders: &[Holder]) -> String {
        let describe_holder = |holder: &Holder| {
            if holder.is_reservation {
                return format!("a reservation for {}", holder.job);
            }
            let left =
                holder.ends_ms.map(|ends| format_time_limit(ends.saturating_sub(self.now_ms)));
            let left = left.map_or("no time limit".into(), |left| format!("at most {left} left"));
            format!("{}/{} ({left})", holder.job, holder.task)
        };
        holders.iter().map(describe_holder).collect::<Vec<_>>().join(", ")
    }

    /// Returns the flags that shrink the request to what is available, if that suffices.
    fn suggested_flags(&self) -> Option<String> {
        let all_shortfalls =
            || self.nearest.iter().flat_map(|n| &n.shortfalls).chain(&self.licences);
        let flags: Vec<String> = all_shortfalls().filter_map(suggested_flag).collect();
        let is_complete =
            self.gang.is_none() && !flags.is_empty() && flags.len() == all_shortfalls().count();
        is_complete.then(|| flags.join(" "))
    }
}

impl fmt::Display for Explanation {
    /// Writes lines for the closest node, each reason and a suggested fix.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(Pacing { tasks, lost_workers, workers }) = self.pacing {
            let left = format_time_limit(self.free_ms.unwrap_or(0).saturating_sub(self.now_ms));
            return write!(
                f,
                "{lost_workers} of {workers} workers were lost at once, possibly because of a network \
                 fault, so their instances are replaced gradually: {tasks} instance(s) of this service will be replaced within {left}"
            );
        }
        if self.reasons.is_empty() {
            return write!(
                f,
                "no node accepts jobs (start one with `synod up --jobs`, `synod server --jobs` or `synod worker`)"
            );
        }
        if let Some((fit, tasks)) = self.gang {
            writeln!(f, "there is room for {fit} of {tasks} tasks, which must start together")?;
        }
        if let Some(nearest) = &self.nearest {
            for shortfall in &nearest.shortfalls {
                let basis = if nearest.fits_empty { "free" } else { "total" };
                writeln!(f, "nearest: {} ({basis}): {shortfall}", nearest.node)?;
            }
        }
        if let Some(nearest) = self.nearest.as_ref().filter(|nearest| !nearest.holders.is_empty()) {
            writeln!(f, "in use by {}", self.format_holders(&nearest.holders))?;
        }
        if let Some(QueueFull { queue, usage, max }) = &self.queue {
            let usage = *usage as f64 / 1e7;
            let max = f64::from(*max) / 10.0;
            writeln!(
                f,
                "queue {queue} uses {usage:.1} % of the cluster, and its limit is {max} %"
            )?;
        }
        self.licences.iter().try_for_each(|shortfall| writeln!(f, "cluster-wide: {shortfall}"))?;
        if !self.licence_holders.is_empty() {
            writeln!(f, "held by {}", self.format_holders(&self.licence_holders))?;
        }
        let format_reason = |(reason, count): &(RejectReason, usize)| match count {
            1 => format!("1 node {reason}"),
            count => format!("{count} nodes {reason}"),
        };
        write!(f, "{}", self.reasons.iter().map(format_reason).collect::<Vec<_>>().join("\n"))?;
        for ContainerError { node, error } in &self.container_errors {
            write!(f, "\n{node}: {error}")?;
        }
        if let Some(help) = self.suggested_flags() {
            let condition = if self.fits_empty { "now" } else { "on an empty node" };
            write!(f, "\nwould start {condition} with: {help}")?;
        }
        Ok(())
    }
}

/// Returns the flag that requests the available amount.
fn suggested_flag(shortfall: &Shortfall) -> Option<String> {
    let Resource::Amount(kind) = &shortfall.resource else { return None };
    let available = match kind {
        ResourceKind::Cores => format!("{}", shortfall.available as f64 / 1_000.0),
        // Round down to whole units.
        ResourceKind::Memory | ResourceKind::Disk => format!("{}MiB", shortfall.available >> 20),
        ResourceKind::Bandwidth => format!("{}Mbit", shortfall.available / 1_000_000),
        // Count whole GPUs only: fewer shares would not help.
        ResourceKind::Gpus => format!("{}", shortfall.available / u64::from(WHOLE_GPU)),
    };
    (!available.starts_with('0') || available.starts_with("0."))
        .then(|| format!("--{} {available}", kind.name()))
}
