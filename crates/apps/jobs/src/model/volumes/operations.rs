//! Backups, moves and restores as stored records, which any member that is able to may run.
//!
//! **Invariants**
//! - A member writes a running operation's record only while it holds the operation's claim, a key that
//!   ends with its session.
//! - An operation has succeeded only if its process has exited with 0. One that has lost its member is
//!   repeated if that is safe, and fails otherwise.
//! - The moves and restores of one application run one at a time, in order. So do its backups.
//! - An unreadable record may be any restore of a newer release, so later moves and restores wait for it.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// The prefixes of the keys. A restored cluster has none of them, so it repeats nothing of its original.
pub const ACTIVE: &str = "synod/backup/operation/active/";
pub const ENDED: &str = "synod/backup/operation/ended/";
pub const CLAIMS: &str = "synod/backup/operation/claim/";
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
const REQUEST_BYTES_MAX: usize = 16 << 10;
/// A record and a list nest the options further, and must stay within the depth that parsers accept.
const OPTIONS_DEPTH_MAX: usize = 8;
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

/// The command that an operation carries out.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    BackupCreate,
    VolumeBackups,
    BackupRecover,
    VolumeMove,
    VolumeRestore,
    VolumeRecover,
    /// The record cannot be read.
    Unknown,
}

impl Kind {
    pub fn command(self) -> &'static str {
        match self {
            Kind::BackupCreate => "backup create",
            Kind::VolumeBackups => "volume backups",
            Kind::BackupRecover => "backup recover",
            Kind::VolumeMove => "volume move",
            Kind::VolumeRestore => "volume restore",
            Kind::VolumeRecover => "volume recover",
            Kind::Unknown => "unknown command",
        }
    }

    /// A second recovery could overwrite what was written after the first. The restore of one volume
    /// checks that itself.
    fn is_repeatable(self) -> bool {
        !matches!(self, Kind::BackupRecover | Kind::VolumeRecover)
    }
}

/// The operations that a member's settings allow it to run.
#[derive(Clone, Copy, Default)]
pub struct Abilities {
    /// Whether its processes can log in to the cluster.
    pub has_login: bool,
    pub has_backups: bool,
}

impl Abilities {
    pub fn include(self, kind: Kind) -> bool {
        kind != Kind::Unknown && self.has_login && (self.has_backups || kind == Kind::VolumeMove)
    }
}

/// The request of the job API's method `operate`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct OperationRequest {
    /// Chosen by the client, so that a request that arrives twice takes effect once.
    pub id: String,
    pub kind: Kind,
    /// The application whose data it concerns, unless that is the whole cluster.
    #[serde(default)]
    pub application: Option<String>,
    /// The command's arguments, by name.
    #[serde(default)]
    pub options: Value,
    /// Whether the command prints JSON.
    #[serde(default)]
    pub json: bool,
}

fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        Value::Object(fields) => 1 + fields.values().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

impl OperationRequest {
    pub fn validate(&self) -> Result<(), String> {
        let is_hex = self.id.bytes().all(|byte| byte.is_ascii_hexdigit());
        if !is_hex || !(8..=32).contains(&self.id.len()) {
            return Err("an operation's ID must be 8 to 32 hexadecimal digits".into());
        }
        if self.options.to_string().len() > REQUEST_BYTES_MAX {
            return Err(format!("an operation's options exceed {REQUEST_BYTES_MAX} bytes"));
        }
        if depth(&self.options) > OPTIONS_DEPTH_MAX {
            return Err(format!("an operation's options exceed {OPTIONS_DEPTH_MAX} levels"));
        }
        // With `dry_run`, a real backup would pass the queue, and stay out of the list.
        if self.kind == Kind::BackupCreate && !self.options.is_null() {
            return Err("backup create takes no options in this node's release".into());
        }
        let name = self.application.as_deref();
        name.map_or(Ok(()), |name| synod_jobs_placement::validate_name("application", name))
    }

    /// Returns the bucket that a recovery reads, and the one that it writes.
    pub fn buckets(&self) -> Option<[&str; 2]> {
        let from = self.options["bucket"].as_str().filter(|_| self.kind == Kind::BackupRecover)?;
        Some([from, self.options["into"].as_str().unwrap_or(from)])
    }

    /// Returns whether the command can be confined to what a team has.
    pub fn is_for_teams(&self) -> bool {
        matches!(self.kind, Kind::BackupCreate | Kind::VolumeBackups | Kind::VolumeRestore)
            || self.buckets().is_some()
    }

    pub fn is_read_only(&self) -> bool {
        self.kind == Kind::VolumeBackups || self.options["dry_run"] == true
    }

    /// Returns the command with its main arguments.
    pub fn title(&self) -> String {
        let names = ["volume", "node", "service", "bucket"].into_iter();
        let arguments = names.filter_map(|name| self.options[name].as_str());
        Vec::from_iter([self.kind.command()].into_iter().chain(arguments)).join(" ")
    }

