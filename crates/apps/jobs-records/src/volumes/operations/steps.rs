//! The steps that an operation has stored, from which a later attempt resumes.

use super::Wait;
use crate::volumes::sequence::SequenceState;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The line with which a member tells its process that the last step is durable.
pub const STEP_STORED: &str = "stored";

/// The result of one part of a recovery.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PartCounts {
    pub recovered: u64,
    pub existing: u64,
    pub skipped: u64,
}

/// The keys, objects or routes that a recovery is about to write. It has handled all earlier ones.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Batch {
    /// The number of earlier items, and their results.
    pub first: u64,
    pub counts: PartCounts,
    /// A number for each item, which changes whenever the item is written.
    pub versions: Vec<u64>,
}

/// A fact that must be durable before an operation goes on. Storing it twice changes nothing.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// The backup that all attempts read, even if a newer one appears.
    Backup(String),
    /// The user must approve the plan for this backup. The operation then fails without a change.
    Unapproved(String),
    /// The stored steps keep a later attempt of this recovery from overwriting newer data.
    Resumable,
    /// A part of a recovery, such as its routes, is complete.
    Part { name: String, counts: PartCounts },
    /// It replaces the batch before it.
    Batch(Batch),
    /// The sequence of the volume `NAME/NUMBER` has reached this state.
    Volume { label: String, sequence: Box<SequenceState> },
}

/// A message from an operation's process to its member.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Report {
    Step(Step),
    Wait(Option<Wait>),
}

/// The sum of an operation's [`Step`]s.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Steps {
    /// Whether an earlier attempt may have done more than is stored here.
    pub has_gap: bool,
    pub backup: Option<String>,
    pub unapproved: Option<String>,
    pub is_resumable: bool,
    pub batch: Option<Batch>,
    pub parts: BTreeMap<String, PartCounts>,
    pub volumes: BTreeMap<String, SequenceState>,
}

impl Steps {
    pub fn is_empty(&self) -> bool {
        *self == Steps::default()
    }

    pub fn apply(&mut self, step: Step) {
        match step {
            Step::Backup(id) => self.backup = Some(id),
            Step::Unapproved(id) => self.unapproved = Some(id),
            Step::Batch(batch) => self.batch = Some(batch),
            Step::Resumable => self.is_resumable = true,
            Step::Part { name, counts } => {
                self.parts.insert(name, counts);
            }
            Step::Volume { label, sequence } => {
                self.volumes.insert(label, *sequence);
            }
        }
    }
}
