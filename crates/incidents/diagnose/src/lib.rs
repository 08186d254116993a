//! Root cause analysis for a cluster: finds faults, their locations and their remedies from what
//! the nodes report about themselves and each other.
//!
//! An observation about a service is an [`Evidence`] (`evidence.rs`). An [`Audience`] filters those by
//! their owner, and only then does a [`ServiceVerdict`] write its sentences (`verdict.rs`).
//!
//! **Invariants**
//! - A verdict depends only on the signals and needs no quorum, so any node can compute it.
//! - A verdict lists its evidence, and says so when that is inconclusive.
//!
//! **Where to look**
//! - `diagnosis.rs`: derives incidents and warnings from the signals. `cause.rs` lists the causes.
//!   Most other files have the rules for one subject, such as `links.rs` or `jobs.rs`.
//! - `timeline.rs`: tracks changes. `correlation.rs` links them to incidents.
//! - `recurrence.rs`: recognises incidents that recur.
//! - `sites.rs`: judges the public hosts by their probes.
//! - `audience.rs`: limits all this to what a caller may see.
//!
//! **Must not know**: sockets, clocks, and which fault a test injected.

mod addresses;
mod archives;
mod audience;
mod backups;
mod cause;
mod cells;
mod certificates;
mod client_errors;
mod correlation;
mod crowding;
mod diagnosis;
mod erasure;
mod evidence;
mod exhaustion;
mod health_checks;
mod history;
mod jobs;
mod links;
mod load;
mod lost_state;
mod machine;
mod operations;
mod outlook;
mod probe_answer;
mod progress;
mod proxies;
mod quotes;
mod recovery;
mod recurrence;
mod remediation;
mod restarts;
mod sealing;
mod services;
mod signals;
mod sites;
mod snapshots;
mod suffering;
mod timeline;
mod traffic;
mod unbacked;
mod verdict;
mod volumes;
mod workers;
mod zookeeper;

pub use audience::{Audience, HIDDEN_OUTPUT};
pub use backups::{BackupProblem, BackupTarget};
pub use cause::{Cause, ReportedCause};
pub use certificates::{CERTIFICATES, CertificateRecord, CertificateRemedy};
pub use crowding::CrowdedService;
pub use diagnosis::{
    Certainty, Diagnosis, GRACEFUL_STOP, Incident, IncidentContext, Warning, analyze, analyze_with,
};
pub use evidence::{Evidence, EvidenceKind, ONSET_ERROR_MS};
pub use exhaustion::NO_INODES;
pub use health_checks::{CheckHistory, CheckResult, HealthTransition};
pub use history::{IncidentHistory, IncidentRecord, trim_history};
pub use operations::{OperationSignal, VolumeWork};
pub use outlook::{FailedRemedy, Outlook};
pub use probe_answer::ProbeAnswer;
pub use proxies::EXPOSED_PROXIES;
pub use quotes::{IGNORED_ERRORS, QuotedError};
pub use recovery::{Aspect, Criterion, OPEN_INCIDENTS, Recovery};
pub use recurrence::{
    Fingerprint, INCIDENT_NOTES, IncidentMemory, KnownIncident, NOTE_BYTES_MAX, NOTES_MAX,
};
pub use remediation::pick_successor;
pub use sealing::SealingProblem;
pub use signals::{
    CellSignals, ClientErrors, ClientPattern, ClusterRecord, FailingInstance, JobSignals,
    LeaderChange, LockWait, Node, NodeExit, PeerView, ReleaseSummary, SeriesUsage, ServiceSummary,
    Signals, SnapshotTransfer, UnfinishedRelease, WorseReleaseSignal, ZooKeeperSignals,
};
pub use sites::{
    BALANCER_REPORTS, Balancers, FailingRoute, PROBE_REPORTS, PROBES_MAX, ProbeReport, PublicRoute,
    SiteSignals,
};
pub use suffering::{MonitorFindings, is_outside};
pub use timeline::{ChangeEvent, ChangeKind, Timeline, service_state};
pub use traffic::{TRAFFIC_WINDOW_MS, Tally, TrafficDigest, TrafficSample};
pub use unbacked::{BackupGap, BackupPolicy, UnbackedData};
pub use verdict::{RUNNERS_UP_MAX, Sentences, ServiceVerdict, Signature, TOP_FACTS};
pub use volumes::{DamagedStandby, FullVolume, VolumeDisk, WaitingVolume};
pub use workers::FaultyWorkers;
