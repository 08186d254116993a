//! Derives the entries of the applications' histories from the transactions that change them.

mod derive;
mod runs;

pub use derive::{CERTIFICATES, Commit, TRACKED_PREFIXES, tracks};
pub use synod_jobs_records::history::*;
