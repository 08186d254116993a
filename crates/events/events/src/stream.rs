//! The kinds of events, and the labels of their streams.

use crate::Labels;
use serde::{Deserialize, Serialize};

/// The names of the labels that Synod sets.
pub mod label {
    pub const KIND: &str = "kind";
    /// Decides who may read a stream, and whose budget it uses.
    pub const APPLICATION: &str = "application";
    /// A job's name as in the metrics. The runs of a schedule have the schedule's name.
    pub const SERVICE: &str = "service";
    pub const JOB: &str = "job";
    /// `NUMBER@NODE`.
    pub const INSTANCE: &str = "instance";
    pub const NODE: &str = "node";
    pub const RELEASE: &str = "release";
    /// One start of a task, `JOB.TASK.TOKEN`.
    pub const RUN: &str = "run";
    /// `stdout` or `stderr`.
    pub const STREAM: &str = "stream";
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// A line of a program's output, or a log record that it has sent.
    Log,
    /// An error that was found in log lines, with its stack trace.
    Error,
    /// A request at a balancer.
    Request,
    /// A call from a container to a service, or several that are alike.
    Call,
    Span,
    /// Time that a task's threads have spent in one state and stack.
    Sample,
    /// The notice that events were lost before they were stored.
    Gap,
}

impl Kind {
    pub const ALL: [Kind; 7] =
        [Kind::Log, Kind::Error, Kind::Request, Kind::Call, Kind::Span, Kind::Sample, Kind::Gap];

    pub fn name(self) -> &'static str {
        match self {
            Kind::Log => "log",
            Kind::Error => "error",
            Kind::Request => "request",
            Kind::Call => "call",
            Kind::Span => "span",
            Kind::Sample => "sample",
            Kind::Gap => "gap",
        }
    }

    pub fn parse(name: &str) -> Option<Kind> {
        Kind::ALL.into_iter().find(|kind| kind.name() == name)
    }

    pub fn of(labels: &Labels) -> Option<Kind> {
        Kind::parse(labels.get(label::KIND)?)
    }

    /// Returns whether events of this kind store only fields, from which their line is made.
    pub fn has_only_fields(self) -> bool {
        matches!(self, Kind::Request | Kind::Call | Kind::Sample)
    }
}

/// Returns the number that orders streams whose events have the same time.
///
/// A run's number depends only on its name, so an error sorts where its first line does. Its stdout
/// comes just before its stderr.
pub fn stream_id(labels: &Labels) -> u64 {
    let is_stderr = labels.get(label::STREAM).is_some_and(|stream| stream == "stderr");
    let parts: Vec<&[u8]> = match labels.get(label::RUN) {
        Some(run) => vec![run.as_bytes()],
        None => {
            labels.iter().flat_map(|(name, value)| [name.as_bytes(), value.as_bytes()]).collect()
        }
    };
    synod_base::hash64(&parts) << 1 | u64::from(is_stderr)
}
