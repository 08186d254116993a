//! The counts that a relay reports.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The statements of one shape from a container to a database. Later releases must be able to read
/// it.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct StatementCalls {
    /// The job that was called.
    pub service: String,
    /// The shape, which has no values.
    pub statement: String,
    pub calls: u64,
    /// The sum of the latencies.
    pub sum_us: u64,
    /// The failed calls by error code.
    pub errors: BTreeMap<String, u64>,
}

/// An operation whose outcomes are counted by its target.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum AttemptKind {
    /// The target is a name.
    Lookup,
    /// The target is a `HOST:PORT` outside the container's network.
    Connect,
    /// The target is a job.
    FastCgi,
}

/// A container's attempts with one target and outcome. Later releases must be able to read it.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Attempts {
    pub kind: AttemptKind,
    pub target: String,
    /// `ok`, or a word for what went wrong.
    pub outcome: String,
    pub count: u64,
    /// The sum of the latencies.
    pub sum_us: u64,
}

/// The earlier kinds are more likely to block others.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum HoldKind {
    /// Tables that a session has locked outside a transaction.
    Lock,
    /// A transaction that has written or locked something.
    Transaction,
    /// A transaction that has only read.
    Snapshot,
    /// A connection to a server in the same container.
    Client,
    /// A statement without a response.
    Running,
    /// A FastCGI request without a response.
    Request,
    /// A lock on a file.
    File,
}

impl HoldKind {
    /// Returns the value of the label `kind`.
    pub fn name(self) -> &'static str {
        match self {
            HoldKind::Lock => "lock",
            HoldKind::Transaction => "transaction",
            HoldKind::Snapshot => "snapshot",
            HoldKind::Client => "client",
            HoldKind::Running => "running",
            HoldKind::Request => "request",
            HoldKind::File => "file",
        }
    }

    /// Reverses [`HoldKind::name`].
    pub fn from_name(name: &str) -> Option<HoldKind> {
        use HoldKind::{Client, File, Lock, Request, Running, Snapshot, Transaction};
        let all = [Lock, Transaction, Snapshot, Client, Running, Request, File];
        all.into_iter().find(|kind| kind.name() == name)
    }
}

/// Something that a task keeps open. Later releases must be able to read it.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Hold {
    pub kind: HoldKind,
    /// The job that was called, or else the task's program that holds it.
    pub party: String,
    /// A statement's shape, a file's name, or an empty string.
    pub detail: String,
    /// The start of the oldest; Unix time, ms.
    pub since_ms: u64,
    pub count: u64,
}

/// Maximum holds of each kind that a task reports.
const HOLDS_MAX: usize = 3;

impl Hold {
    /// Merges the holds that differ only in their start, and keeps the oldest of each kind.
    pub fn summarize(mut holds: Vec<Hold>) -> Vec<Hold> {
        holds.sort();
        holds.dedup_by(|next, kept| {
            let is_alike =
                next.kind == kept.kind && next.party == kept.party && next.detail == kept.detail;
            kept.count += if is_alike { next.count } else { 0 };
            is_alike
        });
        holds.sort_by_key(|hold| (hold.kind, hold.since_ms));
        let kinds = holds.chunk_by(|a, b| a.kind == b.kind);
        kinds.flat_map(|alike| alike.iter().take(HOLDS_MAX)).cloned().collect()
    }
}
