//! Describes failovers: their obstacles, their steps, and what they have lost.

use super::StandbyRecord;
use serde::{Deserialize, Serialize};
use std::fmt;

/// A failover that has happened. The writes between `copied_ms` and `fenced_ms` are only in the orphan.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct PastFailover {
    pub from: String,
    pub to: String,
    pub at_ms: u64,
    pub copied_ms: u64,
    /// The last moment at which the old instance could have acknowledged a write.
    pub fenced_ms: u64,
    /// The creation time of the directory on the old node.
    pub orphan_ms: u64,
}

/// The reason why a standby does not take over by itself. Teams read it, so it names no job.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Obstacle {
    NoCopy,
    NotFenced,
    Unconfirmed,
    TooOld { loss_ms: u64, max_loss_ms: u64 },
    WrongClock,
    Maintenance,
    Busy,
    CannotRun,
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Obstacle::TooOld { loss_ms, max_loss_ms } => {
                let loss = loss_ms.div_ceil(1_000);
                let limit = max_loss_ms / 1_000;
                return write!(
                    f,
                    "the copy is too old: up to {loss} s of writes would be lost, and max_loss is {limit} s"
                );
            }
            Obstacle::NoCopy => "no machine that is up has a usable copy",
            Obstacle::NotFenced => {
                "one of its services runs a release without `failover`, which has no fence"
            }
            Obstacle::Unconfirmed => {
                "Synod has not confirmed that every instance on its machine has a fence"
            }
            Obstacle::WrongClock => "the copy's time is in the future, so a machine's clock is wrong",
            Obstacle::Maintenance => "its machine was drained, and the volumes were to stay there",
            Obstacle::Busy => "it is being moved or restored",
            Obstacle::CannotRun => "the standby's machine cannot run its services now",
        })
    }
}

/// A step of a standby towards a failover, or back.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FailoverEvent {
    Armed,
    Disarmed,
    Waiting,
    Cancelled,
    Refused(Obstacle),
    Promoting,
    Done(PastFailover),
}

impl FailoverEvent {
    pub fn between(old: &StandbyRecord, new: &StandbyRecord) -> Option<FailoverEvent> {
        match (&old.armed, &new.armed) {
            (None, Some(_)) => Some(FailoverEvent::Armed),
            (Some(_), None) => Some(FailoverEvent::Disarmed),
            _ if old.outage() == new.outage() => None,
            _ if new.outage().is_some() => Some(FailoverEvent::Waiting),
            _ => Some(FailoverEvent::Cancelled),
        }
    }

    pub fn name(&self) -> &'static str {
        match self {
            FailoverEvent::Armed => "failover_armed",
            FailoverEvent::Disarmed => "failover_disarmed",
            FailoverEvent::Waiting => "failover_waiting",
            FailoverEvent::Cancelled => "failover_cancelled",
            FailoverEvent::Refused(_) => "failover_refused",
            FailoverEvent::Promoting => "failover_promoting",
            FailoverEvent::Done(_) => "failover_done",
        }
    }
}

impl fmt::Display for FailoverEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FailoverEvent::Armed => write!(f, "all tasks are fenced, so a standby may take over"),
            FailoverEvent::Disarmed => write!(f, "a standby may no longer take over by itself"),
            FailoverEvent::Waiting => write!(f, "the node is down; waiting for its leases to end"),
            FailoverEvent::Cancelled => write!(f, "the node has returned, and keeps the data"),
            FailoverEvent::Refused(obstacle) => write!(f, "no failover, because {obstacle}"),
            FailoverEvent::Promoting => write!(f, "the leases have ended; promoting the standby"),
            FailoverEvent::Done(PastFailover { to, copied_ms, fenced_ms, .. }) => {
                let loss = fenced_ms.saturating_sub(*copied_ms).div_ceil(1_000);
                write!(f, "failed over to {to}, without up to {loss} s of writes")
            }
        }
    }
}
