//! Reads the sentences of nodes up to version 0.4, which send no kinds.
//!
//! These phrases are copies of what those versions say. They stay as they are when a message changes.

use crate::ErrorKind;

const DEADLINE_EXCEEDED: i32 = 4;
const NOT_FOUND: i32 = 5;
const ALREADY_EXISTS: i32 = 6;
const FAILED_PRECONDITION: i32 = 9;

const STATUSES: [(i32, &str, ErrorKind); 10] = [
    (DEADLINE_EXCEEDED, "nothing was written", ErrorKind::FileCached),
    (FAILED_PRECONDITION, "sequencer is stale", ErrorKind::StaleSequencer),
    (FAILED_PRECONDITION, "is no candidate", ErrorKind::NoCandidate),
    (FAILED_PRECONDITION, "is of generation", ErrorKind::FileChanged),
    (FAILED_PRECONDITION, "ask for parents", ErrorKind::NoParent),
    (FAILED_PRECONDITION, "needs a sealed cluster", ErrorKind::NotSealed),
    (ALREADY_EXISTS, "is of generation", ErrorKind::FileChanged),
    (ALREADY_EXISTS, "cannot be registered", ErrorKind::InstanceTaken),
    (NOT_FOUND, "there is no session", ErrorKind::SessionOver),
    (NOT_FOUND, "there is no node", ErrorKind::NoFile),
];

/// Returns the kind of a gRPC status.
pub fn status_kind(code: i32, message: &str) -> ErrorKind {
    // Users choose the names between the quotes.
    let before = message.split('"').next().unwrap_or_default();
    let after = message.rsplit('"').next().unwrap_or_default();

    for (known, phrase, kind) in STATUSES {
        if known == code && (before.contains(phrase) || after.contains(phrase)) {
            return kind;
        }
    }
    ErrorKind::Other
}

/// Returns the kind of an error that the job API calls `invalid`.
pub fn job_api_kind(message: &str) -> ErrorKind {
    if message.starts_with("the job API has no method") {
        ErrorKind::UnknownMethod
    } else if message.starts_with("these nodes must be upgraded first") {
        ErrorKind::OldMembers
    } else {
        ErrorKind::Invalid
    }
}

/// Returns the backup's ID in the error with which a recovery asks for approval.
pub fn unapproved_backup(error: &str) -> Option<&str> {
    let words = "nothing was changed, because the user must first approve the plan for backup ";
    error.strip_prefix(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_name_does_not_choose_the_kind() {
        let missing = r#"there is no node "/there is no session""#;
        assert_eq!(status_kind(NOT_FOUND, missing), ErrorKind::NoFile);

        let changed = r#"node "/needs a sealed cluster" is of generation 3"#;
        assert_eq!(status_kind(FAILED_PRECONDITION, changed), ErrorKind::FileChanged);
        assert_eq!(status_kind(NOT_FOUND, changed), ErrorKind::Other);
    }
}
