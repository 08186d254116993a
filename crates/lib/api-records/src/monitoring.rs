//! The monitor's documents: the rule files, scrape configurations and retention that the cluster stores,
//! and the dashboards of releases.

use crate::dashboard::{DASHBOARD_BYTES_MAX, Dashboard};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use synod_monitor_rules::{Language, RuleFile};

/// The prefix of the API.
pub const MONITOR_PATH: &str = "/synod/monitor/";
/// `GET` returns a [`Listing`].
pub const DOCUMENTS_PATH: &str = "/synod/monitor/documents";
/// `GET` with the fields of a [`DocumentId`], and optionally `version`, returns a [`Document`].
pub const DOCUMENT_PATH: &str = "/synod/monitor/document";
/// `GET` with an optional `application` returns its [`Document`]s without texts, newest first.
pub const HISTORY_PATH: &str = "/synod/monitor/history";
/// Takes a [`ChangeRequest`], and returns a [`ChangeResponse`].
pub const CHANGE_PATH: &str = "/synod/monitor/change";
/// `GET` returns the node's [`NodeConfig`].
pub const NODE_PATH: &str = "/synod/monitor/node";
/// `GET` returns the [`NodeReport`] of each member.
pub const NODES_PATH: &str = "/synod/monitor/nodes";

/// The prefix of the keys of the current documents. Clients cannot write below the keyring.
pub const CURRENT_KEYS: &str = "synod/keyring/monitor/current/";
/// The name of the one document of [`Kind::Retention`].
pub const RETENTION_NAME: &str = "series";

const NAME_BYTES_MAX: usize = 64;
/// Maximum size of a document of the cluster, and of an application's rule file.
pub const TEXT_BYTES_MAX: usize = 256 << 10;
const APPLICATION_TEXT_BYTES_MAX: usize = 32 << 10;
/// Maximum stored documents of the cluster.
pub const DOCUMENTS_MAX: usize = 100;
/// Maximum stored documents of an application. A release may have as many again.
pub const APPLICATION_DOCUMENTS_MAX: usize = 20;

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// Rules in Prometheus's format.
    Rules,
    /// Rules in the format of Loki's ruler.
    LogRules,
    /// `scrape_configs`, as in a file of Prometheus's `scrape_config_files`.
    Scrape,
    /// `time` and `size`, as in Prometheus's `storage.tsdb.retention`.
    Retention,
    Dashboard,
}

impl Kind {
    const ALL: [Kind; 5] =
        [Kind::Rules, Kind::LogRules, Kind::Scrape, Kind::Retention, Kind::Dashboard];

    pub fn name(self) -> &'static str {
        match self {
            Kind::Rules => "rules",
            Kind::LogRules => "log-rules",
            Kind::Scrape => "scrape",
            Kind::Retention => "retention",
            Kind::Dashboard => "dashboard",
        }
    }

    /// Returns the language of a kind of rules.
    pub fn language(self) -> Option<Language> {
        match self {
            Kind::Rules => Some(Language::PromQl),
            Kind::LogRules => Some(Language::LogQl),
            Kind::Scrape | Kind::Retention | Kind::Dashboard => None,
        }
    }
}

impl FromStr for Kind {
    type Err = String;

    fn from_str(name: &str) -> Result<Kind, String> {
        let found = Kind::ALL.into_iter().find(|kind| kind.name() == name);
        found.ok_or_else(|| format!("the kind must be {}", Kind::ALL.map(Kind::name).join(", ")))
    }
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct DocumentId {
    /// `None` for a document of the whole cluster.
    #[serde(default)]
    pub application: Option<String>,
    pub kind: Kind,
    pub name: String,
}

/// Writes `KIND/NAME`, after `APPLICATION/` if it has one. Prometheus's API shows that as a group's file.
impl fmt::Display for DocumentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(application) = &self.application {
            write!(f, "{application}/")?;
        }
        write!(f, "{}/{}", self.kind.name(), self.name)
    }
}

