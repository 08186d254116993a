//! Backups, moves and restores as stored records, which any member that is able to may run.
//!
//! **Invariants**
//! - A member writes a running operation's record only while it holds the operation's claim, a key that
//!   ends with its session.
//! - An operation has succeeded only if its process has exited with 0. One that has lost its member is
//!   resumed if that is safe, and fails otherwise.
//! - A step is durable before the process goes on, so the next attempt knows what may have happened.
//! - The moves and restores of one application run one at a time, in order. So do its backups.
//! - An unreadable record may be any restore of a newer version, so later moves and restores wait for it.

mod evacuation;
mod request;
mod steps;
mod wait;

pub use evacuation::{Evacuation, EvacuationStep, Purpose, volume_keys_on};
pub use request::*;
pub use steps::{Batch, PartCounts, Report, STEP_STORED, Step, Steps};
pub use wait::{Wait, Waiting};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// The prefixes of the keys. A restored cluster has none of them, so it repeats nothing of its original.
pub const ACTIVE: &str = "synod/backup/operation/active/";
pub const ENDED: &str = "synod/backup/operation/ended/";
/// The prefix of the credentials whose holders have logged out during an operation, by serial number. The
/// revocation of such a credential cancels nothing.
pub const LOGOUTS: &str = "synod/join/logout/";
pub const CLAIMS: &str = "synod/backup/operation/claim/";
/// The schedule's operations have their own keys, so that no move or restore waits for them.
pub const SCHEDULED_ACTIVE: &str = "synod/backup/operation/scheduled-active/";
pub const SCHEDULED_ENDED: &str = "synod/backup/operation/scheduled-ended/";
/// Begins the line of stderr that has a process's error as JSON. Messages never have control characters.
pub const ERROR_MARK: char = '\x1e';

/// The limits of unfinished operations. Teams cannot use up an administrator's share.
pub const ACTIVE_MAX: usize = 64;
const ACTIVE_PER_APPLICATION_MAX: usize = 4;
/// The operations that one member runs at a time, for teams and again for administrators.
const RUNNING_PER_NODE_MAX: usize = 2;
const ATTEMPTS_MAX: u32 = 3;
/// Nobody expects a restore to begin long after it was asked for.
const WAIT_MAX_MS: u64 = 3_600_000;
/// The time limit of a scheduled operation. One that hangs must not hold back the next day's backup.
const SCHEDULED_HOURS_MAX: u64 = 23;
pub const OUTPUT_BYTES_MAX: usize = 256 << 10;
const ENDED_MAX: usize = 200;
const ENDED_PER_APPLICATION_MAX: usize = 20;
/// The beginnings of the advice that a team may not follow. `--service` is an option of `backup recover`.
const ADMINISTRATORS_ADVICE: [&str; 12] = [
    "--service ",
    "synod application set",
    "synod backup check",
    "synod backup dump",
    "synod backup list",
    "synod backup recover",
    "synod job drain",
    "synod volume adopt",
    "synod volume cancel-load",
    "synod volume import",
    "synod volume move",
    "synod volume recover",
];

/// The operations that a member's settings allow it to run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Abilities {
    /// Whether its processes can log in to the cluster.
    pub has_login: bool,
    pub has_backups: bool,
}

impl Abilities {
    pub fn include(self, kind: Kind) -> bool {
        kind != Kind::Unknown
            && self.has_login
            && (self.has_backups
                || matches!(
                    kind,
                    Kind::VolumeMove | Kind::DatabaseUpgrade | Kind::DataRollback | Kind::DataCopy
                ))
    }
}

/// The request of the methods `operations` and `cancel-operation`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct OperationQuery {
    /// Without it, all operations are listed without their output.
    pub id: Option<String>,
    /// The number of lines of output that the client already has.
    pub after: usize,
    /// Whether to list the schedule's operations instead.
    pub scheduled: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    #[default]
    Queued,
    Running,
    Succeeded,
    Failed,
    Cancelled,
    Unreadable,
}

impl State {
    pub fn name(self) -> &'static str {
        match self {
            State::Queued => "queued",
            State::Running => "running",
            State::Succeeded => "succeeded",
            State::Failed => "failed",
            State::Cancelled => "cancelled",
            State::Unreadable => "unreadable",
        }
    }
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Line {
    Stdout(String),
    Stderr(String),
}

