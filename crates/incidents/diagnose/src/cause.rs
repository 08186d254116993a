//! The causes that a diagnosis can name.

use serde::{Deserialize, Serialize};
use std::fmt;

/// Declares each cause once, with the name that it has in JSON and in logs.
macro_rules! causes {
    ($($(#[doc = $doc:literal])* $variant:ident = $name:literal,)*) => {
        /// The cause of an incident. The names are part of the API and must not change.
        ///
        /// Use [`ReportedCause`] to read a cause that another release may have written.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
        pub enum Cause {
            $($(#[doc = $doc])* #[serde(rename = $name)] $variant,)*
        }

        impl Cause {
            /// Every cause that this release can diagnose.
            pub const ALL: &[Cause] = &[$(Cause::$variant,)*];

            /// Returns the name used in JSON and in logs.
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Cause::$variant => $name,)*
                }
            }
        }
    };
}

causes! {
    /// Too few members run to form a majority.
    NoQuorum = "no quorum",
    /// A majority runs, but has no leader.
    NoLeader = "no leader",
    /// A node does not run.
    NodeDown = "node down",
    /// The node that was the leader does not run.
    LeaderDown = "leader down",
    /// A node stopped by itself and reported why.
    NodeEnded = "node ended",
    /// A node has been starting for too long.
    NodeStartsSlowly = "node starts slowly",
    /// A node's process is paused or hangs.
    NodeStandsStill = "node stands still",
    /// A node's process stalled recently.
    NodeStoodStill = "node stood still",
    /// Some members cannot reach a node.
    NodeCutOff = "node cut off",
    /// A member lost its data and asks to rejoin.
    MemberReturns = "member returns",
    /// A member started without state that it had acknowledged.
    PromisesForgotten = "promises forgotten",
    /// A member's address leads to a different member.
    WrongAddress = "wrong address",
    /// Two running nodes cannot reach each other.
    LinkCut = "link cut",
    /// A link has a high round-trip time.
    SlowLink = "slow link",
    /// A link loses packets.
    PacketsLost = "packets lost",
    /// A link passes small packets but drops large ones.
    LargePacketsLost = "large packets lost",
    /// Log writes are slow or hang.
    SlowDisk = "slow disk",
    /// A data disk has little free space.
    DiskNearlyFull = "disk nearly full",
    /// A data disk is running out of inodes.
    InodesUsedUp = "inodes used up",
    /// A node is close to its limit on file descriptors.
    OpenFiles = "open files",
    /// A node is starved of CPU time.
    ShortOfCpu = "short of CPU",
    /// A node's machine is under memory pressure.
    ShortOfMemory = "short of memory",
    /// The cluster as a whole is overloaded.
    Overload = "overload",
    /// A node's clock disagrees with the others.
    ClockDiffers = "clock differs",
    /// The nodes' clocks jumped backwards.
    ClocksWentBack = "clocks went back",
    /// A certificate has expired.
    CertificateEnded = "certificate ended",
    /// A cell has reached its quota and refuses writes.
    QuotaUsedUp = "quota used up",
    /// The replicas of a cell have diverged.
    DataDiffer = "data differ",
    /// Object replicas are missing and could not be repaired.
    ObjectsLost = "objects lost",
    /// A client renews leases after they have expired.
    LeasesRenewedLate = "leases renewed late",
    /// Many leases have expired.
    LeasesEnded = "leases ended",
    /// Conditional writes keep failing.
    WritesCollide = "writes collide",
    /// Sessions wait for each other in a cycle.
    Deadlock = "deadlock",
    /// A client does not read its watch streams.
    ClientDoesNotRead = "client does not read",
    /// A client reads large ranges without a limit.
    LargeReads = "large reads",
    /// A client keeps sending invalid credentials.
    BadCredentials = "bad credentials",
    /// A client keeps watching from a compacted revision.
    WatchIsCompacted = "watch is compacted",
    /// One address is close to its connection limit.
    TooManyConnections = "too many connections",
    /// The monitor is close to its series limit.
    TooManySeries = "too many series",
    /// The ZooKeeper API refuses new sessions.
    ZookeeperRefuses = "zookeeper refuses",
    /// ZooKeeper clients reconnect to expired sessions.
    ZookeeperSessionsLost = "zookeeper sessions lost",
    /// A service has no healthy instance.
    ServiceDown = "service down",
    /// One version of a service fails its checks.
    BadVersion = "bad version",
    /// A release has changed only some of an application. The location is the job at which it stopped.
    ReleaseUnfinished = "release unfinished",
    /// A health check alternates between passing and failing.
    CheckFlaps = "check flaps",
    /// The clients of a service suffer. The location is the service where it most likely began.
    ClientsSuffer = "clients suffer",
    /// An instance answers most requests with errors.
    InstanceFailsRequests = "instance fails requests",
    /// The probes of a route fail. The location is the route's service.
    SiteFails = "site fails",
    /// A machine's load balancer does not run. Without a location, none does.
    BalancerDown = "balancer down",
    /// Tasks are pending, but no node accepts jobs.
    NoWorkers = "no workers",
    /// Tasks are pending, but no scheduler is active.
    NoScheduler = "no scheduler",
    /// The scheduler or another background loop makes no progress.
    LoopStalled = "loop stalled",
    /// An application's tasks exhaust their machines. The location is the application.
    NoisyNeighbour = "noisy neighbour",
    /// A worker's session ended without a clean stop.
    WorkerLost = "worker lost",
    /// A separate disk of volumes has little free space.
    VolumeDiskFull = "volume disk full",
    /// A worker has no disk space for the output of tasks.
    WorkerDiskFull = "worker disk full",
}

impl Cause {
    /// Returns whether the location of its incidents is a user's service.
    pub fn is_about_service(self) -> bool {
        use Cause::*;
        matches!(
            self,
            ServiceDown
                | BadVersion
                | ReleaseUnfinished
                | CheckFlaps
                | ClientsSuffer
                | InstanceFailsRequests
                | SiteFails
        )
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A cause read from another node or from a recording, which may come from a different release.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum ReportedCause {
    /// A cause that this release knows.
    Known(Cause),
    /// Any other cause, with its name preserved.
    Unknown(String),
}

impl ReportedCause {
    /// Returns the name as it was reported.
    pub fn as_str(&self) -> &str {
        match self {
            ReportedCause::Known(cause) => cause.as_str(),
            ReportedCause::Unknown(name) => name,
        }
    }
}