    fn conflicts_with(&self, other: &OperationRequest) -> bool {
        let spans_all = |one: &OperationRequest| {
            one.application.is_none()
                && matches!(one.kind, Kind::BackupRecover | Kind::VolumeRecover | Kind::Unknown)
        };
        (self.application == other.application || spans_all(self) || spans_all(other))
            && (self.kind == Kind::BackupCreate) == (other.kind == Kind::BackupCreate)
            && !self.is_read_only()
            && !other.is_read_only()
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
    pub error: Option<String>,
    pub output: Output,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Operation {
    pub request: OperationRequest,
    pub user: Option<String>,
    /// Whether the user may touch only the request's application. The process runs as root, and enforces it.
    pub is_confined: bool,
    pub submitted_ms: u64,
    pub status: Status,
}

impl Operation {
    /// Reads the record at a key below `prefix`. If that fails, returns a stand-in that says why.
    pub fn decode(prefix: &str, key: &[u8], value: &[u8]) -> Operation {
        let id = String::from_utf8_lossy(key.get(prefix.len()..).unwrap_or_default()).into_owned();
        let reason = match serde_json::from_slice::<Operation>(value) {
            Ok(one) if one.request.id == id => return one,
            Ok(_) => "it has another ID".to_owned(),
            Err(e) => e.to_string(),
        };
        let mut error = format!("operation {id} is damaged, or needs a newer release: {reason}");
        if prefix == ACTIVE {
            let cancel = synod_advice::backup_operation(&id).flag("--cancel");
            error += &format!(". Later moves and restores wait for it, unless you run {cancel}");
        }
        let (kind, options) = (Kind::Unknown, Value::Null);
        let request = OperationRequest { id, kind, application: None, options, json: false };
        let status = Status {
            state: State::Unreadable,
            attempts: 1,
            error: Some(error),
            ..Status::default()
        };
        Operation { request, user: None, is_confined: false, submitted_ms: 0, status }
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

    /// Records the outcome. A cancellation that came too late changes nothing.
    pub fn end(&mut self, result: Result<(), String>, now_ms: u64) {
        let result = result.map_err(|reason| self.for_user(&reason));
        let status = &mut self.status;
        status.updated_ms = now_ms;
        (status.state, status.error) = match result {
            Ok(()) => (State::Succeeded, None),
            Err(_) if status.is_cancelled => (State::Cancelled, None),
            Err(reason) => (State::Failed, Some(reason)),
        };
    }

    /// Returns why an operation that no member runs must not begin.
    fn reason_to_end(&self, now_ms: u64) -> Option<String> {
        let Status { node, attempts, updated_ms, is_cancelled, .. } = &self.status;
        let is_stale = now_ms.saturating_sub(*updated_ms) > WAIT_MAX_MS;
        let may_repeat = self.request.kind.is_repeatable() && *attempts < ATTEMPTS_MAX;
        if *is_cancelled {
            Some(String::new())
        } else if self.is_unreadable() {
            None
        } else if *attempts == 0 {
            is_stale.then(|| "nothing was changed: it could not begin within an hour".into())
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
#[derive(Clone)]
pub struct Active {
    pub operation: Operation,
    pub is_claimed: bool,
}

/// Returns the position and the new record of an operation that `node` is to begin or to end. `active` is
/// in the order of submission.
pub fn next_step(
    active: &[Active],
    node: &str,
    abilities: Abilities,
    now_ms: u64,
) -> Option<(usize, Operation)> {
    let mut unclaimed = active.iter().enumerate().filter(|(_, one)| !one.is_claimed);
    unclaimed.find_map(|(position, Active { operation, .. })| {
        let mut next = operation.clone();
        if let Some(reason) = operation.reason_to_end(now_ms) {
            next.end(Err(reason), now_ms);
            return Some((position, next));
        }
        let running = active.iter().filter(|one| one.is_claimed).map(|one| &one.operation);
        let here =
            running.filter(|it| it.status.node == node && it.is_confined == operation.is_confined);
        let conflicts = |one: &Active| one.operation.request.conflicts_with(&operation.request);
        if !abilities.include(operation.request.kind)
            || here.count() >= RUNNING_PER_NODE_MAX
            || active[..position].iter().any(conflicts)
        {
            return None;
        }
        let status = &mut next.status;
        if status.attempts > 0 {
            let text = format!("it was interrupted on {}, and begins again on {node}", status.node);
            status.output.push(Line::Stderr(text));
        }
        (status.state, status.node, status.updated_ms) = (State::Running, node.into(), now_ms);
        status.attempts += 1;
        Some((position, next))
    })
}

/// Returns the finished operations to forget. `ended` has the oldest first. Neither a team nor dry runs
/// displace the history of others.
pub fn surplus(ended: &[Operation]) -> Vec<&Operation> {
    let (mut counts, mut totals) = (BTreeMap::new(), BTreeMap::new());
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
