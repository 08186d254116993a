//! Explains why a request is pending.

use crate::machine::{Rest, Wanted};
use crate::needs::licences_text;
use crate::plan::in_all;
use crate::room::Room;
use crate::shares::Shares;
use crate::{Constraint, KINDS, Kind, Request, Running, State, WHOLE};
use std::fmt;

/// The attribute by which a node advertises support for container images.
pub const IMAGES: (&str, &str) = ("synod.images", "1");
/// Maximum blocking tasks listed.
const HOLDERS_MAX: usize = 5;

/// A resource that can be lacking.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Part {
    /// A divisible resource. For GPUs, only suitable ones count.
    Amount(Kind),
    /// Dynamic ports.
    Ports,
    /// A static port.
    Port(u16),
    /// A licence pool, by name.
    Licence(String),
}

impl Part {
    /// Returns the name used in responses.
    pub fn name(&self) -> String {
        match self {
            Part::Amount(kind) => kind.name().into(),
            Part::Ports => "ports".into(),
            Part::Port(port) => format!("port {port}"),
            Part::Licence(name) => format!("licence {name}"),
        }
    }

    fn text(&self, count: u64) -> String {
        match self {
            Part::Amount(kind) => kind.text(count),
            Part::Ports if count == 1 => "1 port".into(),
            Part::Ports => format!("{count} ports"),
            Part::Port(port) => format!("port {port}"),
            Part::Licence(name) => licences_text(name, count),
        }
    }
}

/// The reason a node rejects a task. Each node counts toward the first reason that applies.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reason {
    /// The node violates this constraint.
    Unlike(Constraint),
    /// The node has no GPU.
    NoGpu,
    /// None of the node's GPUs is suitable.
    OtherGpus,
    /// The node's total capacity is too small.
    Small(Part),
    /// Too little of the resource is free.
    Busy(Part),
    /// The task fits, but too few licences are free.
    Licence,
    /// Only part of the gang fits.
    Alone,
    /// The task fits, but the resources are reserved for an earlier request.
    Kept,
    /// The task fits, but finishes sooner by waiting for the named node.
    Slower(String),
    /// The task fits, but its queue is at its limit.
    Queue,
}

/// A queue at its limit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct QueueFull {
    /// Its name.
    pub queue: String,
    /// Its usage, in billionths of the cluster.
    pub has: u64,
    /// Its limit, in thousandths of the cluster.
    pub max: u32,
}

/// A shortfall of one resource.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Lack {
    /// The resource.
    pub of: Part,
    /// The amount needed.
    pub needs: u64,
    /// The free amount, or the total if even that is too small.
    pub has: u64,
}

impl Lack {
    /// Returns the missing amount.
    pub fn missing(&self) -> u64 {
        self.needs.saturating_sub(self.has)
    }
}

/// A task that holds a needed resource.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Holder {
    /// The job name, or a reservation's owner.
    pub job: String,
    /// Its number in the job.
    pub task: u32,
    /// Whether it is an external program's reservation.
    pub grant: bool,
    /// The latest end time, if it has a run time limit.
    pub ends_ms: Option<u64>,
}

/// The node that comes closest to fitting.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Nearest {
    /// Its name.
    pub node: String,
    /// Whether the task would fit if the node were empty.
    pub ever: bool,
    /// The shortfalls.
    pub lacks: Vec<Lack>,
    /// The tasks that hold the lacking resources, largest first.
    pub holders: Vec<Holder>,
}

/// An explanation of why a request is pending.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Why {
    /// Node counts by reason. Each node counts once.
    pub reasons: Vec<(Reason, usize)>,
    /// Whether the request fits in an empty cluster.
    pub ever: bool,
    /// For a gang, the number of tasks that fit and the total.
    pub gang: Option<(usize, usize)>,
    /// The closest node among those that satisfy the constraints.
    pub nearest: Option<Nearest>,
    /// The request's queue, if it is at its limit.
    pub queue: Option<QueueFull>,
    /// Licence shortfalls.
    pub licences: Vec<Lack>,
    /// The tasks that hold those licences.
    pub licence_holders: Vec<Holder>,
    /// The time by which the request will fit, if known.
    pub free_ms: Option<u64>,
    /// The time of this explanation.
    pub now_ms: u64,
}

