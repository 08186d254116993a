//! What a node can measure.

use serde::{Deserialize, Serialize};

/// What a node tells of itself. Times are those of the last ten seconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Signals {
    /// Which member it is; empty: not told.
    pub id: String,
    /// Whom it holds for the leader, by id; empty: it knows none.
    pub leader: String,
    /// The present term.
    pub term: u64,
    /// Whether it has a vote.
    pub votes: bool,
    /// What it had forgotten of its promises when it started, so that it was made anew.
    pub forgot: String,
    /// Last index that it has applied.
    pub applied: u64,
    /// The keyspace's revision here.
    pub revision: i64,
    /// Writes to its log, of the last three seconds; of longer, if it was kept from running.
    pub writes: u64,
    /// The time that these are of, ms; 0: not told.
    pub writes_in_ms: u64,
    /// Mean time of such a write with its sync, ms.
    pub write_ms: f64,
    /// For how long the present one has lasted, ms; 0: there is none.
    pub writing_ms: u64,
    /// Part of the time in which some task of the machine waited for its disks, 0 to 1.
    pub io_wait: f64,
    /// The same for processors.
    pub cpu_wait: f64,
    /// How much of one processor its process used, if it tells.
    pub cpu_used: Option<f64>,
    /// How late the core's ticks came, as a part of the time: it wanted to run, and could not.
    pub late: f64,
    /// The longest time for which the whole process stood still, ms.
    pub stood_ms: u64,
    /// Bytes of memory that could be had, and all.
    pub memory: Option<(u64, u64)>,
    /// Part of the time in which some task waited for memory.
    pub memory_wait: f64,
    /// Wall-clock time, ms since 1970; 0: not told.
    pub clock_ms: u64,
    /// By how much that is behind the latest time that it has shown, ms.
    pub clock_back_ms: u64,
    /// When the process started, ms since 1970; 0: not told.
    pub started_ms: u64,
    /// Settings that differ from those of the process before it, in words.
    pub new_settings: Vec<String>,
    /// Its release.
    pub version: String,
    /// Since when the process runs, ms.
    pub up_ms: u64,
    /// How the process before it ended, if that is known.
    pub before: String,
    /// Why this one is about to end; empty: it is not.
    pub ends: String,
    /// Bytes free on the disk with the data, and its size.
    pub disk: Option<(u64, u64)>,
    /// Inodes that are free there, and all.
    pub inodes: Option<(u64, u64)>,
    /// Files and connections that its process has open, and how many it may have.
    pub files: Option<(u64, u64)>,
    /// Alarms that are raised in the cluster: `NOSPACE`, `CORRUPT`.
    pub alarms: Vec<String>,
    /// Its members in other cells than the first.
    pub cells: Vec<Cell>,
    /// Copies of objects that it should have and could not restore yet.
    pub lost_copies: u64,
    /// Where everybody may read and write, though nobody has asked for it.
    pub open_addresses: Vec<String>,
    /// What is wrong with the sealing of secrets there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sealing: Option<crate::SealingProblem>,
    /// Bytes of the first cell's keyspace, of its old versions among them, and its quota; 0: it has none.
    pub used_bytes: u64,
    /// See `used_bytes`.
    pub old_bytes: u64,
    /// See `used_bytes`.
    pub quota_bytes: u64,
    /// When the first certificate that it shows ends, Unix time, s; 0: it has none.
    pub certificate_ends_s: i64,
    /// After how long without a leader it stands for election, ms; 0: not told.
    pub election_ms: u64,
    /// Requests of clients a second, and how many are open at a time, in the mean.
    pub requests: f64,
    /// See `requests`.
    pub open: f64,
    /// Who asks for most.
    pub asks: Vec<Asks>,
    /// Who asks in vain most: renews what has ended, or writes on a condition that does not hold.
    pub vain: Vec<Asks>,
    /// Clients that do not read what their watches are sent, and on how many streams.
    pub deaf: Vec<(String, u64)>,
    /// What its clients do wrong.
    pub mistakes: Mistakes,
    /// Its series, if it may have hardly any more.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub series: Option<Series>,
    /// Leases that nobody renewed in time.
    pub leases_ended: u64,
    /// The other members, as it hears them.
    pub peers: Vec<Peer>,
    /// Changes of leader that it saw, newest last.
    pub leaders: Vec<Change>,
    /// The cluster's jobs, if it leads.
    pub jobs: Jobs,
    /// Sessions that wait for each other in a circle, if it leads.
    pub deadlock: Vec<Waits>,
    /// Its clients of ZooKeeper's protocol.
    pub zookeeper: ZooKeeper,
    /// Addresses beyond loopback at which proxies serve every service by name, if it leads.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub exposed_proxies: Vec<String>,
    /// Snapshots of the first cell that it is sending.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub snapshots: Vec<SnapshotTransfer>,
}