/// The last lines that an operation has printed.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Output {
    /// The number of earlier lines.
    pub skipped: usize,
    pub lines: Vec<Line>,
}

impl Output {
    pub fn bytes(&self) -> usize {
        self.lines.iter().map(|(Line::Stdout(text) | Line::Stderr(text))| text.len() + 16).sum()
    }

    pub fn push(&mut self, line: Line) {
        self.lines.push(line);
        while self.bytes() > OUTPUT_BYTES_MAX {
            self.skip_to(self.skipped + 1);
        }
    }

    /// Drops the lines before this position.
    pub fn skip_to(&mut self, position: usize) {
        let count = position.saturating_sub(self.skipped).min(self.lines.len());
        self.lines.drain(..count);
        self.skipped += count;
    }
}

/// The part of a record that changes.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    pub state: State,
    /// The member of the latest attempt.
    pub node: String,
    pub attempts: u32,
    pub updated_ms: u64,
    pub is_cancelled: bool,
    /// Whether it was cancelled because its user or credential has lost the right to it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_revoked: bool,
    pub error: Option<String>,
    pub output: Output,
    #[serde(skip_serializing_if = "Steps::is_empty")]
    pub steps: Steps,
    /// The record has the process's reason. The API adds that of an operation which no member runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waiting: Option<Waiting>,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Operation {
    pub request: OperationRequest,
    pub user: Option<String>,
    /// The submitter's encoded identity, which tells its credential, and a later user of the same name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_scheduled: bool,
    /// Whether it is the extra backup after a release.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follows_release: bool,
    /// Whether the user may touch only the request's application. The process runs as root, and enforces it.
    pub is_confined: bool,
    pub submitted_ms: u64,
    pub status: Status,
}

impl Operation {
    /// Returns a queued operation.
    pub fn new(
        request: OperationRequest,
        user: Option<String>,
        is_confined: bool,
        now_ms: u64,
    ) -> Operation {
        let status = Status { updated_ms: now_ms, ..Status::default() };
        Operation {
            request,
            user,
            identity: None,
            is_scheduled: false,
            follows_release: false,
            is_confined,
            submitted_ms: now_ms,
            status,
        }
    }

    /// Returns an operation of `node`'s schedule. It begins there at once, because it needs that node's settings.
    pub fn scheduled(id: String, command: Command, node: &str, now_ms: u64) -> Operation {
        let request =
            OperationRequest { id, application: None, command, json: false, evacuation: None };
        let mut operation =
            Operation { is_scheduled: true, ..Operation::new(request, None, false, now_ms) };
        operation.begin(node, now_ms);
        operation
    }

    /// Reads the record at a key below `prefix`. If that fails, returns a stand-in that says why.
    pub fn decode(prefix: &str, key: &[u8], value: &[u8]) -> Operation {
        let id = String::from_utf8_lossy(key.get(prefix.len()..).unwrap_or_default()).into_owned();
        let reason = match synod_facts::decode::<Operation>(key, value) {
            Ok(one) if one.request.id == id => return one,
            Ok(_) => "it has another ID".to_owned(),
            Err(_) => "its record cannot be read".to_owned(),
        };
        let mut error = format!("operation {id} is damaged, or needs a newer version: {reason}");
        if prefix == ACTIVE {
            let cancel = synod_advice::backup_operation(&id).flag("--cancel");
            error += &format!(". Later moves and restores wait for it, unless you run {cancel}");
        }

        let command = Command::from_wire(Kind::Unknown, Value::Null);
        let request =
            OperationRequest { id, application: None, command, json: false, evacuation: None };
        let status = Status {
            state: State::Unreadable,
            attempts: 1,
            error: Some(error),
            ..Status::default()
        };
        let is_scheduled = [SCHEDULED_ACTIVE, SCHEDULED_ENDED].contains(&prefix);
        Operation { status, is_scheduled, ..Operation::new(request, None, false, 0) }
    }

    pub fn is_unreadable(&self) -> bool {
        self.status.state == State::Unreadable
    }

    pub fn has_ended(&self) -> bool {
        matches!(self.status.state, State::Succeeded | State::Failed | State::Cancelled)
    }

