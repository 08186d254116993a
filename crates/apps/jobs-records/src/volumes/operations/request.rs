//! What an operation is asked to do.
//!
//! A request never names a target or a file, because a member carries it out as root. The previous version
//! refuses options that it does not know, so a new field is left out while it has its default.

use super::Evacuation;
use crate::volumes::postgres_major::DatabaseUpgrade;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;

const REQUEST_BYTES_MAX: usize = 16 << 10;
/// A record and a list nest the options further, and must stay within the depth that parsers accept.
pub(super) const OPTIONS_DEPTH_MAX: usize = 8;

/// A [`Command`] without its options.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    BackupCreate,
    VolumeBackups,
    BackupRecover,
    VolumeMove,
    VolumeRestore,
    VolumeRecover,
    DatabaseUpgrade,
    DataRollback,
    DataCopy,
    BackupPrune,
    BackupVerify,
    BackupTrial,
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
            Kind::DatabaseUpgrade => "database upgrade",
            Kind::DataRollback => "rollback --with-data",
            Kind::DataCopy => "copy-data",
            Kind::BackupPrune => "backup prune",
            Kind::BackupVerify => "backup verify",
            Kind::BackupTrial => "backup trial",
            Kind::Unknown => "unknown command",
        }
    }

    /// Returns whether the command may stop services or change their data.
    pub fn changes_data(self) -> bool {
        !matches!(self, Kind::BackupCreate | Kind::VolumeBackups) && !self.is_only_scheduled()
    }

    /// Only a node's settings decide which backups are deleted, so the API takes none of these.
    fn is_only_scheduled(self) -> bool {
        matches!(self, Kind::BackupPrune | Kind::BackupVerify | Kind::BackupTrial)
    }
}

/// The backup to read. The default is the latest.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BackupSelection {
    pub backup: Option<String>,
    pub cluster: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyKind {
    Files,
    Dump,
}

/// The way to a user's consent, before anything is destroyed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Approval {
    #[default]
    Given,
    /// The user is at this process's terminal.
    Ask,
    /// The user watches a stored operation, and has approved the plan for this backup, if any.
    Remote(Option<String>),
}

