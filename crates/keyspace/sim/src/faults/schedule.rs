//! The fault schedule. It is drawn from the seed before the run, so skipping one fault does not
//! shift the others.

use crate::scenario::{Fault, Scenario};
use synod_base::Rng;

/// A scheduled fault. Machines are given by number, and times in µs.
#[derive(Clone, Debug)]
pub enum FaultAction {
    /// Drop one message in `loss`, duplicate one in `duplicate`, and delay messages by up to
    /// `max_delay_us`.
    Storm { loss: u64, duplicate: u64, max_delay_us: u64, duration_us: u64 },
    /// Delay messages in one direction of a link.
    SlowLink { from: usize, to: usize, delay: u64, duration_us: u64 },
    /// Cut a machine off.
    Isolate { node: usize, duration_us: u64 },
    /// Cut a link in one direction, or both.
    Cut { from: usize, to: usize, both: bool, duration_us: u64 },
    /// Kill a machine.
    Crash { node: usize, down: u64 },
    /// For a while, kill a process that makes a decision, one time in `odds`.
    CrashOnDecision { odds: u64, duration_us: u64 },
    /// Kill all machines.
    Blackout { down: u64 },
    /// Stop a process for a while.
    Pause { node: usize, duration_us: u64 },
    /// A clock jumps forward.
    Jump { node: usize, delta_us: u64 },
    /// Each sync of a machine takes an extra `each`.
    SlowDisk { node: usize, each: u64, duration_us: u64 },
    /// The next write or sync fails.
    BadDisk { node: usize },
    /// Creating files fails.
    FullDisk { node: usize, duration_us: u64 },
    /// A bit of the journal flips while the machine is down.
    Rot { node: usize, position: u64, down: u64 },
    /// One in `odds` key-value pairs of the state becomes unreadable.
    StateRot { node: usize, odds: u64, salt: u64 },
    /// Misdirect a machine's next journal write, and kill the machine after `uptime_us`.
    MisdirectedWrite { node: usize, position: u64, uptime_us: u64, down: u64 },
    /// Restart the machines one by one with the other journal version.
    Upgrade { gap: u64, down: u64 },
    /// A machine loses its disk and comes back as a new member.
    Replace { node: usize, down: u64 },
    /// Transfer leadership.
    Transfer { to: usize },
    /// Close a connection and notify both ends.
    Close { from: usize, to: usize },
    /// Cut all links except those to and from `hub`.
    Star { hub: usize, duration_us: u64 },
    /// Remove a member, or the current leader, and let it rejoin.
    Retire { node: usize, leader: bool },
    /// Connect each machine only to its neighbours, in a chain that starts at `first`.
    Chain { first: usize, duration_us: u64 },
    /// Copy a machine's data and restore the copy later.
    OldCopy { node: usize, uptime_us: u64, down: u64 },
}

impl FaultAction {
    /// Returns the affected machines, or `None` for all.
    pub fn affected_machines(&self) -> Option<Vec<usize>> {
        match self {
            FaultAction::SlowLink { from, to, .. }
            | FaultAction::Cut { from, to, .. }
            | FaultAction::Close { from, to } => Some(vec![*from, *to]),
            FaultAction::Isolate { node, .. }
            | FaultAction::Crash { node, .. }
            | FaultAction::Pause { node, .. }
            | FaultAction::Jump { node, .. }
            | FaultAction::SlowDisk { node, .. }
            | FaultAction::BadDisk { node }
            | FaultAction::FullDisk { node, .. }
            | FaultAction::Rot { node, .. }
            | FaultAction::StateRot { node, .. }
            | FaultAction::MisdirectedWrite { node, .. }
            | FaultAction::OldCopy { node, .. }
            | FaultAction::Replace { node, .. } => Some(vec![*node]),
            FaultAction::Retire { node, leader: false } => Some(vec![*node]),
            FaultAction::Transfer { to } => Some(vec![*to]),
            FaultAction::Storm { .. }
            | FaultAction::CrashOnDecision { .. }
            | FaultAction::Blackout { .. } => None,
            FaultAction::Star { .. } | FaultAction::Chain { .. } | FaultAction::Upgrade { .. } => {
                None
            }
            FaultAction::Retire { leader: true, .. } => None,
        }
    }

