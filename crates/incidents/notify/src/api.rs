//! The paths and messages of `synod notify`, which needs the role `root`, of `synod silence`, of
//! `synod incidents` and of `synod errors`.

use crate::{ErrorState, Format, Matchers, Muting, Silence};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// `GET` returns a list of [`ReceiverInfo`].
pub const RECEIVERS_PATH: &str = "/synod/notify";
/// Takes an [`AddRequest`], and returns an [`AddResponse`].
pub const ADD_PATH: &str = "/synod/notify/add";
/// Takes a [`NameRequest`].
pub const TEST_PATH: &str = "/synod/notify/test";
/// Takes a [`NameRequest`].
pub const REMOVE_PATH: &str = "/synod/notify/remove";
/// `GET` returns the node's [`crate::NodeReport`], for the other members.
pub const REPORT_PATH: &str = "/synod/notify/report";
/// `GET` returns a list of the active [`Silence`]s that the caller may see.
pub const SILENCES_PATH: &str = "/synod/silences";
/// Takes a [`SilenceRequest`], and returns a [`SilenceResponse`].
pub const SILENCE_ADD_PATH: &str = "/synod/silences/add";
/// Takes an [`IdRequest`].
pub const SILENCE_REMOVE_PATH: &str = "/synod/silences/remove";
/// `GET` returns the [`IncidentInfo`]s that the caller may see, newest first. With `?since=MS`, it
/// leaves out those that had ended before that time. With `?id=ID`, it returns at most that one.
pub const INCIDENTS_PATH: &str = "/synod/incident-records";
/// `GET` returns the [`Problems`] that the caller may see.
pub const PROBLEMS_PATH: &str = "/synod/problems";
/// `GET` returns the [`ErrorInfo`]s that the caller may see.
pub const ERRORS_PATH: &str = "/synod/error-records";
/// Takes an [`IgnoreRequest`].
pub const IGNORE_PATH: &str = "/synod/error-records/ignore";
/// How long a node waits for a receiver's response, s.
pub const SEND_TIMEOUT_S: u64 = 10;

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddRequest {
    pub name: String,
    pub url: String,
    /// The default depends on the URL's host.
    pub format: Option<Format>,
    pub application: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub console_url: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub period_s: Option<u64>,
    /// Whether it gets the weekly report.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub weekly: bool,
    /// Whether to store the receiver without sending it a test message first.
    #[serde(default)]
    pub skip_test: bool,
}

#[derive(Serialize, Deserialize)]
pub struct AddResponse {
    #[serde(flatten)]
    pub receiver: ReceiverInfo,
    /// `false` if the same receiver already existed.
    pub added: bool,
    pub warnings: Vec<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NameRequest {
    pub name: String,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SilenceRequest {
    /// A service may be given as `APPLICATION/SERVICE`.
    pub matchers: Matchers,
    pub duration_s: u64,
    #[serde(default)]
    pub comment: String,
    /// The author to record if the caller is not a user.
    #[serde(default)]
    pub author: String,
}

#[derive(Serialize, Deserialize)]
pub struct SilenceResponse {
    #[serde(flatten)]
    pub silence: Silence,
    pub warnings: Vec<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IdRequest {
    pub id: String,
}

/// The part of a receiver that is not secret. One that cannot be unsealed has only a name and an
/// error.
#[derive(Serialize, Deserialize, Default)]
pub struct ReceiverInfo {
    pub name: String,
    pub format: Option<Format>,
    pub host: Option<String>,
    pub application: Option<String>,
    pub console_url: Option<String>,
    /// The period of a heartbeat.
    pub period_s: Option<u64>,
    /// Whether it gets the weekly report.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub weekly: bool,
    /// The titles of the problems that it was told about, and that are not resolved.
    pub firing: Vec<String>,
    /// Why the last message was not delivered.
    pub error: Option<String>,
}

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "lowercase")]
pub enum IncidentState {
    Open,
    Resolved,
    /// It was closed, although no recovery was observed.
    Lapsed,
    /// It happened at one moment, as a rollback does.
    Event,
    /// It is open, and neither its symptoms nor its recovery can be observed.
    #[serde(other)]
    Unknown,
}

/// An incident in its worst state, as the caller may see it.
#[derive(Serialize, Deserialize, Debug)]
pub struct IncidentInfo {
    pub id: String,
    pub state: IncidentState,
    /// How it has ended, if its record says so.
    pub ending: Option<crate::Ending>,
    /// A sentence about a state that is neither harm nor recovery, or an empty string.
    #[serde(default)]
    pub state_note: String,
    /// Its start and its end; Unix time, ms.
    pub since_ms: u64,
    pub until_ms: Option<u64>,
    /// The keys of all its harms. The first is the `subject` of its notifications.
    pub harms: Vec<String>,
    pub cause: String,
    pub application: String,
    pub service: String,
    pub machine: String,
    /// The latest guess at the origin.
    pub origin: String,
    pub title: String,
    pub details: Vec<String>,
    pub output: String,
    pub remedy: String,
    /// Set while it is open and a silence holds back its messages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silenced: Option<Muting>,
}

/// The most urgent comes first.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[serde(rename_all = "lowercase")]
pub enum ProblemState {
    /// An incident that no alert's row stands for.
    Open,
    Firing,
    /// An incident whose symptoms have ceased or cannot be read, and that has not been seen to recover.
    Unknown,
    Pending,
}

/// A row of the list of alerts and open incidents.
#[derive(Serialize, Deserialize, Debug)]
pub struct Problem {
    pub state: ProblemState,
    /// The name of the alert, or the incident's cause.
    pub cause: String,
    pub title: String,
    pub advice: String,
    /// Unix time, ms.
    pub since_ms: u64,
    /// The ID of its incident. An alert has one once it has been told.
    pub incident: Option<String>,
    /// The labels of an alert, and the members that have it.
    pub labels: BTreeMap<String, String>,
    pub nodes: Vec<String>,
    /// What a silence of this row matches.
    pub matchers: Matchers,
    pub silenced: Option<Muting>,
}

#[derive(Serialize, Deserialize, Debug)]
pub struct Problems {
    /// The silenced ones come last.
    pub problems: Vec<Problem>,
    /// What may be missing.
    pub warnings: Vec<String>,
}

/// A group of errors that the cluster remembers.
#[derive(Serialize, Deserialize, Debug)]
pub struct ErrorInfo {
    /// The job's full name.
    pub service: String,
    pub id: String,
    pub state: ErrorState,
    /// Unix time, ms.
    pub first_ms: u64,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IgnoreRequest {
    pub service: String,
    pub id: String,
    pub is_ignored: bool,
}
