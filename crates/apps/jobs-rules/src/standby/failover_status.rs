//! Says whether a failover is possible, and what it would lose.

use crate::standby::failover::plan_failover;
use serde::Serialize;
use synod_jobs_records::JobSnapshot;
use synod_jobs_records::volumes::standby::failover::{Group, max_loss_ms};

/// A volume's automatic failover, as users see it.
#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
pub struct FailoverStatus {
    pub max_loss_ms: u64,
    /// Whether the standby takes over if the volume's machine is lost now, or has been lost.
    pub is_ready: bool,
    /// Why it does not.
    pub problem: Option<String>,
}

pub fn failover_status(view: &JobSnapshot, group: &Group, now_ms: u64) -> Option<FailoverStatus> {
    let max_loss_ms = max_loss_ms(view, group)?;
    let problem = plan_failover(view, group, now_ms).err().map(|obstacle| obstacle.to_string());
    Some(FailoverStatus { max_loss_ms, is_ready: problem.is_none(), problem })
}