    pub fn key(&self, prefix: &str) -> String {
        format!("{prefix}{}", self.request.id)
    }

    /// Returns the key of the record while the operation is unfinished.
    pub fn active_key(&self) -> String {
        self.key(if self.is_scheduled { SCHEDULED_ACTIVE } else { ACTIVE })
    }

    pub fn ended_prefix(&self) -> &'static str {
        if self.is_scheduled { SCHEDULED_ENDED } else { ENDED }
    }

    /// Marks the advised commands that the user may not run. The process writes its messages as root.
    fn for_user(&self, message: &str) -> String {
        let mut marked = String::new();
        for piece in message.split_inclusive('`') {
            let is_quoted = marked.ends_with('`') && piece.ends_with('`');
            let is_reserved = ADMINISTRATORS_ADVICE.iter().any(|start| piece.starts_with(*start))
                || piece.starts_with("synod volume remove ") && piece.contains(" --orphan ");
            marked += piece;
            if self.is_confined && is_quoted && is_reserved {
                marked += " (ask an administrator)";
            }
        }
        marked
    }

    /// Records a line of the process's output.
    pub fn push_line(&mut self, mut line: Line) {
        if let Line::Stderr(text) = &mut line {
            *text = self.for_user(text);
        }
        self.status.output.push(line);
    }

    /// Records a step of the process, or what it waits for. A step ends a wait.
    pub fn record(&mut self, report: Report) {
        self.status.waiting = None;
        match report {
            Report::Step(step) => self.status.steps.apply(step),
            Report::Wait(None) => {}
            Report::Wait(Some(wait)) => {
                let mut waiting = Waiting::new(wait, &self.request.id);
                waiting.way_out = self.for_user(&waiting.way_out);
                self.status.waiting = Some(waiting);
            }
        }
    }

    /// Begins the next attempt.
    fn begin(&mut self, node: &str, now_ms: u64) {
        let status = &mut self.status;
        if status.attempts > 0 {
            status.steps.has_gap |= status.steps.is_empty();
            let verb = if status.steps.has_gap { "begins again" } else { "resumes" };
            let text = format!("it was interrupted on {}, and {verb} on {node}", status.node);
            status.output.push(Line::Stderr(text));
        }

        status.state = State::Running;
        status.node = node.into();
        status.attempts += 1;
        status.updated_ms = now_ms;
        status.waiting = None;
    }

    /// Fails if an attempt that has run for this long must be stopped. A user's operation has no limit,
    /// because the user can see it and cancel it.
    pub fn check_time(&self, running_ms: u64) -> Result<(), String> {
        if self.is_scheduled && running_ms > SCHEDULED_HOURS_MAX * 3_600_000 {
            return Err(format!(
                "it was stopped, because it did not end within {SCHEDULED_HOURS_MAX} hours"
            ));
        }
        Ok(())
    }

    /// Records the outcome. A cancellation that came too late changes nothing.
    pub fn end(&mut self, result: Result<(), String>, now_ms: u64) {
        let result = result.map_err(|reason| self.for_user(&reason));
        let status = &mut self.status;
        status.updated_ms = now_ms;
        status.waiting = None;
        (status.state, status.error) = match result {
            Ok(()) => (State::Succeeded, None),
            Err(_) if status.is_cancelled => (State::Cancelled, None),
            Err(reason) => (State::Failed, Some(reason)),
        };
    }

    /// A second recovery could overwrite what was written after the first, unless it has the first one's
    /// steps. The restore of one volume checks that itself.
    fn is_repeatable(&self) -> bool {
        let steps = &self.status.steps;
        let is_recovery = matches!(self.request.kind(), Kind::BackupRecover | Kind::VolumeRecover);
        !is_recovery || self.request.is_read_only() || steps.is_resumable && !steps.has_gap
    }

    /// Returns why an operation that no member runs must not begin.
    fn reason_to_end(&self, now_ms: u64) -> Option<String> {
        let Status { node, attempts, updated_ms, is_cancelled, .. } = &self.status;
        let is_stale = now_ms.saturating_sub(*updated_ms) > WAIT_MAX_MS;
        let may_repeat = self.is_repeatable() && *attempts < ATTEMPTS_MAX;
        if *is_cancelled {
            Some(String::new())
        } else if self.is_scheduled {
            Some("it was interrupted, and the schedule submits it again".into())
        } else if self.is_unreadable() {
            None
        } else if *attempts == 0 {
            is_stale.then(|| match &self.request.command {
                Command::Unsupported(unsupported) => unsupported.reason.clone(),
                _ => "nothing was changed: it could not begin within an hour".into(),
            })
        } else {
            (is_stale || !may_repeat).then(|| {
                format!("it was interrupted on {node}, and may be partly done: see `synod volume list` before you run it again")
            })
        }
    }

    /// Fails if too many operations are unfinished.
    pub fn check_room(&self, active: &[Operation]) -> Result<(), String> {
        let alike = active.iter().filter(|other| other.is_confined == self.is_confined);
        let own = alike.clone().filter(|it| it.request.application == self.request.application);
        if alike.count() < ACTIVE_MAX / 2
            && (!self.is_confined || own.count() < ACTIVE_PER_APPLICATION_MAX)
        {
            return Ok(());
        }
        Err("too many operations are unfinished: see `synod backup operations`".into())
    }
}

