//! The stored state of a failover, and the specs that may have one. `synod-jobs-rules` decides when it happens.

pub mod status;

use super::StandbyRecord;
use crate::state::snapshot::StandbyTable;
use crate::{Digest, Job, JobSnapshot, VolumeKey};
use serde::{Deserialize, Serialize};
pub use status::{FailoverEvent, Obstacle, PastFailover};
use std::collections::BTreeSet;

/// What a loss usually adds to a copy's age: an election, the end of a session, and the lease.
pub const DETECTION_MS: u64 = 25_000;
/// The least by which `max_loss` exceeds the interval. It includes some time for the copy.
const LOSS_MARGIN_MS: u64 = DETECTION_MS + 5_000;

pub type Group = BTreeSet<VolumeKey>;

/// The state of a standby that may take over by itself.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct Armed {
    /// The images of the services, which the standby's node keeps unpacked.
    pub images: Vec<Digest>,
    pub outage: Option<Outage>,
    /// Whether the standby's node could not run the services now. A client does not see all that runs there.
    pub cannot_run: bool,
}

/// A time in which the volumes' node has neither an offer nor a grant for them.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub struct Outage {
    /// The node's last session, which tells one outage from the next.
    pub session: i64,
    /// The latest end of the last lease, by the scheduler's clock.
    pub fenced_ms: u64,
    pub stage: Stage,
}

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    Waiting,
    Refused,
    /// The standby's node is to turn the copy into directories of volumes.
    Promoting,
}

impl StandbyRecord {
    pub fn outage(&self) -> Option<Outage> {
        self.armed.as_ref()?.outage
    }

    pub fn can_run(&self) -> bool {
        self.armed.as_ref().is_some_and(|armed| !armed.cannot_run)
    }

    pub fn is_promoting(&self) -> bool {
        !self.is_retired && self.outage().is_some_and(|outage| outage.stage == Stage::Promoting)
    }
}

impl Job {
    /// Returns whether the job's tasks are fenced.
    pub fn has_failover(&self) -> bool {
        self.volumes.iter().any(|mount| mount.max_loss_ms.is_some())
    }

    /// Says how a task could answer clients past its fence.
    fn way_around_fence(&self) -> Option<&'static str> {
        let Some(isolation) = &self.isolation else { return Some("is not an isolated container") };
        let mut added = isolation.container.cap_add.iter();
        if self.has_host_network() {
            Some("uses the host network")
        } else if added.any(|name| name == "CAP_NET_ADMIN") {
            Some("has the capability NET_ADMIN")
        } else {
            self.written_host_paths().next().map(|_| "can write to a host path")
        }
    }

    pub fn validate_failover(&self) -> Result<(), String> {
        for mount in &self.volumes {
            let Some(max_loss_ms) = mount.max_loss_ms else { continue };
            let least_ms = mount.standby_ms.map(|ms| ms.saturating_add(LOSS_MARGIN_MS));
            let reason = match (least_ms, self.way_around_fence()) {
                (None, _) => "failover needs a standby".to_owned(),
                (Some(least_ms), _) if max_loss_ms < least_ms => format!(
                    "max_loss must be at least {}s, which is the standby's interval plus {}s",
                    least_ms.div_ceil(1_000),
                    LOSS_MARGIN_MS / 1_000
                ),
                (_, Some(way)) => format!(
                    "{} {way}, so it cannot be fenced, and two instances could accept writes. Remove `failover`",
                    self.name
                ),
                _ => continue,
            };
            return Err(format!("volume {}: {reason}", mount.name));
        }
        Ok(())
    }
}

/// Returns the least loss that a group's jobs accept, if any has failover.
pub fn max_loss_ms(view: &JobSnapshot, group: &Group) -> Option<u64> {
    let mounts = view.jobs_with(group).into_iter().flat_map(|job| &job.volumes);
    mounts.filter_map(|mount| mount.max_loss_ms).min()
}

/// Returns whether a task would run without a fence while a standby may take over its volumes.
/// Failover can be turned off and on again between two rounds, which then never disarm it.
pub(crate) fn awaits_disarming(standbys: &StandbyTable, job: &Job, task: u32) -> bool {
    let standbys = standbys.values().map(|stored| &stored.record);
    let armed = standbys.filter(|one| one.armed.is_some() && !one.is_retired);
    let mut volumes = armed.flat_map(|one| &one.volumes);
    !job.has_failover() && volumes.any(|id| job.mounted_keys(task).any(|key| key == id.key()))
}
