//! Authentication, certificates and the sealing of secrets.

pub(crate) mod worker_guard;
pub(crate) mod certificates;
#[cfg(test)]
pub(crate) mod redaction_tests;
pub mod sealing;
pub(crate) mod s3_key;
pub(crate) mod guard;
pub(crate) mod credentials;

