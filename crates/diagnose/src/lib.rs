//! Root cause analysis for a cluster: finds faults, their locations and their remedies from what
//! the nodes report about themselves and each other.
//!
//! **Invariants**
//! - A verdict depends only on the signals and needs no quorum, so any node can compute it.
//! - A verdict lists its evidence, and says so when that is inconclusive.
//!
//! **Must not know**: sockets, clocks, and which fault a test injected.

mod addresses;
mod correlation;
mod cause;
mod cells;
mod timeline;
mod health_checks;
mod lost_state;
mod remediation;
mod history;
mod jobs;
mod diagnosis;
mod links;
mod load;
mod machine;
mod client_errors;
mod proxies;
mod restarts;
mod exhaustion;
mod sealing;
mod services;
mod signals;
mod snapshots;
mod zookeeper;

pub use cause::{Cause, ReportedCause};
pub use timeline::{ChangeEvent, ChangeKind, Timeline};
pub use health_checks::{CheckResult, CheckHistory, HealthTransition};
pub use remediation::pick_successor;
pub use history::{IncidentHistory, IncidentRecord, trim_history};
pub use diagnosis::{GRACEFUL_STOP, Certainty, Diagnosis, Incident, Warning, analyze};
pub use proxies::EXPOSED_PROXIES;
pub use exhaustion::NO_INODES;
pub use sealing::SealingProblem;
pub use signals::{
    ClientPattern, CellSignals, LeaderChange, NodeExit, FailingInstance, JobSignals, ClientErrors, Node, PeerView, ClusterRecord, ReleaseSummary, SeriesUsage, ServiceSummary,
    Signals, SnapshotTransfer, LockWait, ZooKeeperSignals,
};