/// Explains what each node lacks for a request, or returns `None` if it can start now. Competing
/// requests are considered only if the request is in `state.waiting`.
pub fn why(state: &State, request: &Request) -> Option<Why> {
    let room = Room::new(state);
    let shares = Shares::new(state, room.all());
    let all = in_all(request);
    let queue = (!shares.may_have(&request.queue, &all)).then(|| QueueFull {
        queue: request.queue.clone(),
        has: shares.share(&request.queue),
        max: shares.of(&request.queue).max,
    });
    let fits = room.fits_now(request).is_some();
    let there = match fits {
        true => stays_away(state, request),
        false => None,
    };
    if fits && there.is_none() && queue.is_none() {
        return None;
    }
    let wanted = room.wanted(request);
    let licences = missing_licences(&room, request);
    let mut reasons: Vec<(Reason, usize)> = Vec::new();
    for node in 0..state.offers.len() {
        let has_room = || match (&queue, &there, licences.is_empty()) {
            (Some(_), ..) => Reason::Queue,
            (None, Some(reason), _) => reason.clone(),
            (None, None, false) => Reason::Licence,
            (None, None, true) => Reason::Alone,
        };
        let reason = reason(&room, node, request, &wanted).unwrap_or_else(has_room);
        match reasons.iter_mut().find(|(known, _)| *known == reason) {
            Some((_, count)) => *count += 1,
            None => reasons.push((reason, 1)),
        }
    }
    let gang = (request.tasks.len() > 1).then(|| (room_for(&room, request), request.tasks.len()));
    let has_one = |running: &&Running| {
        let named = |lack: &Lack| matches!(&lack.of, Part::Licence(name) if running.holds.licences.contains_key(name));
        licences.iter().any(named)
    };
    Some(Why {
        reasons,
        ever: room.ever_fits(request) && shares.could_have(&request.queue, &all),
        gang,
        nearest: if fits { None } else { nearest(&room, &wanted) },
        queue,
        licence_holders: state
            .running
            .iter()
            .filter(has_one)
            .take(HOLDERS_MAX)
            .map(holder)
            .collect(),
        licences,
        free_ms: room.earliest(request).map(|(at_ms, _)| at_ms),
        now_ms: state.now_ms,
    })
}

/// Explains why a request that fits is not placed: earlier requests take the resources, or it
/// finishes sooner by waiting.
fn stays_away(state: &State, request: &Request) -> Option<Reason> {
    let own = state.waiting.iter().position(|r| r == request)?;
    let plan = crate::plan(state, usize::MAX);
    if plan.places.iter().any(|place| place.request == own) {
        return None;
    }
    match plan.reserved.filter(|reserved| reserved.request == own) {
        Some(reserved) => {
            let nodes = reserved.nodes.iter().map(|node| state.offers[*node].node.clone());
            Some(Reason::Slower(nodes.collect::<Vec<_>>().join(", ")))
        }
        None => Some(Reason::Kept),
    }
}

/// Counts how many of a gang's tasks fit.
fn room_for(room: &Room<'_>, request: &Request) -> usize {
    let with = |count: usize| {
        let tasks = request.tasks[..count].to_vec();
        room.fits_now(&Request { tasks, ..request.clone() }).is_some()
    };
    let counts: Vec<usize> = (1..=request.tasks.len()).collect();
    counts.partition_point(|count| with(*count))
}

/// Returns the licence shortfalls for all of the request's tasks together.
fn missing_licences(room: &Room<'_>, request: &Request) -> Vec<Lack> {
    let tasks = request.tasks.len() as u64;
    let lack = |(name, count): (&String, &u64)| {
        let place = room.licences.binary_search(&&**name).ok();
        let of = |all: &[u64]| place.map_or(0, |place| all[place]);
        let (whole, free) = (of(&room.whole.licences.0), of(&room.free.licences.0));
        let needs = count.saturating_mul(tasks);
        let has = if whole < needs { whole } else { free };
        (has < needs).then(|| Lack { of: Part::Licence(name.clone()), needs, has })
    };
    request.needs.licences.iter().filter_map(lack).collect()
}

/// Returns why a node rejects one task of the request, or `None` if it fits.
fn reason(room: &Room<'_>, node: usize, request: &Request, wanted: &Wanted<'_>) -> Option<Reason> {
    let attributes = &room.state.offers[node].attributes;
    if let Some(unlike) = request.constraints.iter().find(|c| !c.holds(attributes)) {
        return Some(Reason::Unlike(unlike.clone()));
    }
    let number = room.machine[node];
    let first = |rest: &Rest| lacks(room, node, rest, wanted).into_iter().next();
    let Some(lack) = first(&room.whole.machines[number]) else {
        return first(&room.free.machines[number]).map(|lack| Reason::Busy(lack.of));
    };
    Some(match lack {
        Lack { of: Part::Amount(Kind::Gpus), has: 0, .. } => match room.machines[number].gpus {
            [] => Reason::NoGpu,
            _ => Reason::OtherGpus,
        },
        lack => Reason::Small(lack.of),
    })
}