/// An unfinished operation.
#[derive(Clone, Debug)]
pub struct Active {
    pub operation: Operation,
    pub is_claimed: bool,
}

/// Returns the first operation that must end before the one at `position` begins.
fn blocker(active: &[Active], position: usize) -> Option<&OperationRequest> {
    let request = &active[position].operation.request;
    let mut earlier = active[..position].iter().map(|entry| &entry.operation.request);
    earlier.find(|other| other.conflicts_with(request))
}

/// Returns what the operation at `position` waits for. `active` is in the order of submission.
pub fn waiting(active: &[Active], position: usize) -> Option<Wait> {
    let Active { operation, is_claimed } = &active[position];
    if operation.is_unreadable() || operation.status.is_cancelled {
        return None;
    }
    if *is_claimed {
        return operation.status.waiting.as_ref().map(|waiting| waiting.wait.clone());
    }

    Some(match blocker(active, position) {
        Some(earlier) => Wait::Operation { id: earlier.id.clone(), kind: earlier.kind() },
        None => Wait::Member,
    })
}

/// Returns the position and the new record of an operation that `node` is to begin or to end. `active` is
/// in the order of submission.
pub fn next_step(
    active: &[Active],
    node: &str,
    abilities: Abilities,
    now_ms: u64,
) -> Option<(usize, Operation)> {
    let mut unclaimed = active.iter().enumerate().filter(|(_, entry)| !entry.is_claimed);
    unclaimed.find_map(|(position, Active { operation, .. })| {
        let mut next = operation.clone();
        if let Some(reason) = operation.reason_to_end(now_ms) {
            next.end(Err(reason), now_ms);
            return Some((position, next));
        }

        // A member of a newer version may understand the options.
        let is_able = abilities.include(operation.request.kind())
            && !matches!(operation.request.command, Command::Unsupported(_));
        let running = active.iter().filter(|entry| entry.is_claimed).map(|entry| &entry.operation);
        let here = running.filter(|other| {
            other.status.node == node && other.is_confined == operation.is_confined
        });
        if !is_able || here.count() >= RUNNING_PER_NODE_MAX || blocker(active, position).is_some() {
            return None;
        }

        next.begin(node, now_ms);
        Some((position, next))
    })
}

/// Returns the finished operations to forget. `ended` has the oldest first. Neither a team nor dry runs
/// displace the history of others.
pub fn surplus(ended: &[Operation]) -> Vec<&Operation> {
    let mut counts = BTreeMap::new();
    let mut totals = BTreeMap::new();
    let is_surplus = |one: &&Operation| {
        let class = (one.is_confined, one.request.is_read_only());
        let count = counts.entry((class, one.request.application.clone())).or_insert(0);
        *count += 1;
        let total = totals.entry(class).or_insert(0);
        *total += usize::from(*count <= ENDED_PER_APPLICATION_MAX);
        *count > ENDED_PER_APPLICATION_MAX || *total > ENDED_MAX / 4
    };
    ended.iter().rev().filter(is_surplus).collect()
}

#[cfg(test)]
mod tests;