/// A snapshot that a node is sending.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SnapshotTransfer {
    /// The receiver's id.
    pub to: String,
    /// Bytes that it has acknowledged.
    pub sent_bytes: u64,
    /// An estimate of all bytes.
    pub total_bytes: u64,
}

/// What clients of a node do wrong, those that do so most.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Mistakes {
    /// Requests with credentials that are not valid.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub credentials: Vec<Asks>,
    /// Watches from a revision that was compacted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub compacted: Vec<Asks>,
    /// Reads of megabytes without a limit.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub large_reads: Vec<Asks>,
    /// The address with most connections, how many it has, and how many one may have.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connections: Option<(String, u64, u64)>,
}

/// The series that a node has in memory.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Series {
    /// How many.
    pub count: u64,
    /// How many it may have.
    pub limit: u64,
    /// The metric with most of them, and how many that has.
    pub metric: (String, u64),
    /// That metric's label with most values, and how many it has.
    pub label: (String, u64),
}

/// An instance that answers requests of the balancers with errors.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Failing {
    /// Its service.
    pub service: String,
    /// Its name.
    pub instance: String,
    /// Requests of the last half minute.
    pub requests: u64,
    /// Those that got a status from 500 to 599.
    pub failed: u64,
}

/// ZooKeeper's clients at a node. Troubles are those of the last minute, and name clients by address.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ZooKeeper {
    /// Whether it listens for them.
    pub listens: bool,
    /// Sessions that are connected.
    pub sessions: usize,
    /// Their watches.
    pub watches: usize,
    /// Why clients get no new session; empty: they do.
    pub no_session: String,
    /// Who came back when its session was over, and how often.
    pub expired: Vec<(String, u64)>,
    /// Who asked for what is not built, and for what.
    pub not_built: Vec<(String, String)>,
    /// Who showed no certificate of a user.
    pub unknown: Vec<String>,
}

/// Why a session cannot go on.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Waits {
    /// What its owner calls itself.
    pub who: String,
    /// The lock that it waits for; none if it waits until the other is over.
    pub lock: Option<String>,
    /// Who holds that, or has to be over first.
    pub whom: String,
}

/// A node's member in another cell than the first.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Cell {
    /// The cell's name.
    pub name: String,
    /// As [`Signals::alarms`].
    pub alarms: Vec<String>,
    /// For how long it has known no leader, ms; 0: it knows one.
    pub leaderless_ms: u64,
}

/// Jobs that the cluster runs, and that wait.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Jobs {
    /// Nodes that take some.
    pub nodes: u64,
    /// Whether somebody places them.
    pub placed: bool,
    /// Tasks that wait for a place.
    pub waiting: u64,
    /// For how long the first of them does, s.
    pub waits_s: u64,
    /// The first jobs that no node could ever run, and what they lack.
    pub hopeless: Vec<(String, String)>,
    /// Tasks that wait in all such jobs.
    pub hopeless_tasks: u64,
    /// Services with an instance that ends again and again, and how.
    pub crashing: Vec<(String, String)>,
    /// Those among the hopeless and the crashing that are services, and have no instance that is well.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub down: Vec<String>,
    /// Instances of any service that answer most requests with errors.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failing: Vec<Failing>,
}

