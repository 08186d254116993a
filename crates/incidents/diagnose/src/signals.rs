//! The measurements that nodes report for diagnosis.

use serde::{Deserialize, Serialize};

/// A node's self-report. Measurements cover the last ten seconds unless noted.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Signals {
    /// The member ID; empty if not reported.
    pub id: String,
    /// The ID of the leader it knows; empty if none.
    pub leader: String,
    /// The current term.
    pub term: u64,
    /// Whether it is a voter.
    #[serde(rename = "votes")]
    pub is_voter: bool,
    /// The consensus state that the node found missing at startup, which forced a rebuild.
    #[serde(rename = "forgot")]
    pub rebuild_reason: String,
    /// The last applied log index.
    pub applied: u64,
    /// The local keyspace revision.
    pub revision: i64,
    /// Log writes in the last three seconds, or in a longer window if the process was stalled.
    pub writes: u64,
    /// The window for `writes`, ms; 0 if not reported.
    #[serde(rename = "writes_in_ms")]
    pub writes_window_ms: u64,
    /// The mean latency of a log write including its sync, ms.
    pub write_ms: f64,
    /// The age of the outstanding log write, ms; 0 if there is none.
    #[serde(rename = "writing_ms")]
    pub pending_write_ms: u64,
    /// I/O pressure: the fraction of time some task on the machine waited for a disk, 0 to 1.
    pub io_wait: f64,
    /// CPU pressure, measured the same way.
    pub cpu_wait: f64,
    /// The process's CPU usage as a fraction of one CPU, if reported.
    pub cpu_used: Option<f64>,
    /// The lateness of the core's ticks as a fraction of time, a measure of CPU starvation.
    #[serde(rename = "late")]
    pub tick_lateness: f64,
    /// The longest stall of the whole process, ms.
    #[serde(rename = "stood_ms")]
    pub stall_ms: u64,
    /// Available and total memory, bytes.
    pub memory: Option<(u64, u64)>,
    /// Memory pressure: the fraction of time some task waited for memory.
    pub memory_wait: f64,
    /// The wall clock as Unix time, ms; 0 if not reported.
    pub clock_ms: u64,
    /// The wall clock's lag behind its highest earlier reading while the node waits for it, ms.
    pub clock_back_ms: u64,
    /// The process's start as Unix time, ms; 0 if not reported.
    pub started_ms: u64,
    /// Descriptions of the settings that changed since the previous process.
    pub new_settings: Vec<String>,
    /// The Synod version.
    pub version: String,
    /// The process's uptime, ms.
    pub up_ms: u64,
    /// The previous process's exit reason, if known.
    #[serde(rename = "before")]
    pub previous_exit: String,
    /// The reason this process is about to exit; empty if it is not.
    #[serde(rename = "ends")]
    pub exit_reason: String,
    /// Free and total bytes of the data disk.
    pub disk: Option<(u64, u64)>,
    /// Free and total inodes of the data disk.
    pub inodes: Option<(u64, u64)>,
    /// Open file descriptors and their limit.
    pub files: Option<(u64, u64)>,
    /// Active cluster alarms: `NOSPACE`, `CORRUPT`.
    pub alarms: Vec<String>,
    /// Its replicas of cells other than the first.
    pub cells: Vec<CellSignals>,
    /// Object replicas it should hold but could not repair yet.
    pub lost_copies: u64,
    /// Addresses that allow unauthenticated reads and writes without an explicit opt-in.
    pub open_addresses: Vec<String>,
    /// The roles through which a user of one application may overwrite the images of all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub image_bucket_roles: Vec<String>,
    /// The node's problem with the sealing of secrets, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sealing: Option<crate::SealingProblem>,
    /// The problems with the cluster's backups.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub backups: Vec<crate::BackupProblem>,
    /// The databases whose WAL archives have stalled.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stalled_archives: Vec<String>,
    /// The reasons to doubt that the last good backup protects the cluster's data.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub backup_warnings: Vec<String>,
    /// The last audit of the backups' target.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_target: Option<crate::BackupTarget>,
    /// On a leader: the names of the receivers of notifications that keep failing.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failing_receivers: Vec<String>,
    /// The names of the alerts that fire on this node.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub alerts: Vec<String>,
    /// The [outlines](crate::MonitorFindings::outlines) of this node's verdicts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub verdicts: Vec<crate::ServiceVerdict>,
    /// Bytes of the first cell's keyspace, of the old versions in it, and of its quota (0 if it has
    /// none).
    pub used_bytes: u64,
    /// See `used_bytes`.
    pub old_bytes: u64,
    /// See `used_bytes`.
    pub quota_bytes: u64,
    /// The earliest expiry of its certificates as Unix time, s; 0 if it has none.
    #[serde(rename = "certificate_ends_s")]
    pub certificate_expiry_s: i64,
    /// The election timeout, ms; 0 if not reported.
    pub election_ms: u64,
    /// Client requests per second, and the mean number in flight.
    pub requests: f64,
    /// See `requests`.
    #[serde(rename = "open")]
    pub in_flight: f64,
    /// The heaviest request patterns.
    #[serde(rename = "asks")]
    pub top_requests: Vec<ClientPattern>,
    /// The heaviest futile request patterns: renewals of expired leases, and writes whose condition
    /// fails.
    #[serde(rename = "vain")]
    pub futile_requests: Vec<ClientPattern>,
    /// Clients that do not read their watch streams, each with its stream count.
    #[serde(rename = "deaf")]
    pub stalled_watchers: Vec<(String, u64)>,
    /// Its clients' mistakes.
    #[serde(rename = "mistakes")]
    pub client_errors: ClientErrors,
    /// Its time series statistics, if it is close to the series limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub series: Option<SeriesUsage>,
    /// The number of expired leases.
    #[serde(rename = "leases_ended")]
    pub leases_expired: u64,
    /// Its view of the other members.
    pub peers: Vec<PeerView>,
    /// Observed leader changes, oldest first.
    pub leaders: Vec<LeaderChange>,
    /// The cluster's job status, if it is the leader.
    pub jobs: JobSignals,
    /// Its background loops that have stopped, with the seconds since their last progress.
    #[serde(skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    pub stalled_loops: std::collections::BTreeMap<String, u64>,
    /// A cycle of waiting sessions, if it is the leader.
    pub deadlock: Vec<LockWait>,
    /// The status of its ZooKeeper API.
    pub zookeeper: ZooKeeperSignals,
    /// Non-loopback addresses at which proxies serve every service by name, if it is the leader.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub exposed_proxies: Vec<String>,
    /// The state of the public hosts, if it is the leader and there are routes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sites: Option<crate::SiteSignals>,
    /// A sentence for each certificate that is not being obtained or renewed, if it is the leader.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub certificate_problems: Vec<String>,
    /// The remedy for each of the `certificate_problems`, in their order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub certificate_remedies: Vec<crate::CertificateRemedy>,
    /// Snapshots of the first cell that it is sending.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub snapshots: Vec<SnapshotTransfer>,
    /// The time of its latest write to a rarely written key, file or object; 0 if none.
    pub rare_write_ms: u64,
}

