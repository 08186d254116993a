//! Reads the sentences of nodes up to version 0.4, which send no kinds.
//!
//! These phrases are copies of what those versions say. They stay as they are when a message changes.

use crate::ErrorKind;

/// The words by which older clients recognise [`ErrorKind::UnknownMethod`].
pub const UNKNOWN_METHOD: &str = "the job API has no method";
/// The words by which older clients recognise [`ErrorKind::OldMembers`].
pub const OLD_MEMBERS: &str = "these nodes must be upgraded first";
/// The refusal by which a member of any version learns that a survivor has replaced its cluster.
pub const SUPERSEDED: &str =
    "this member was removed from the cluster, which has continued from its last survivor";
/// Marks a kill in a task's record. Older nodes could not read a record with another kind of end.
pub const KILLED: &str = "killed: ";
/// The exit reason of a node that was stopped gracefully. Members of all versions exchange it as text.
pub const GRACEFUL_STOP: &str = "it was told to stop";
/// Ends the exit reason of a node that has run out of inodes.
pub const NO_INODES: &str = "its disk has no inodes left";
/// Marks a check that timed out in an instance's record, which agents and balancers of all versions share.
pub const CHECK_TIMED_OUT: &str = "no result within";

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
    if message.starts_with(UNKNOWN_METHOD) {
        ErrorKind::UnknownMethod
    } else if message.starts_with(OLD_MEMBERS) {
        ErrorKind::OldMembers
    } else {
        ErrorKind::Invalid
    }
}

/// Returns whether an instance has not started because the data of its volume is gone.
pub fn is_data_missing(error: &str, volume: &str, number: u32) -> bool {
    error.starts_with(&format!("volume {volume}/{number}: "))
        && error.contains("its data is missing, and the instance will not start")
}

/// Returns whether the stored error of an unhealthy run says that its node has killed it.
pub fn is_kill(error: &str) -> bool {
    error.starts_with(KILLED)
}

/// Returns whether a node has exited for lack of inodes.
pub fn lacked_inodes(exit_reason: &str) -> bool {
    exit_reason.ends_with(NO_INODES)
}

/// Returns whether an instance's health message is that of a check that timed out.
pub fn is_check_timeout(message: &str) -> bool {
    message.contains(CHECK_TIMED_OUT)
}

/// Returns whether an older leader's sentence is about a certificate that a user has brought.
pub fn is_own_certificate(report: &str) -> bool {
    report.ends_with("it is your own, which Synod cannot renew")
}

/// Returns whether such a sentence is about a wildcard.
pub fn is_wildcard_certificate(report: &str) -> bool {
    report.starts_with("The certificate for *.")
}

/// Returns whether a change in an older timeline is the first appearance of a service.
pub fn is_first_appearance(summary: &str, service: &str) -> bool {
    summary.split_once(' ').is_some_and(|(_, rest)| rest.starts_with(&format!("{service} is new")))
}

/// Returns whether the first line of a balancer's status page says that it serves.
pub fn balancer_serves(line: &str) -> bool {
    line.contains("is up to date")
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
