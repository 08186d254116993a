//! Decides when Synod restarts an instance or rolls back a release by itself, and whether that has helped.
//!
//! A [`Remedy`] (`record.rs`) is a stored record in the [`Ledger`] (`ledger.rs`). The leader calls
//! [`advance`], which begins one (`begin.rs`) and checks the running ones (`check.rs`).
//!
//! **Invariants**
//! - A remedy's act and its record are one transaction, so no change of leader repeats it.
//! - That transaction holds only while the switch, the job, its release and the other remedies are unchanged.
//! - An application has at most one running remedy, and none during a release, a restore or a drain.
//! - After a remedy has failed, its service gets no other until somebody deploys or restarts it.
//! - Only a measurement shows that a remedy has helped.
//!
//! **Manual**: `docs/reference/incidents.md#remedies`.
//!
//! **Must not know**: clocks, how anything is measured, how a task runs.

mod begin;
mod check;
mod ledger;
mod observation;
mod record;
#[cfg(test)]
mod tests;

pub use ledger::{Ledger, SCHEMAS, Switch, read_forecasts};
pub use observation::{InstanceLoad, Observations};
pub use record::{Evidence, Outcome, Remedy};
pub use synod_jobs::model::releases::Cluster;

use synod_jobs::model::releases::ReleaseRequest;
use synod_jobs::model::scheduling::decide::Transaction;

/// One write of the leader.
#[derive(Debug)]
pub struct Step {
    /// The remedy as the write stores it, if it stores one.
    pub remedy: Option<Remedy>,
    pub transaction: Transaction,
    /// A release to submit. `transaction` must become a part of its last transaction.
    pub rollback: Option<ReleaseRequest>,
}

/// Returns the leader's next writes. `has_operation` says whether a backup's restore, a move or the like is
/// working on an application.
pub fn advance(
    cluster: Cluster<'_>,
    ledger: &Ledger,
    seen: &Observations,
    has_operation: &dyn Fn(&str) -> bool,
) -> Vec<Step> {
    let mut steps = check::steps(cluster, ledger, seen);
    steps.extend(ledger.garbage(cluster));
    steps.extend(begin::step(cluster, ledger, seen, has_operation));
    steps
}