/// A snapshot that a node is sending.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SnapshotTransfer {
    /// The receiver's id.
    pub to: String,
    /// Bytes the receiver has acknowledged.
    pub sent_bytes: u64,
    /// The estimated total size.
    pub total_bytes: u64,
}

/// The most frequent mistakes of a node's clients.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientErrors {
    /// Requests with invalid credentials.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub credentials: Vec<ClientPattern>,
    /// Watches from a compacted revision.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub compacted: Vec<ClientPattern>,
    /// Multi-megabyte reads without a limit.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub large_reads: Vec<ClientPattern>,
    /// The address with the most connections, its connection count, and the per-address limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connections: Option<(String, u64, u64)>,
}

/// Statistics on a node's in-memory time series.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SeriesUsage {
    /// The number of series.
    pub count: u64,
    pub limit: u64,
    /// The metric with the most series, and their count.
    pub metric: (String, u64),
    /// That metric's highest-cardinality label, and its number of values.
    pub label: (String, u64),
}

/// An instance that returns errors to the load balancers.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FailingInstance {
    pub service: String,
    /// Its name.
    pub instance: String,
    /// Requests in the last 30 s.
    pub requests: u64,
    /// Requests with a 5xx status.
    pub failed: u64,
}

/// The status of a node's ZooKeeper API. Problems cover the last minute and identify clients by
/// address.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ZooKeeperSignals {
    /// Whether the API is listening.
    pub listens: bool,
    /// Connected sessions.
    pub sessions: usize,
    pub watches: usize,
    /// The reason new sessions are refused; empty if they are not.
    #[serde(rename = "no_session")]
    pub refusal_reason: String,
    /// Clients that reconnected to an expired session, with counts.
    pub expired: Vec<(String, u64)>,
    /// Clients that requested an unimplemented feature, with the feature.
    #[serde(rename = "not_built")]
    pub unsupported: Vec<(String, String)>,
    /// Clients that presented no user certificate.
    #[serde(rename = "unknown")]
    pub unauthenticated: Vec<String>,
}