/// The fate of a volume's old directory after a move.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OldData {
    Delete,
    Keep,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VolumeBackups {
    pub volume: String,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BackupRecover {
    pub selection: BackupSelection,
    pub prefix: Option<String>,
    pub cell: Option<String>,
    pub bucket: Option<String>,
    pub into: Option<String>,
    pub application: Option<String>,
    pub service: Option<String>,
    /// Whether all lost volumes are restored, as after a rebuild of the cluster.
    pub volumes: bool,
    pub replace: bool,
    pub dry_run: bool,
    pub yes: bool,
    pub approval: Approval,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VolumeMove {
    pub volume: String,
    pub node: String,
    pub health_timeout_s: u64,
    pub old_data: OldData,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct VolumeRestore {
    /// `NAME` or `NAME/NUMBER`.
    pub volume: String,
    pub selection: BackupSelection,
    pub kind: Option<CopyKind>,
    pub replace: bool,
    /// The replica whose copy a database gets, instead of the primary's.
    pub replica: Option<u32>,
    /// The creation time of the directory that the volume had when the restore was submitted.
    pub seen_ms: Option<u64>,
    /// The moment to restore from a WAL archive, in Unix ms.
    pub time: Option<u64>,
    pub dry_run: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct VolumeRecover {
    /// The node that is down.
    pub node: String,
    pub selection: BackupSelection,
    /// In Unix ms.
    pub accept_loss_since: Option<u64>,
    pub start_empty: Vec<String>,
    /// The volumes to recover, as `NAME/NUMBER`. If there are none, it recovers all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub only: Vec<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub no_standby: bool,
    pub dry_run: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupPrune {
    /// The rules of the setting `backup-keep`.
    pub keep: String,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupTrial {
    /// Whether to try only the copies whose last trial has failed or was blocked.
    pub problems: bool,
}

/// Returns the request's application to a restore point.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DataRollback {
    /// The release, and the ID of its point.
    pub to: u64,
    pub point: u64,
    /// The newest release when the user asked. After a later one, the rollback is refused.
    pub seen: u64,
    /// The names of the volumes that keep their present data.
    pub keep: Vec<String>,
    pub dry_run: bool,
    /// Whether a team has asked. It comes from the stored operation, and never from a client.
    #[serde(skip)]
    pub is_confined: bool,
}

/// What must happen to a copy of a service's data before another environment gets it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Scrub {
    /// This shell script must succeed.
    Script(String),
    Unneeded,
}

/// Gives the request's application a scrubbed copy of another's data.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DataCopy {
    /// The application that is read.
    pub source: String,
    /// The services to copy, by their names in the Compose file. The scripts come from the submitter, who
    /// may read the source's data, and never from a spec that the target's team controls.
    pub services: BTreeMap<String, Scrub>,
    pub dry_run: bool,
}

/// A request that this version cannot carry out. Its options are kept, so that its record loses nothing.
#[derive(Clone, PartialEq, Debug)]
pub struct Unsupported {
    kind: Kind,
    options: Value,
    pub reason: String,
}

/// The work of an operation.
#[derive(Clone, PartialEq, Debug)]
pub enum Command {
    BackupCreate,
    VolumeBackups(VolumeBackups),
    BackupRecover(BackupRecover),
    VolumeMove(VolumeMove),
    VolumeRestore(VolumeRestore),
    VolumeRecover(VolumeRecover),
    DatabaseUpgrade(DatabaseUpgrade),
    DataRollback(DataRollback),
    DataCopy(DataCopy),
    BackupPrune(BackupPrune),
    BackupVerify,
    BackupTrial(BackupTrial),
    Unsupported(Unsupported),
}

impl Command {
    pub(super) fn from_wire(kind: Kind, options: Value) -> Command {
        Command::parse(kind, &options)
            .unwrap_or_else(|reason| Command::Unsupported(Unsupported { kind, options, reason }))
    }

    fn parse(kind: Kind, options: &Value) -> Result<Command, String> {
        let parsed = match kind {
            Kind::Unknown => return Err("this version cannot read the operation".into()),
            Kind::BackupCreate | Kind::BackupVerify if !options.is_null() => {
                return Err(format!("{} takes no options in this node's release", kind.command()));
            }
            Kind::BackupCreate => Ok(Command::BackupCreate),
            Kind::BackupVerify => Ok(Command::BackupVerify),
            // Serde would fill a struct from a list, and an option counts only by its name.
            _ if !options.is_object() => Err(serde::de::Error::custom("they have no names")),
            Kind::VolumeBackups => VolumeBackups::deserialize(options).map(Command::VolumeBackups),
            Kind::BackupRecover => BackupRecover::deserialize(options).map(Command::BackupRecover),
            Kind::VolumeMove => VolumeMove::deserialize(options).map(Command::VolumeMove),
            Kind::VolumeRestore => VolumeRestore::deserialize(options).map(Command::VolumeRestore),
            Kind::VolumeRecover => VolumeRecover::deserialize(options).map(Command::VolumeRecover),
            Kind::DatabaseUpgrade => {
                DatabaseUpgrade::deserialize(options).map(Command::DatabaseUpgrade)
            }
            Kind::DataRollback => DataRollback::deserialize(options).map(Command::DataRollback),
            Kind::DataCopy => DataCopy::deserialize(options).map(Command::DataCopy),
            Kind::BackupPrune => BackupPrune::deserialize(options).map(Command::BackupPrune),
            Kind::BackupTrial => BackupTrial::deserialize(options).map(Command::BackupTrial),
        };

        parsed.map_err(|e: serde_json::Error| {
            format!("nothing was changed: this node's release does not accept the options: {e}")
        })
    }

    fn options(&self) -> Value {
        match self {
            Command::BackupCreate | Command::BackupVerify => Value::Null,
            Command::VolumeBackups(options) => json!(options),
            Command::BackupRecover(options) => json!(options),
            Command::VolumeMove(options) => json!(options),
            Command::VolumeRestore(options) => json!(options),
            Command::VolumeRecover(options) => json!(options),
            Command::DatabaseUpgrade(options) => json!(options),
            Command::DataRollback(options) => json!(options),
            Command::DataCopy(options) => json!(options),
            Command::BackupPrune(options) => json!(options),
            Command::BackupTrial(options) => json!(options),
            Command::Unsupported(unsupported) => unsupported.options.clone(),
        }
    }

    pub fn kind(&self) -> Kind {
        match self {
            Command::BackupCreate => Kind::BackupCreate,
            Command::VolumeBackups(_) => Kind::VolumeBackups,
            Command::BackupRecover(_) => Kind::BackupRecover,
            Command::VolumeMove(_) => Kind::VolumeMove,
            Command::VolumeRestore(_) => Kind::VolumeRestore,
            Command::VolumeRecover(_) => Kind::VolumeRecover,
            Command::DatabaseUpgrade(_) => Kind::DatabaseUpgrade,
            Command::DataRollback(_) => Kind::DataRollback,
            Command::DataCopy(_) => Kind::DataCopy,
            Command::BackupPrune(_) => Kind::BackupPrune,
            Command::BackupVerify => Kind::BackupVerify,
            Command::BackupTrial(_) => Kind::BackupTrial,
            Command::Unsupported(unsupported) => unsupported.kind,
        }
    }
}

/// The request of the job API's method `operate`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(from = "WireRequest", into = "WireRequest")]
pub struct OperationRequest {
    /// Chosen by the client, so that a request that arrives twice takes effect once.
    pub id: String,
    /// The application whose data it concerns, unless that is the whole cluster.
    pub application: Option<String>,
    pub command: Command,
    /// Whether the command prints JSON.
    pub json: bool,
    /// The work that goes on after this move.
    pub evacuation: Option<Evacuation>,
}

/// A request as it is sent and stored.
#[derive(Serialize, Deserialize)]
struct WireRequest {
    id: String,
    kind: Kind,
    #[serde(default)]
    application: Option<String>,
    #[serde(default)]
    options: Value,
    #[serde(default)]
    json: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    evacuation: Option<Evacuation>,
}

impl From<WireRequest> for OperationRequest {
    fn from(WireRequest { id, kind, application, options, json, evacuation }: WireRequest) -> Self {
        OperationRequest {
            id,
            application,
            command: Command::from_wire(kind, options),
            json,
            evacuation,
        }
    }
}

impl From<OperationRequest> for WireRequest {
    fn from(
        OperationRequest { id, application, command, json, evacuation }: OperationRequest,
    ) -> Self {
        WireRequest {
            id,
            kind: command.kind(),
            application,
            options: command.options(),
            json,
            evacuation,
        }
    }
}

fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        Value::Object(fields) => 1 + fields.values().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

impl OperationRequest {
    pub fn kind(&self) -> Kind {
        self.command.kind()
    }

    /// Checks a request that arrives at the API.
    pub fn validate(&self) -> Result<(), String> {
        let is_hex = self.id.bytes().all(|byte| byte.is_ascii_hexdigit());
        if !is_hex || !(8..=32).contains(&self.id.len()) {
            return Err("an operation's ID must be 8 to 32 hexadecimal digits".into());
        }

        let options = self.command.options();
        if options.to_string().len() > REQUEST_BYTES_MAX {
            return Err(format!("an operation's options exceed {REQUEST_BYTES_MAX} bytes"));
        }
        if depth(&options) > OPTIONS_DEPTH_MAX {
            return Err(format!("an operation's options exceed {OPTIONS_DEPTH_MAX} levels"));
        }

        if let Command::Unsupported(unsupported) = &self.command {
            return Err(unsupported.reason.clone());
        }
        if self.kind().is_only_scheduled() {
            return Err(format!("only a node's schedule submits {}", self.kind().command()));
        }

        if let Some(evacuation) = &self.evacuation {
            let bytes = json!(evacuation).to_string().len();
            if self.kind() != Kind::VolumeMove || bytes > REQUEST_BYTES_MAX {
                return Err(format!(
                    "only a move takes an evacuation, of up to {REQUEST_BYTES_MAX} bytes"
                ));
            }
        }

        let mut names = self.application.as_deref().into_iter().chain(self.source());
        names.try_for_each(|name| synod_jobs_placement::validate_name("application", name))
    }

    /// Returns the other application whose data it reads.
    pub fn source(&self) -> Option<&str> {
        let Command::DataCopy(copy) = &self.command else { return None };
        Some(&copy.source)
    }

    /// Returns the bucket that a recovery reads, and the one that it writes.
    pub fn buckets(&self) -> Option<[&str; 2]> {
        let Command::BackupRecover(recover) = &self.command else { return None };
        let from = recover.bucket.as_deref()?;
        Some([from, recover.into.as_deref().unwrap_or(from)])
    }

    /// Returns whether the command can be confined to what a team has.
    pub fn is_for_teams(&self) -> bool {
        matches!(self.kind(), Kind::BackupCreate | Kind::VolumeBackups | Kind::VolumeRestore)
            || matches!(self.kind(), Kind::DataRollback | Kind::DataCopy)
            || self.buckets().is_some()
    }

    pub fn is_read_only(&self) -> bool {
        match &self.command {
            Command::BackupRecover(recover) => recover.dry_run,
            Command::VolumeRestore(restore) => restore.dry_run,
            Command::VolumeRecover(recover) => recover.dry_run,
            Command::DataRollback(rollback) => rollback.dry_run,
            Command::DataCopy(copy) => copy.dry_run,
            other => other.kind() == Kind::VolumeBackups,
        }
    }

    /// Returns the command with its main arguments.
    pub fn title(&self) -> String {
        let arguments: Vec<&String> = match &self.command {
            Command::VolumeBackups(list) => vec![&list.volume],
            Command::BackupRecover(recover) => {
                recover.service.iter().chain(&recover.bucket).collect()
            }
            Command::VolumeMove(relocation) => vec![&relocation.volume, &relocation.node],
            Command::VolumeRestore(restore) => vec![&restore.volume],
            Command::DatabaseUpgrade(upgrade) if upgrade.undo => {
                return format!("undo of database upgrade {}", upgrade.service);
            }
            Command::DatabaseUpgrade(upgrade) => vec![&upgrade.service, &upgrade.image.name],
            Command::VolumeRecover(recover) => vec![&recover.node],
            Command::DataCopy(copy) => {
                [&copy.source].into_iter().chain(&self.application).collect()
            }
            _ => Vec::new(),
        };

        let mut words = vec![self.kind().command()];
        words.extend(arguments.into_iter().map(String::as_str));
        words.join(" ")
    }

    fn spans_all_applications(&self) -> bool {
        self.application.is_none()
            && matches!(self.kind(), Kind::BackupRecover | Kind::VolumeRecover | Kind::Unknown)
    }

    pub(super) fn conflicts_with(&self, other: &OperationRequest) -> bool {
        let overlaps = self.application == other.application
            || self.spans_all_applications()
            || other.spans_all_applications();

        overlaps
            && self.kind().changes_data() == other.kind().changes_data()
            && !self.is_read_only()
            && !other.is_read_only()
    }
}