    /// Returns whether the fault is instantaneous, with no event that ends it.
    pub fn is_instantaneous(&self) -> bool {
        !matches!(
            self,
            FaultAction::Storm { .. }
                | FaultAction::SlowLink { .. }
                | FaultAction::Isolate { .. }
                | FaultAction::Cut { .. }
                | FaultAction::Star { .. }
                | FaultAction::Chain { .. }
                | FaultAction::CrashOnDecision { .. }
                | FaultAction::Pause { .. }
                | FaultAction::SlowDisk { .. }
                | FaultAction::FullDisk { .. }
        )
    }

    /// Returns a human-readable description.
    pub fn describe(&self, name: impl Fn(usize) -> String) -> String {
        let ms = |us: &u64| match us {
            0..10_000 => format!("{} ms", *us as f64 / 1_000.0),
            _ => format!("{} ms", us / 1_000),
        };
        match self {
            FaultAction::Storm { loss, duplicate, max_delay_us: late, duration_us } => {
                let duration_us = ms(duration_us);
                let late = ms(late);
                format!(
                    "storm for {duration_us}: loses 1 in {loss}, repeats 1 in {duplicate}, \
                     {late} late"
                )
            }
            FaultAction::SlowLink { from, to, delay, duration_us } => {
                let from = name(*from);
                let to = name(*to);
                format!("slow link {from}→{to}, by {} for {}", ms(delay), ms(duration_us))
            }
            FaultAction::Isolate { node, duration_us } => {
                format!("{} is cut off for {}", name(*node), ms(duration_us))
            }
            FaultAction::Cut { from, to, both, duration_us } => {
                let arrow = if *both { '↔' } else { '→' };
                format!("cut {}{arrow}{} for {}", name(*from), name(*to), ms(duration_us))
            }
            FaultAction::Crash { node, down } => {
                format!("{} crashes, back in {}", name(*node), ms(down))
            }
            FaultAction::CrashOnDecision { odds, duration_us } => {
                format!("ambush for {}: one decision in {odds} is the last", ms(duration_us))
            }
            FaultAction::Blackout { down } => format!("blackout, back in {}", ms(down)),
            FaultAction::Pause { node, duration_us } => {
                format!("{} is paused for {}", name(*node), ms(duration_us))
            }
            FaultAction::Jump { node, delta_us } => {
                format!("clock of {} jumps by {}", name(*node), ms(delta_us))
            }
            FaultAction::SlowDisk { node, each, duration_us } => {
                format!(
                    "slow disk of {}: {} a sync, for {}",
                    name(*node),
                    ms(each),
                    ms(duration_us)
                )
            }
            FaultAction::BadDisk { node } => format!("disk of {} fails once", name(*node)),
            FaultAction::FullDisk { node, duration_us } => {
                format!("disk of {} is full for {}", name(*node), ms(duration_us))
            }
            FaultAction::Rot { node, .. } => format!("the journal of {} rots", name(*node)),
            FaultAction::StateRot { node, odds, .. } => {
                format!("the state of {} rots, one pair in {odds}", name(*node))
            }
            FaultAction::MisdirectedWrite { node, .. } => {
                format!("a write of {} goes astray", name(*node))
            }
            FaultAction::Upgrade { gap, .. } => format!("upgrade of all, one each {}", ms(gap)),
            FaultAction::Replace { node, .. } => format!("{} is lost for good", name(*node)),
            FaultAction::OldCopy { node, uptime_us, .. } => {
                format!(
                    "the data of {} are copied, and put back after {}",
                    name(*node),
                    ms(uptime_us)
                )
            }
            FaultAction::Transfer { to } => format!("{} is to lead", name(*to)),
            FaultAction::Close { from, to } => format!("{}↔{} closes", name(*from), name(*to)),
            FaultAction::Retire { leader: true, .. } => "whoever leads is removed".into(),
            FaultAction::Retire { node, .. } => format!("{} is removed", name(*node)),
            FaultAction::Star { hub, duration_us } => {
                format!("only {} is reached, for {}", name(*hub), ms(duration_us))
            }
            FaultAction::Chain { first, duration_us } => {
                format!("a chain from {} on, for {}", name(*first), ms(duration_us))
            }
        }
    }
}

const FIRST_FAULT_US: u64 = 600_000;

