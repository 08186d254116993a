//! Authentication, certificates and the sealing of secrets.

pub(crate) mod certificates;
pub(crate) mod credentials;
pub(crate) mod guard;
pub(crate) mod local_access;
#[cfg(test)]
pub(crate) mod redaction_tests;
pub(crate) mod s3_key;
pub mod sealing;
pub mod tasks;