/// Returns one task's shortfalls against `rest`. GPUs, the rarest resource, come first.
fn lacks(room: &Room<'_>, node: usize, rest: &Rest, wanted: &Wanted<'_>) -> Vec<Lack> {
    let machine = &room.machines[room.machine[node]];
    let mut all = Vec::new();
    let mut compare = |of: Part, needs: u64, has: u64| {
        if has < needs {
            all.push(Lack { of, needs, has });
        }
    };
    if let Some(gpus) = &wanted.gpus {
        let has = machine.gpus_with_room(rest, gpus) as u64 * u64::from(gpus.milli);
        compare(Part::Amount(Kind::Gpus), wanted.amounts.gpus, has);
    }
    for kind in KINDS.into_iter().filter(|kind| *kind != Kind::Gpus) {
        compare(Part::Amount(kind), wanted.amounts.get(kind), rest.amounts.get(kind));
    }
    let any = wanted.ports.iter().filter(|port| port.is_none()).count() as u64;
    if any > 0 {
        compare(Part::Ports, any, machine.ports_left(rest));
    }
    for port in wanted.ports.iter().flatten() {
        compare(Part::Port(*port), 1, u64::from(!rest.ports.contains(port)));
    }
    all
}

/// Finds the node with the smallest shortfall in free resources, or in total resources if the task
/// fits on no empty node.
fn nearest(room: &Room<'_>, wanted: &Wanted<'_>) -> Option<Nearest> {
    let allowed = || wanted.nodes.iter().copied();
    let whole = |node: usize| lacks(room, node, &room.whole.machines[room.machine[node]], wanted);
    let ever = allowed().any(|node| whole(node).is_empty());
    let missing = |node: usize| match ever {
        true => lacks(room, node, &room.free.machines[room.machine[node]], wanted),
        false => whole(node),
    };
    let candidates = allowed().filter(|node| !ever || whole(*node).is_empty());
    let far = |lacks: &[Lack]| -> u128 {
        let part = |l: &Lack| u128::from(l.missing()) * 1_000_000_000 / u128::from(l.needs.max(1));
        lacks.iter().map(part).sum()
    };
    let (node, lacks) =
        candidates.map(|node| (node, missing(node))).min_by_key(|(_, lacks)| far(lacks))?;
    if lacks.is_empty() {
        // One task fits here, so the gang or a licence is the obstacle.
        return None;
    }
    let holders = if ever { holders(room, node, &lacks) } else { Vec::new() };
    Some(Nearest { node: room.state.offers[node].node.clone(), ever, lacks, holders })
}

/// Lists the tasks that hold the lacking resources on a machine, largest first.
fn holders(room: &Room<'_>, node: usize, lacks: &[Lack]) -> Vec<Holder> {
    let machine = &room.state.offers[node].machine;
    let there = |name: &str| {
        room.state.offers.iter().any(|offer| offer.node == name && offer.machine == *machine)
    };
    let has = |running: &&Running| {
        let has = |lack: &Lack| match &lack.of {
            Part::Amount(kind) => running.holds.amounts.get(*kind) > 0,
            Part::Ports => !running.holds.ports.is_empty(),
            Part::Port(port) => running.holds.ports.contains(port),
            Part::Licence(_) => false,
        };
        lacks.iter().any(has) && there(&running.node)
    };
    let mut all: Vec<_> = room.state.running.iter().filter(has).collect();
    let whole = room.whole.machines[room.machine[node]].amounts;
    all.sort_by_key(|r| std::cmp::Reverse(r.holds.amounts.dominant_share(&whole)));
    all.into_iter().take(HOLDERS_MAX).map(holder).collect()
}

fn holder(running: &Running) -> Holder {
    let Running { job, task, grant, ends_ms, .. } = running;
    Holder { job: job.clone(), task: *task, grant: *grant, ends_ms: *ends_ms }
}

impl fmt::Display for Reason {
    /// Completes a phrase such as "2 nodes …".
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reason::Unlike(constraint)
                if (&*constraint.attribute, &*constraint.value) == IMAGES =>
            {
                write!(
                    f,
                    "that cannot run images: runc is missing or does not work (apt install runc)"
                )
            }
            Reason::Unlike(constraint) => write!(f, "without {constraint}"),
            Reason::NoGpu => write!(f, "without a GPU"),
            Reason::OtherGpus => write!(f, "with other GPUs"),
            Reason::Small(part) => write!(f, "too small: not enough {}", part.name()),
            Reason::Busy(Part::Port(port)) => write!(f, "busy: port {port} is taken"),
            Reason::Busy(part) => write!(f, "busy: not enough {} free", part.name()),
            Reason::Licence => write!(f, "with room, but no licence is free"),
            Reason::Alone => write!(f, "with room for some of the tasks"),
            Reason::Kept => write!(f, "with room that is kept for a job that comes first"),
            Reason::Slower(node) => {
                write!(f, "with room, but it ends sooner if it waits for {node}")
            }
            Reason::Queue => write!(f, "with room, but not for its queue"),
        }
    }
}

