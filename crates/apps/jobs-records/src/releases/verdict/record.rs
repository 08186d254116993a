//! The stored verdict, and its wording.

use crate::releases::Archive;
use crate::releases::archive::{prefix, read_key};
use crate::releases::points::rollback_advice;
use crate::{JobError, JobSnapshot};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::fmt;
use std::ops::Range;
use synod_formats::format_bytes;

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug, Default)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    Worse,
    NoWorse,
    #[default]
    TooLittleTraffic,
}

/// A quantity in which releases are compared, the gravest first.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Measure {
    /// The share of requests with a 5xx status.
    ServerErrors,
    /// The share of requests with a 4xx status.
    ClientErrors,
    /// The share of requests with a 3xx status.
    Redirects,
    /// The share of statements that fail.
    StatementErrors,
    /// Unexpected exits in an hour.
    Exits,
    /// The share of slots in which a stack trace is logged.
    Exceptions,
    /// A page's median latency, s.
    Latency,
    /// A statement's median latency, s.
    StatementLatency,
    StatementsPerRequest,
    /// The memory of the largest instance, bytes.
    Memory,
}

/// One measure of a service.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Subject {
    pub measure: Measure,
    /// The page or the statement's shape; empty for the whole service.
    pub part: String,
    pub job: String,
}

/// A way in which a release is worse.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
pub struct Regression {
    pub subject: Subject,
    pub before: f64,
    pub after: f64,
}

impl fmt::Display for Regression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Subject { measure, part, job } = &self.subject;
        let [before, after] = [self.before, self.after].map(|number| match measure {
            Measure::ServerErrors
            | Measure::ClientErrors
            | Measure::Redirects
            | Measure::Exceptions
            | Measure::StatementErrors => {
                format!("{:.0} %", number * 100.0)
            }
            Measure::Latency | Measure::StatementLatency => format!("{:.0} ms", number * 1e3),
            Measure::Exits | Measure::StatementsPerRequest => format!("{number:.0}"),
            Measure::Memory => format_bytes(number as u64),
        });

        let requests = if part.is_empty() { "requests" } else { part.as_str() };
        let change = match measure {
            Measure::ServerErrors => format!("{after} of {requests} get a 5xx status"),
            Measure::ClientErrors => format!("{after} of {requests} get a 4xx status"),
            Measure::StatementErrors => format!("{after} of its statements fail"),
            Measure::Redirects => format!("{after} of {requests} get a 3xx status"),
            Measure::Exceptions => format!("it logs stack traces {after} of the time"),
            Measure::Exits => format!("it exits {after} times an hour"),
            Measure::Latency | Measure::StatementLatency => format!("{part} takes {after}"),
            Measure::StatementsPerRequest => format!("it sends {after} statements per request"),
            Measure::Memory => format!("an instance uses {after} of memory"),
        };
        write!(f, "{job}: {change} (before: {before})")
    }
}

/// How a release compares with the one before it. Times are Unix time, ms.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug, Default)]
pub struct Assessment {
    pub release: u64,
    pub compared_with: u64,
    /// Why Synod does not roll a worse release back, although a service has that remedy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<String>,
    /// The time whose measurements stand for that release.
    pub baseline_ms: Range<u64>,
    /// When the leader saw that this release had succeeded.
    pub since_ms: u64,
    /// The later times that do not count, oldest first.
    pub gaps_ms: Vec<Range<u64>>,
    pub verdict: Verdict,
    /// The reasons for [`Verdict::Worse`].
    pub regressions: Vec<Regression>,
    /// When the verdict became final.
    pub ended_ms: Option<u64>,
}

impl Assessment {
    pub fn label(&self) -> &'static str {
        match (self.verdict, self.ended_ms) {
            (Verdict::Worse, _) => "worse",
            (Verdict::NoWorse, Some(_)) => "no worse",
            (Verdict::NoWorse, None) => "no worse so far",
            (Verdict::TooLittleTraffic, Some(_)) => "too little traffic",
            (Verdict::TooLittleTraffic, None) => "watching",
        }
    }

    /// Returns the headline for [`Verdict::Worse`].
    pub fn worse_summary(&self, application: &str) -> String {
        let Assessment { release, compared_with, .. } = self;
        format!("Release {release} of {application} is worse than release {compared_with}")
    }

    pub fn evidence(&self) -> Vec<String> {
        self.regressions.iter().map(Regression::to_string).collect()
    }

    /// Returns the form that commands and the console share.
    pub fn to_json(&self) -> Value {
        json!({
            "release": self.release, "compared_with": self.compared_with,
            "result": self.verdict, "is_final": self.ended_ms.is_some(), "label": self.label(),
            "regressions": self.regressions, "evidence": self.evidence(),
        })
    }
}

pub fn key(application: &str, number: u64) -> String {
    format!("{}verdict/{number}", prefix(application))
}

impl Archive<'_> {
    /// Reads a release's assessment, with the revision of its last write.
    pub fn assessment(&self, number: u64) -> Result<Option<(Assessment, i64)>, JobError> {
        let key = key(self.application, number);
        let Some(entry) = read_key(self.read, &key)? else { return Ok(None) };

        Ok(Some((synod_facts::decode(key.as_bytes(), &entry.value)?, entry.modified)))
    }
}

/// Returns whether a service has got another spec, so that the release is no longer what runs.
pub fn is_changed_since(jobs: &JobSnapshot, application: &str, since_ms: u64) -> bool {
    let services = jobs.jobs_of(application).filter(|record| record.job.is_service);
    let mut origins = services.filter_map(|record| record.rollout.origin.as_ref());
    origins.any(|origin| origin.at_ms > since_ms)
}

/// Advises on a release if it is worse, and nobody has replaced it or any of its services.
pub fn remedy_if_worse(
    jobs: &JobSnapshot,
    application: &str,
    assessment: &Assessment,
) -> Option<String> {
    let run = jobs.targets.get(application)?.record.release.as_ref()?;
    if assessment.verdict != Verdict::Worse
        || assessment.release != run.number()
        || is_changed_since(jobs, application, assessment.since_ms)
    {
        return None;
    }

    let before = assessment.compared_with;
    let refusal = assessment.obstacle.as_ref().map_or(String::new(), |obstacle| {
        format!("Synod does not roll the release back by itself, because {obstacle}; ")
    });
    Some(match run.returns_to {
        // Someone had a reason to leave the release before.
        Some(_) => "this release is itself a rollback: check that its code fits the data, or deploy a corrected release".to_owned(),
        None => format!(
            "{refusal}deploy a corrected release, or return to release {before} with {}",
            rollback_advice(&jobs.offers, &jobs.targets, application, before)
        ),
    })
}