/// An edge in the wait-for graph of sessions.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LockWait {
    /// The owner name of the waiting session.
    #[serde(rename = "who")]
    pub waiter: String,
    /// The awaited lock; `None` if it waits for the other session to end.
    pub lock: Option<String>,
    /// The session that holds the lock or must end first.
    #[serde(rename = "whom")]
    pub awaited: String,
}

/// A node's replica of a cell other than the first.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CellSignals {
    pub name: String,
    /// The cell's alarms, as in [`Signals::alarms`].
    pub alarms: Vec<String>,
    /// The time without a known leader, ms; 0 if it has one.
    pub leaderless_ms: u64,
}

/// The status of the cluster's jobs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobSignals {
    /// Nodes that accept jobs.
    pub nodes: u64,
    /// Whether a scheduler is active.
    #[serde(rename = "placed")]
    pub has_scheduler: bool,
    /// Pending tasks.
    pub waiting: u64,
    /// The wait time of the oldest pending task, s.
    #[serde(rename = "waits_s")]
    pub oldest_wait_s: u64,
    /// The first few unschedulable jobs, each with the reason.
    #[serde(rename = "hopeless")]
    pub unschedulable: Vec<(String, String)>,
    /// Those of them that have a volume on a node that is down.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub without_volume: Vec<String>,
    /// The volumes that services wait for, because their node is down.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub lost_volumes: Vec<crate::WaitingVolume>,
    /// The workers of the cluster that this one was restored from, which have not joined this one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub original_nodes: Vec<String>,
    /// The services that have no healthy instance, each with a volume that waits for its dump.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unloaded: Vec<(String, String)>,
    /// The unfinished moves and restores, the stored ones first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub operations: Vec<crate::OperationSignal>,
    /// The volumes that are near or over their limit.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub full_volumes: Vec<crate::FullVolume>,
    /// The volumes and host paths that are in no backup, the most urgent first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unbacked: Vec<crate::UnbackedData>,
    /// The standbys that wait for a repair.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub damaged_standbys: Vec<crate::DamagedStandby>,
    /// The services whose instances share one machine, although another has room.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub crowded: Vec<crate::CrowdedService>,
    /// The separate disks of volumes that are nearly full.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub full_disks: Vec<crate::VolumeDisk>,
    /// The scheduled jobs whose last run has failed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failed_schedules: Vec<String>,
    /// The batch jobs with a task that is retried again and again.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub retried: Vec<String>,
    /// The nodes that took jobs, and are lost or stopped.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub absent_nodes: Vec<String>,
    /// The services that have a pending instance, or none that runs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub incomplete: Vec<String>,
    /// Pending tasks in all unschedulable jobs.
    #[serde(rename = "hopeless_tasks")]
    pub unschedulable_tasks: u64,
    /// Services with a crash-looping or unhealthy instance, each with a description.
    pub crashing: Vec<(String, String)>,
    /// The unschedulable or crashing services that have no healthy instance.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub down: Vec<String>,
    /// Services that are down while they start again after a fault, each with a description.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub recovering: Vec<(String, String)>,
    /// The first few problems of the containers' network, each with its remedy.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub network_problems: Vec<(String, String)>,
    /// Instances of any service that answer most requests with errors.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failing: Vec<FailingInstance>,
    /// Nodes whose session for jobs ended without a clean stop.
    #[serde(skip_serializing_if = "crate::FaultyWorkers::is_empty")]
    pub lost_workers: crate::FaultyWorkers,
    /// Nodes that take no tasks because their disk is full.
    #[serde(skip_serializing_if = "crate::FaultyWorkers::is_empty")]
    pub full_workers: crate::FaultyWorkers,
    /// The write that the scheduler has failed to make for longest: its subject, and the seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overdue_write: Option<(String, u64)>,
    /// Applications whose tasks were stopped to protect a machine, each with what happened.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub noisy_applications: Vec<(String, String)>,
    /// The keys of the first records that the leader cannot decode.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unreadable: Vec<String>,
    /// What is running out, and the services whose remedies have stopped.
    #[serde(skip_serializing_if = "crate::Outlook::is_empty")]
    pub outlook: crate::Outlook,
    /// The releases that have left their applications between two versions.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unfinished_releases: Vec<UnfinishedRelease>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub worse_releases: Vec<WorseReleaseSignal>,
}

/// A running release that was judged worse than the one before. It quotes no page or statement,
/// because its readers need no right to the application.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct WorseReleaseSignal {
    /// The job with the gravest difference.
    pub job: String,
    /// An older verdict says nothing about the present, and is only a warning.
    pub is_news: bool,
    pub summary: String,
    pub remedy: String,
}