impl fmt::Display for Lack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Part::Port(port) = self.of {
            return write!(f, "port {port} needed, which another task has");
        }
        let (needs, has) = (self.of.text(self.needs), self.of.text(self.has));
        write!(f, "{needs} needed, {has} there, {} missing", self.of.text(self.missing()))
    }
}

impl Why {
    fn held(&self, holders: &[Holder]) -> String {
        let held = |holder: &Holder| {
            if holder.grant {
                return format!("a grant to {}", holder.job);
            }
            let left = holder.ends_ms.map(|ends| span(ends.saturating_sub(self.now_ms)));
            let left = left.map_or("no run time".into(), |left| format!("{left} more at most"));
            format!("{}/{} ({left})", holder.job, holder.task)
        };
        holders.iter().map(held).collect::<Vec<_>>().join(", ")
    }

    /// Returns the flags that shrink the request to what is available, if that suffices.
    fn help(&self) -> Option<String> {
        let lacks = || self.nearest.iter().flat_map(|n| &n.lacks).chain(&self.licences);
        let help: Vec<String> = lacks().filter_map(hint).collect();
        let whole = self.gang.is_none() && !help.is_empty() && help.len() == lacks().count();
        whole.then(|| help.join(" "))
    }
}

impl fmt::Display for Why {
    /// Writes lines for the closest node, each reason and a suggested fix.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.reasons.is_empty() {
            return write!(
                f,
                "no node takes jobs (`synod up --jobs`, `synod server --jobs` and `synod worker` start some that do)"
            );
        }
        if let Some((fit, tasks)) = self.gang {
            writeln!(f, "there is room for {fit} of {tasks} tasks, which begin together")?;
        }
        if let Some(nearest) = &self.nearest {
            for lack in &nearest.lacks {
                let all = if nearest.ever { "free" } else { "in all" };
                writeln!(f, "nearest: {} ({all}): {lack}", nearest.node)?;
            }
        }
        if let Some(nearest) = self.nearest.as_ref().filter(|nearest| !nearest.holders.is_empty()) {
            writeln!(f, "held there by {}", self.held(&nearest.holders))?;
        }
        if let Some(QueueFull { queue, has, max }) = &self.queue {
            let (has, max) = (*has as f64 / 1e7, f64::from(*max) / 10.0);
            writeln!(f, "queue {queue} has {has:.1} % of the cluster, and may have {max} %")?;
        }
        self.licences.iter().try_for_each(|lack| writeln!(f, "of the cluster: {lack}"))?;
        if !self.licence_holders.is_empty() {
            writeln!(f, "held by {}", self.held(&self.licence_holders))?;
        }
        let count = |(reason, count): &(Reason, usize)| match count {
            1 => format!("1 node {reason}"),
            count => format!("{count} nodes {reason}"),
        };
        write!(f, "{}", self.reasons.iter().map(count).collect::<Vec<_>>().join("\n"))?;
        if let Some(help) = self.help() {
            let when = if self.ever { "now" } else { "on an empty node" };
            write!(f, "\nwould start {when} with: {help}")?;
        }
        Ok(())
    }
}

/// Formats a duration in the largest unit that fits at least twice.
fn span(ms: u64) -> String {
    match ms.div_ceil(1_000) {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7_200 => format!("{} min", seconds.div_ceil(60)),
        seconds => format!("{} h", seconds.div_ceil(3_600)),
    }
}

/// Returns the flag that requests the available amount.
fn hint(lack: &Lack) -> Option<String> {
    let Part::Amount(kind) = &lack.of else { return None };
    let has = match kind {
        Kind::Cores => format!("{}", lack.has as f64 / 1_000.0),
        // Round down to whole units.
        Kind::Memory | Kind::Disk => format!("{}MiB", lack.has >> 20),
        Kind::Bandwidth => format!("{}Mbit", lack.has / 1_000_000),
        // Count whole GPUs only: fewer shares would not help.
        Kind::Gpus => format!("{}", lack.has / u64::from(WHOLE)),
    };
    (!has.starts_with('0') || has.starts_with("0.")).then(|| format!("--{} {has}", kind.name()))
}