impl DocumentId {
    /// Reads `KIND/NAME`.
    pub fn parse(application: Option<&str>, path: &str) -> Result<DocumentId, String> {
        let (kind, name) = path.split_once('/').unwrap_or((path, ""));
        let application = application.map(str::to_owned);

        let id = DocumentId { application, kind: kind.parse()?, name: name.to_owned() };
        id.validate().map(|()| id)
    }

    pub fn validate(&self) -> Result<(), String> {
        let name = &self.name;
        let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.chars().all(is_allowed) {
            return Err(format!(
                "invalid name {name:?}: use 1 to {NAME_BYTES_MAX} lowercase letters, digits and hyphens"
            ));
        }

        match (self.kind, &self.application) {
            (Kind::Scrape | Kind::Retention, Some(_)) => {
                Err("scrape targets and the retention belong to the whole cluster".into())
            }
            (Kind::Retention, None) if name != RETENTION_NAME => {
                Err(format!("the only retention is named {RETENTION_NAME}"))
            }
            _ => Ok(()),
        }
    }

    pub fn check_size(&self, text: &str) -> Result<(), String> {
        let limit = match (self.kind, &self.application) {
            (Kind::Dashboard, _) => DASHBOARD_BYTES_MAX,
            (_, Some(_)) => APPLICATION_TEXT_BYTES_MAX,
            (_, None) => TEXT_BYTES_MAX,
        };
        match text.len() {
            bytes if bytes > limit => Err(format!("it has {bytes} bytes; the limit is {limit}")),
            _ => Ok(()),
        }
    }

    /// Parses the text of a rule file, and checks that its owner may have it.
    pub fn parse_rules(&self, text: &str) -> Result<RuleFile, String> {
        let language = self.kind.language().ok_or("this kind of document has no rules")?;
        self.check_size(text)?;

        let file = RuleFile::parse_in(text, language)
            .map_err(|errors| Vec::from_iter(errors.iter().map(ToString::to_string)).join("\n"))?;
        if self.application.is_some() {
            file.check_for_application().map_err(|error| error.to_string())?;
        }
        Ok(file)
    }
}

/// Checks the texts that come with an application's release, by `KIND/NAME`.
pub fn check_release(application: &str, texts: &BTreeMap<String, String>) -> Result<(), String> {
    if texts.len() > APPLICATION_DOCUMENTS_MAX {
        return Err(format!(
            "a release can have at most {APPLICATION_DOCUMENTS_MAX} rule files and dashboards"
        ));
    }

    let check = |path: &str, text: &str| {
        let id = DocumentId::parse(Some(application), path)?;
        if id.kind != Kind::Dashboard {
            return id.parse_rules(text).map(drop);
        }

        id.check_size(text)?;
        let encoded = Dashboard::parse(text.as_bytes()).and_then(|dashboard| dashboard.encode());
        encoded.map(drop).map_err(|error| error.to_string())
    };
    for (path, text) in texts {
        check(path, text).map_err(|reason| format!("{}: {reason}", path.escape_debug()))?;
    }
    Ok(())
}

/// One version of a document.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Document {
    #[serde(flatten)]
    pub id: DocumentId,
    /// The number of the change that has stored it. The cluster and each application count their own.
    pub version: Option<u64>,
    /// The release that has brought it instead.
    pub release: Option<u64>,
    /// Unix time, ms.
    pub at_ms: u64,
    pub user: Option<String>,
    /// Whether this entry of the history is the document's removal.
    #[serde(default)]
    pub is_removal: bool,
    /// Why it does not apply.
    pub error: Option<String>,
    /// Lists leave it out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
}

impl Document {
    /// Returns a document of which only the name is known.
    pub fn new(id: DocumentId) -> Document {
        Document {
            id,
            version: None,
            release: None,
            at_ms: 0,
            user: None,
            is_removal: false,
            error: None,
            text: None,
        }
    }
}

/// The documents that a caller may see, and what it may change.
#[derive(Serialize, Deserialize, Debug, Default)]
pub struct Listing {
    pub documents: Vec<Document>,
    /// What could not be read.
    pub warnings: Vec<String>,
    pub may_change_cluster: bool,
    /// The applications whose documents it may change.
    pub may_change: Vec<String>,
}