/// Requests of one client for one kind of thing.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Asks {
    /// Its address, with the user's name before it if that is known.
    pub client: String,
    /// What it calls.
    pub call: String,
    /// What the keys begin with; empty: it is about none.
    pub keys: String,
    /// Requests a second.
    pub rate: f64,
    /// How many of them are open at a time, in the mean.
    pub open: f64,
}

/// A member, as another one hears it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Peer {
    /// Its id.
    pub id: String,
    /// Whether it takes messages.
    pub connected: bool,
    /// Whether its machine said, when it was dialled last, that nobody listens there.
    pub refused: bool,
    /// Whether its machine took the connection then, and the process said nothing.
    pub mute: bool,
    /// Whether a member answered then that is not this one.
    pub another: bool,
    /// Whether short answers of it arrive, and long ones do not.
    pub large_lost: bool,
    /// Mean round trip on the connection to it, ms; 0: not known.
    pub round_trip_ms: f64,
    /// The same between the two machines, whatever the processes do.
    pub wire_ms: f64,
    /// Segments that were sent to it, and the part of them that was lost on the way.
    pub sent: u64,
    /// See `sent`.
    pub lost: f64,
    /// Whether it is suspected to have failed.
    pub suspected: bool,
    /// How long nothing was heard of it, ms.
    pub silence_ms: u64,
    /// Whether it runs without its data, and asks to be let in again.
    pub returns: bool,
}

/// A change of leader.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Change {
    /// The leader from then on, by id; empty: none was known.
    pub to: String,
    /// How long ago, ms.
    pub ago_ms: u64,
}

/// A member and what it answered.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Node {
    /// Its id.
    pub id: String,
    /// Its name.
    pub name: String,
    /// Where clients reach it.
    pub url: String,
    /// What it tells, if it answers.
    pub signals: Option<Signals>,
    /// By how much its clock is ahead of that of the node that asked, ms.
    #[serde(default)]
    pub ahead_ms: i64,
    /// Who was told the signals, if the node that asked does not reach it; empty: that itself.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub by: String,
    /// What it said last, if it ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<End>,
    /// The id of another member that answered in its place.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub instead: String,
    /// For how long its peers' port has been open and its clients' port not yet, ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub starts_ms: Option<u64>,
}

/// Why a node ended, as it said itself.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct End {
    /// In words.
    pub why: String,
    /// How long ago, ms.
    pub ago_ms: u64,
}

/// A service that users have registered.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Service {
    /// Its name.
    pub name: String,
    /// Its instances.
    pub instances: u32,
    /// Those that are healthy.
    pub healthy: u32,
    /// What the first that fails says.
    pub why: String,
    /// Services that it needs, as its instances say.
    #[serde(default)]
    pub needs: Vec<String>,
    /// The releases that run, as far as its instances say.
    #[serde(default)]
    pub releases: Vec<Release>,
    /// Instances whose checks pass and fail in turn, and how often they failed of late.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub flapping: Vec<(String, u32)>,
    /// Those among these that are healthy now.
    #[serde(default)]
    pub flapping_healthy: u32,
}

/// Instances of a service with the same release.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Release {
    /// Its version.
    pub version: String,
    /// Its instances.
    pub instances: u32,
    /// Those that are healthy.
    pub healthy: u32,
}

/// What a node noted at one moment.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// When, ms since 1970.
    pub at_ms: u64,
    /// Who noted it, by name.
    pub by: String,
    /// All members, itself among them, as far as they answered.
    pub nodes: Vec<Node>,
    /// The services of users.
    pub services: Vec<Service>,
    /// Decisions since the record before: when, ms since 1970, and in words.
    pub events: Vec<(u64, String)>,
    /// Why the process ended; empty: it went on.
    pub end: String,
}
