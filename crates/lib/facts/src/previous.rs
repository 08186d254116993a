//! The sentences that nodes of the previous version exchange and store in place of typed facts.
//!
//! They stay as they are when a message changes.

/// The refusal by which a member learns that a survivor has replaced its cluster.
pub const SUPERSEDED: &str =
    "this member was removed from the cluster, which has continued from its last survivor";
/// The exit reason of a node that was stopped gracefully. Members exchange it as text.
pub const GRACEFUL_STOP: &str = "it was told to stop";
/// Ends the exit reason of a node that has run out of inodes.
pub const NO_INODES: &str = "its disk has no inodes left";
/// Marks a check that timed out in an instance's record, which agents and balancers share.
pub const CHECK_TIMED_OUT: &str = "no result within";

/// Returns whether a node has exited for lack of inodes.
pub fn lacked_inodes(exit_reason: &str) -> bool {
    exit_reason.ends_with(NO_INODES)
}

/// Returns whether an instance's health message is that of a check that timed out.
pub fn is_check_timeout(message: &str) -> bool {
    message.contains(CHECK_TIMED_OUT)
}
