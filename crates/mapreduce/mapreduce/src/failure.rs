//! Failures of task attempts.

use crate::TaskId;
use serde::{Deserialize, Serialize};

/// The input line on which a program failed.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct BadRecord {
    /// The start of the line.
    pub text: String,
    /// The 1-based line number in the program's input.
    pub line: u64,
}

/// The details of a program's failure.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct ProgramFailure {
    /// `mapper`, `combiner` or `reducer`.
    pub role: String,
    /// The command line.
    pub command: Vec<String>,
    /// The exit status, such as `exit code 3`.
    #[serde(rename = "end")]
    pub exit_reason: String,
    /// The last lines of its stderr.
    pub stderr: Vec<String>,
    /// The bytes of input it was given.
    #[serde(rename = "fed")]
    pub bytes_fed: u64,
    /// The line on which it failed, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub record: Option<BadRecord>,
}

/// The cause of a failed attempt.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
#[serde(tag = "why", rename_all = "snake_case")]
pub enum FailureCause {
    /// One of the job's programs failed.
    Program(Box<ProgramFailure>),
    /// A map's output is missing or corrupt.
    Lost {
        /// The map's number.
        map: u32,
        /// The error message.
        error: String,
    },
    /// A permanent error, which a retry would hit too.
    Final {
        /// The error message.
        error: String,
    },
    /// A retryable error, such as a full disk or a lost node.
    Other {
        /// The error message.
        error: String,
    },
}

/// A failed attempt.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct TaskFailure {
    pub task: TaskId,
    /// The attempt's number.
    pub attempt: u32,
    pub cause: FailureCause,
}

impl TaskFailure {
    /// Returns the number of the input line on which the mapper or reducer failed, if known.
    pub fn bad_line(&self) -> Option<u64> {
        match &self.cause {
            FailureCause::Program(program_failure) if program_failure.role != "combiner" => {
                program_failure.record.as_ref().map(|record| record.line)
            }
            _ => None,
        }
    }

    /// Returns whether both attempts failed the same way on the same line, so a retry would fail
    /// too.
    pub(crate) fn repeats(&self, previous: &TaskFailure) -> bool {
        match (&self.cause, &previous.cause) {
            (FailureCause::Program(now), FailureCause::Program(previous)) => {
                now.record.is_some()
                    && now.record == previous.record
                    && now.exit_reason == previous.exit_reason
            }
            _ => false,
        }
    }
}