#[derive(Serialize, Deserialize, Clone, Debug)]
#[serde(deny_unknown_fields)]
pub struct ChangeRequest {
    pub id: DocumentId,
    pub action: Action,
    /// The request is refused unless the document has this version, or with 0 does not exist.
    #[serde(default)]
    pub seen: Option<u64>,
    /// Whether to make all checks, and change nothing.
    #[serde(default)]
    pub dry_run: bool,
    /// Without it, a retention that may delete samples is refused with the status 428.
    #[serde(default)]
    pub is_confirmed: bool,
}

impl ChangeRequest {
    pub fn new(id: DocumentId, action: Action) -> ChangeRequest {
        ChangeRequest { id, action, seen: None, dry_run: false, is_confirmed: false }
    }
}

#[derive(Serialize, Deserialize, Clone, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// Stores this text.
    Set(String),
    Remove,
}

#[derive(Serialize, Deserialize, Debug)]
pub struct ChangeResponse {
    #[serde(flatten)]
    pub id: DocumentId,
    /// The number of the change. After a dry run, it is the number that the change would have.
    pub version: u64,
    /// `false` if the document had this text already.
    pub is_changed: bool,
    /// Why it may delete samples.
    pub loss: Option<String>,
    pub warnings: Vec<String>,
}

/// How long and how much a node keeps of its series.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub struct Retention {
    pub time_ms: u64,
    /// 0 is no limit.
    pub bytes: u64,
}

impl Retention {
    /// Returns whether it deletes samples that `other` keeps.
    pub fn keeps_less_than(self, other: Retention) -> bool {
        let size = |bytes: u64| if bytes == 0 { u64::MAX } else { bytes };
        self.time_ms < other.time_ms || size(self.bytes) < size(other.bytes)
    }
}

/// What a node's monitor has from its own files and settings, and which documents it cannot use.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct NodeConfig {
    /// The digest of each rule file and scrape job, by `rule file NAME` or `scrape job NAME`.
    pub files: BTreeMap<String, String>,
    /// The retention that applies without a stored one.
    pub own_retention: Retention,
    pub retention: Retention,
    /// The reasons, by document.
    pub failures: BTreeMap<String, String>,
}

#[derive(Serialize, Deserialize, Debug)]
pub struct NodeReport {
    pub node: String,
    /// `None` if the node does not answer, or has no monitor.
    pub config: Option<NodeConfig>,
    /// The rule files and scrape jobs that it lacks, or has unlike most nodes, and the documents that it
    /// cannot use.
    pub warnings: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_may_bring_only_valid_rules_and_dashboards() {
        let rules =
            |expr: &str| format!("groups: [{{name: a, rules: [{{alert: A, expr: '{expr}'}}]}}]");
        let counted = rules(r#"count_over_time({a="b"} |= "c" [5m]) > 0"#);

        for (path, text, is_valid) in [
            ("rules/a", rules("up == 0"), true),
            ("log-rules/a", counted.clone(), true),
            ("dashboard/a", r#"{"panels": []}"#.into(), true),
            ("rules/a", counted, false),
            ("log-rules/a", rules(r#"{a="b"}"#), false),
            ("rules/../a", rules("up"), false),
            ("rules/a", "#".repeat(APPLICATION_TEXT_BYTES_MAX + 1), false),
            ("scrape/a", "scrape_configs: []".into(), false),
            ("dashboard/a", "{}".into(), false),
        ] {
            let checked = check_release("shop", &[(path.to_owned(), text)].into());
            assert_eq!(checked.is_ok(), is_valid, "{path}: {checked:?}");
        }
    }

    #[test]
    fn size_of_0_keeps_the_most() {
        let [limited, unlimited] = [1 << 40, 0].map(|bytes| Retention { time_ms: 1, bytes });

        assert!(limited.keeps_less_than(unlimited));
        assert!(!unlimited.keeps_less_than(limited));
    }
}
