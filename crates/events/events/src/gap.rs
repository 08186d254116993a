//! What an answer lacks.

use crate::{Block, Event, Kind, Labels, Row, label, nanos};
use serde::{Deserialize, Serialize};
use std::fmt;
use synod_formats::format_timestamp_ms;

/// How long after its last lines a machine may be found lost, ms.
const LOSS_DELAY_MS: u64 = 600_000;

/// Events that were lost before they reached the store. They are the fields of a [`Kind::Gap`].
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Dropped {
    /// Their kind.
    pub missing: Kind,
    /// The time after which they happened, or 0 if that is unknown.
    pub from_ms: u64,
    pub until_ms: u64,
    /// For log lines their bytes, and otherwise their number. It is 0 if that is unknown.
    pub amount: u64,
}

impl Dropped {
    /// Returns the notice for a stream, at a position of its source.
    pub fn to_block(&self, labels: Labels, source: &str, position: u64) -> Block {
        let fields = serde_json::to_string(self).expect("a notice has only plain fields");

        let mut block = Block::new(Kind::Gap, labels);
        block.source = source.to_owned();
        block.push(Row {
            time_ns: nanos(self.until_ms),
            position,
            fields: &fields,
            ..Row::default()
        });
        block
    }
}

/// A reason why an answer may lack events.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(tag = "cause", rename_all = "snake_case")]
pub enum Gap {
    /// A node does not answer.
    Unreachable { node: String },
    /// A machine that runs a selected service is lost, and may not have sent its last lines.
    MachineLost { node: String, at_ms: u64 },
    /// The time range begins before the retention.
    Retention { before_ms: u64, days: u64 },
    /// An application's oldest events of a kind were deleted to stay within a budget.
    Budget { application: String, kind: Kind, before_ms: u64 },
    Dropped {
        service: String,
        #[serde(flatten)]
        dropped: Dropped,
    },
    /// Stored events cannot be read.
    Unreadable { reason: String },
    /// The lines of the log archive are not converted to events yet.
    Converting,
}

impl Gap {
    /// Reads a notice of [`Kind::Gap`].
    pub fn from_event(event: &Event) -> Option<Gap> {
        let dropped = serde_json::from_str(&event.fields).ok()?;
        Some(Gap::Dropped { service: event.label(label::SERVICE).to_owned(), dropped })
    }

    /// Returns whether it matters for the events from `since_ms` and before `until_ms`.
    pub fn affects(&self, since_ms: u64, until_ms: u64) -> bool {
        match self {
            Gap::Retention { before_ms, .. } | Gap::Budget { before_ms, .. } => {
                since_ms < *before_ms
            }
            Gap::Dropped { dropped, .. } => {
                dropped.until_ms >= since_ms && dropped.from_ms < until_ms
            }
            Gap::MachineLost { at_ms, .. } => {
                since_ms <= *at_ms && until_ms > at_ms.saturating_sub(LOSS_DELAY_MS)
            }
            _ => true,
        }
    }

    /// Takes in a later gap if it has the same cause, and returns whether it did.
    pub fn absorb(&mut self, later: &Gap) -> bool {
        match (&mut *self, later) {
            (Gap::Dropped { service, dropped }, Gap::Dropped { service: other, dropped: more })
                if service == other && dropped.missing == more.missing =>
            {
                dropped.until_ms = more.until_ms.max(dropped.until_ms);
                dropped.amount += more.amount;
            }
            (
                Gap::Budget { application, kind, before_ms },
                Gap::Budget { application: other, kind: other_kind, before_ms: later_ms },
            ) if application == other && kind == other_kind => {
                *before_ms = *later_ms;
            }
            (Gap::MachineLost { node, .. }, Gap::MachineLost { node: other, .. }) => {
                return node == other;
            }
            (Gap::Unreadable { .. }, Gap::Unreadable { .. }) => {}
            _ => return false,
        }
        true
    }
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Gap::Unreachable { node } => write!(
                f,
                "the node {node} does not answer, so the last events that it received may be missing"
            ),
            Gap::MachineLost { node, .. } => {
                write!(f, "the machine {node} is lost, so its last lines may be missing")
            }
            Gap::Retention { before_ms, days } => write!(
                f,
                "events before {} are gone, because the retention is {days} days (job-log-days)",
                format_timestamp_ms(*before_ms)
            ),
            Gap::Budget { application, kind, before_ms } => write!(
                f,
                "{} events of {application} before {} were deleted to stay within its quota or job-log-bytes",
                kind.name(),
                format_timestamp_ms(*before_ms)
            ),
            Gap::Dropped { service, dropped } => {
                let Dropped { missing, until_ms, amount, .. } = dropped;
                let unit = match missing {
                    Kind::Log => "bytes of output".to_owned(),
                    kind => format!("{}s", kind.name()),
                };
                let until = format_timestamp_ms(*until_ms);
                let amount = if *amount == 0 { "some".into() } else { amount.to_string() };
                write!(f, "{amount} {unit} of {service} before {until} could not be stored in time")
            }
            Gap::Unreadable { reason } => write!(f, "some stored events cannot be read: {reason}"),
            Gap::Converting => f.write_str(
                "lines from before the upgrade are missing until the cluster has converted them",
            ),
        }
    }
}

/// A gap with its description, for readers that do not know its cause.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GapReport {
    #[serde(flatten)]
    pub gap: Gap,
    pub message: String,
}

impl From<Gap> for GapReport {
    fn from(gap: Gap) -> GapReport {
        GapReport { message: gap.to_string(), gap }
    }
}
