//! An entry of a history, and its description.

use crate::releases::access::MAINTENANCE;
use crate::spec::private::HIDDEN;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use synod_jobs_placement::MoveReason;

/// The sender of a change, as the node has authenticated it.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct Author {
    pub is_synod: bool,
    /// `None` in a cluster without users. Synod has one only as the scheduler of a worker.
    pub user: Option<String>,
    /// The serial number of the certificate, whose end is the ID of a credential.
    pub credential: Option<String>,
    pub address: Option<String>,
}

impl Author {
    pub fn synod() -> Author {
        Author { is_synod: true, ..Author::default() }
    }

    pub fn has_name(&self) -> bool {
        self.is_synod || self.user.is_some()
    }
}

impl fmt::Display for Author {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.user, &self.address) {
            (Some(user), _) if self.is_synod => write!(f, "Synod (as {user})"),
            (None, _) if self.is_synod => f.write_str("Synod"),
            (Some(user), _) if user.starts_with("Synod") => write!(f, "the user {user}"),
            (Some(user), _) => f.write_str(user),
            (None, Some(address)) => write!(f, "someone at {address}"),
            (None, None) => f.write_str("someone"),
        }
    }
}

/// The kind of thing that has changed.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug, Default)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    Application,
    /// A release, or the start, stop, restart or removal of several services.
    Run,
    /// A service or a schedule.
    Service,
    /// A job that runs to completion.
    Job,
    Instance,
    Command,
    Route,
    Certificate,
    Secret,
    Volume,
    /// A backup, a move or a restore.
    Operation,
    #[default]
    #[serde(other)]
    Unknown,
}

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug, Default)]
#[serde(rename_all = "snake_case")]
pub enum Verb {
    Added,
    Removed,
    Started,
    Stopped,
    Restarted,
    Scaled,
    RolledBack,
    Requested,
    Cancelled,
    Succeeded,
    Failed,
    Moved,
    Restored,
    #[default]
    #[serde(other)]
    Changed,
}

/// A setting that has changed. Hidden or shortened values may look equal.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Setting {
    pub name: String,
    pub before: Option<String>,
    pub after: Option<String>,
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.name;
        match (&self.before, &self.after) {
            (Some(before), Some(after)) if before != after => {
                write!(f, "{name}: {before} -> {after}")
            }
            (None, Some(after)) => write!(f, "{name}: {after}"),
            (Some(before), None) if before == HIDDEN => write!(f, "{name}: removed"),
            (Some(before), None) => write!(f, "{name}: removed (was {before})"),
            _ => write!(f, "{name}: changed"),
        }
    }
}

/// One change of an application.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct Entry {
    pub application: String,
    pub at_ms: u64,
    pub author: Author,
    pub kind: Kind,
    pub name: String,
    pub verb: Verb,
    /// The job that it concerns, if that is only one.
    pub job: Option<String>,
    pub settings: Vec<Setting>,
    /// The number of further settings that have changed.
    pub omitted: usize,
    /// The work that it is a part of, or the reason why Synod has acted.
    pub reason: Option<String>,
    /// Set if an instance was moved because another node suits it better.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub move_reason: Option<MoveReason>,
    /// Whether a person has made it, other than by a deployment or a rollback of the application.
    pub is_manual: bool,
    /// Set for the request that has begun a run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub run: Option<RunOrigin>,
}

/// Lets the leader's later writes find the request that they carry out.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct RunOrigin {
    pub id: u64,
    /// By job: the superseded run that has asked for its step.
    pub inherited: BTreeMap<String, u64>,
    /// The superseded run that has asked for its routes and secrets.
    pub routes_from: Option<u64>,
}

impl Entry {
    pub fn new(application: &str, kind: Kind, name: &str, verb: Verb) -> Entry {
        Entry { application: application.into(), kind, name: name.into(), verb, ..Entry::default() }
    }

    fn maintenance(&self) -> Option<&Setting> {
        self.settings.iter().find(|setting| self.kind == Kind::Route && setting.name == MAINTENANCE)
    }

    /// Describes the change, without its author and settings.
    pub fn summary(&self) -> String {
        let noun = match self.kind {
            Kind::Application => "application ",
            Kind::Run | Kind::Service | Kind::Operation => "",
            Kind::Job => "job ",
            Kind::Instance => "instance ",
            Kind::Command => "a command in ",
            Kind::Route => "route ",
            Kind::Certificate => "the certificate of ",
            Kind::Secret => "secret ",
            Kind::Volume => "volume ",
            Kind::Unknown => return "an entry is damaged, or needs a newer version".into(),
        };
        let verb = match self.verb {
            Verb::Added => "was added",
            Verb::Removed => "was removed",
            Verb::Started => "was started",
            Verb::Stopped => "was stopped",
            Verb::Restarted => "was restarted",
            Verb::Scaled => "was scaled",
            Verb::RolledBack => "was rolled back",
            Verb::Requested => "was requested",
            Verb::Cancelled => "was cancelled",
            Verb::Succeeded => "has succeeded",
            Verb::Failed => "has failed",
            Verb::Moved => "was moved",
            Verb::Restored => "was restored",
            Verb::Changed => match self.maintenance() {
                Some(Setting { before: None, .. }) => "was put into maintenance",
                Some(Setting { after: None, .. }) => "was taken out of maintenance",
                _ => "was changed",
            },
        };

        let reason =
            self.move_reason.map(|reason| reason.to_string()).or_else(|| self.reason.clone());
        let reason = reason.map_or(String::new(), |reason| format!(" ({reason})"));
        format!("{noun}{} {verb}{reason}", self.name)
    }

    /// Describes each setting that has changed.
    pub fn details(&self) -> Vec<String> {
        let rest = (self.omitted > 0).then(|| format!("and {} more", self.omitted));
        let describe = |setting: &Setting| match &setting.after {
            _ if self.maintenance() != Some(setting) => setting.to_string(),
            Some(seconds) => {
                format!("maintenance: on, and visitors are told to retry after {seconds} s")
            }
            None => "maintenance: off".to_owned(),
        };
        self.settings.iter().map(describe).chain(rest).collect()
    }

    /// Returns `by AUTHOR at TIME`.
    pub fn signature(&self) -> String {
        format!("by {} at {}", self.author, synod_formats::format_timestamp(self.at_ms))
    }

    /// Returns the entry with its descriptions.
    pub fn to_json(&self) -> serde_json::Value {
        let mut json = serde_json::json!(Entry { run: None, ..self.clone() });
        json["by"] = self.author.to_string().into();
        json["summary"] = self.summary().into();
        json["details"] = self.details().into();
        json
    }
}