/// A release that has changed some jobs, and has then failed or was cancelled.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct UnfinishedRelease {
    /// The job at which it has stopped.
    pub job: String,
    pub summary: String,
    pub evidence: Vec<String>,
    pub remedy: String,
}

/// A request pattern: one client, method and key prefix.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientPattern {
    /// The client's address, prefixed with the user name if known.
    pub client: String,
    /// The method.
    pub call: String,
    /// The key prefix; empty if the method takes no keys.
    pub keys: String,
    /// Requests per second.
    pub rate: f64,
    /// The mean number in flight.
    #[serde(rename = "open")]
    pub in_flight: f64,
}

/// One member's view of a peer.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PeerView {
    pub id: String,
    /// Whether the connection is up.
    pub connected: bool,
    /// Whether the last connection attempt was refused.
    pub refused: bool,
    /// Whether the last connection was accepted, but the process never responded.
    #[serde(rename = "mute")]
    pub unresponsive: bool,
    /// Whether a different member answered the last connection attempt.
    #[serde(rename = "another")]
    pub wrong_member: bool,
    /// Whether its small responses arrive while large ones are lost.
    pub large_lost: bool,
    /// The mean round trip to the peer process, ms; 0 if unknown.
    pub round_trip_ms: f64,
    /// The mean network round trip, excluding process delays, ms.
    pub wire_ms: f64,
    /// TCP segments sent to it, and the fraction lost.
    pub sent: u64,
    /// See `sent`.
    #[serde(rename = "lost")]
    pub loss_rate: f64,
    /// Whether it is suspected to have failed.
    pub suspected: bool,
    /// The time since it was last heard, ms.
    pub silence_ms: u64,
    /// Whether it is running without its data and asking to rejoin.
    #[serde(rename = "returns")]
    pub rejoining: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LeaderChange {
    /// The new leader's ID; empty if no leader was known.
    pub to: String,
    /// The time since the change, ms.
    pub ago_ms: u64,
}

/// A member and its response to the request for signals.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Node {
    pub id: String,
    pub name: String,
    /// Its client URL.
    pub url: String,
    /// Its signals, if it responded.
    pub signals: Option<Signals>,
    /// Its clock's offset from that of the requesting node, ms; positive if ahead.
    #[serde(default)]
    pub ahead_ms: i64,
    /// The node that relayed the signals; empty if the member was reached directly.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[serde(rename = "by")]
    pub relayed_by: String,
    /// Its exit reason, if it exited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "ended")]
    pub exit: Option<NodeExit>,
    /// The ID of a different member that answered at its address.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[serde(rename = "instead")]
    pub answered_by: String,
    /// How long the member has been starting (peer port open, client port still closed), ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "starts_ms")]
    pub starting_for_ms: Option<u64>,
}

/// A node's self-reported exit.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct NodeExit {
    #[serde(rename = "why")]
    pub reason: String,
    /// The time since the exit, ms.
    pub ago_ms: u64,
}

/// A registered user service.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ServiceSummary {
    pub name: String,
    /// The number of instances.
    pub instances: u32,
    /// The number of healthy instances.
    pub healthy: u32,
    /// The check message of the first failing instance.
    #[serde(rename = "why")]
    pub failure_message: String,
    /// The dependencies that its instances declare.
    #[serde(default)]
    #[serde(rename = "needs")]
    pub dependencies: Vec<String>,
    /// The versions that its instances declare.
    #[serde(default)]
    pub releases: Vec<ReleaseSummary>,
    /// Instances with flapping checks, each with its recent failure count.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub flapping: Vec<(String, u32)>,
    /// The number of flapping instances that are currently healthy.
    #[serde(default)]
    pub flapping_healthy: u32,
}

/// The instances of one version of a service.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ReleaseSummary {
    pub version: String,
    /// For a deployed service, the name by which people know that version, such as `release 4`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub label: Option<String>,
    /// The number of instances.
    pub instances: u32,
    /// The number of healthy instances.
    pub healthy: u32,
}

/// A snapshot of the cluster recorded by one node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterRecord {
    /// Unix time, ms.
    pub at_ms: u64,
    /// The recording node's name.
    #[serde(rename = "by")]
    pub recorded_by: String,
    /// All members, including the recording node, with their responses.
    pub nodes: Vec<Node>,
    /// The registered services.
    pub services: Vec<ServiceSummary>,
    /// The service diagnosis that the recording node derived from its monitor's series.
    #[serde(skip_serializing_if = "crate::MonitorFindings::is_empty")]
    pub findings: crate::MonitorFindings,
    /// Decisions since the previous record: Unix time in ms, and a description.
    pub events: Vec<(u64, String)>,
    /// The process's exit reason; empty if it kept running.
    #[serde(rename = "end")]
    pub exit_reason: String,
}