/// Returns a scenario's faults in time order.
pub fn draw(scenario: &Scenario) -> Vec<(u64, FaultAction)> {
    let mut rng = Rng::new(scenario.seed ^ 0x5eed_fa17);
    let is_scheduled_kind = |f: &Fault| !matches!(f, Fault::Clock | Fault::Minority | Fault::Drift);
    let kinds: Vec<Fault> = scenario.faults.0.iter().copied().filter(is_scheduled_kind).collect();
    let jumps = scenario.faults.contains(Fault::Clock);
    let mut actions = Vec::new();
    if kinds.is_empty() && !jumps {
        return actions;
    }
    // The fault rate varies between runs.
    let gap = [120_000, 300_000, 900_000][rng.below(3) as usize];
    let mut time_us = FIRST_FAULT_US;
    while time_us < scenario.ms * 1_000 {
        let pick = rng.below((kinds.len() + usize::from(jumps)) as u64) as usize;
        let action = match kinds.get(pick) {
            Some(kind) => draw_fault(*kind, scenario.nodes, &mut rng),
            None => FaultAction::Jump {
                node: rng.below(scenario.nodes) as usize,
                delta_us: draw_duration_us(&mut rng),
            },
        };
        actions.push((time_us, action));
        time_us += rng.between(gap / 10, gap * 2);
    }
    actions
}

/// Draws a duration, ranging from below a timeout to well above one.
fn draw_duration_us(rng: &mut Rng) -> u64 {
    match rng.below(3) {
        0 => rng.between(5_000, 100_000),
        1 => rng.between(100_000, 600_000),
        _ => rng.between(600_000, 2_500_000),
    }
}

fn draw_fault(kind: Fault, nodes: u64, rng: &mut Rng) -> FaultAction {
    let node = rng.below(nodes) as usize;
    let to = ((node as u64 + 1 + rng.below(nodes.saturating_sub(1).max(1))) % nodes) as usize;
    match kind {
        Fault::Storm => FaultAction::Storm {
            loss: rng.between(3, 40),
            duplicate: rng.between(3, 40),
            max_delay_us: rng.between(1_000, 300_000),
            duration_us: draw_duration_us(rng),
        },
        Fault::SlowLink => FaultAction::SlowLink {
            from: node,
            to,
            delay: rng.between(1_000, 120_000),
            duration_us: draw_duration_us(rng),
        },
        Fault::Isolate => FaultAction::Isolate { node, duration_us: draw_duration_us(rng) },
        Fault::Cut => FaultAction::Cut {
            from: node,
            to,
            both: rng.one_in(2),
            duration_us: draw_duration_us(rng),
        },
        Fault::Crash => FaultAction::Crash { node, down: draw_duration_us(rng) },
        Fault::CrashOnDecision => FaultAction::CrashOnDecision {
            odds: rng.between(1, 6),
            duration_us: draw_duration_us(rng),
        },
        Fault::Blackout => FaultAction::Blackout { down: rng.between(10_000, 500_000) },
        Fault::Pause => FaultAction::Pause { node, duration_us: draw_duration_us(rng) },
        Fault::Clock => FaultAction::Jump { node, delta_us: draw_duration_us(rng) },
        Fault::SlowDisk => FaultAction::SlowDisk {
            node,
            each: rng.between(5_000, 1_500_000),
            duration_us: draw_duration_us(rng),
        },
        Fault::BadDisk => FaultAction::BadDisk { node },
        Fault::FullDisk => FaultAction::FullDisk { node, duration_us: draw_duration_us(rng) },
        Fault::Rot => {
            FaultAction::Rot { node, position: rng.next_u64(), down: rng.between(10_000, 300_000) }
        }
        Fault::StateRot => FaultAction::StateRot {
            node,
            odds: [2, 10, 100][rng.below(3) as usize],
            salt: rng.next_u64(),
        },
        Fault::MisdirectedWrite => FaultAction::MisdirectedWrite {
            node,
            position: rng.next_u64(),
            uptime_us: rng.between(500, 300_000),
            down: rng.between(10_000, 300_000),
        },
        Fault::Upgrade => FaultAction::Upgrade {
            gap: rng.between(100_000, 900_000),
            down: rng.between(1_000, 200_000),
        },
        Fault::Replace => FaultAction::Replace { node, down: draw_duration_us(rng) },
        Fault::Transfer => FaultAction::Transfer { to },
        Fault::Close => FaultAction::Close { from: node, to },
        Fault::Partial if rng.one_in(2) => {
            FaultAction::Star { hub: node, duration_us: draw_duration_us(rng) }
        }
        Fault::Partial => FaultAction::Chain { first: node, duration_us: draw_duration_us(rng) },
        Fault::Members => FaultAction::Retire { node, leader: rng.one_in(2) },
        Fault::OldCopy => FaultAction::OldCopy {
            node,
            uptime_us: rng.between(5_000, 600_000),
            down: rng.between(1_000, 200_000),
        },
        Fault::Minority | Fault::Drift => {
            unreachable!("these faults are not scheduled at a fixed time")
        }
    }
}
