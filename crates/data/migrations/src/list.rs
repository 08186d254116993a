//! The migrations, in the order in which they run.
//!
//! To add one, append it with the next number, and raise [`Version::CURRENT`] to that number.
//!
//! - It must return [`Edit::Keep`] for a record that it has rewritten, or that it cannot decode.
//! - Nodes serve while it runs, so they must read both forms, and write only the new one.
//! - A rewritten key gets a new revision. The revisions of jobs are compared with each other, so
//!   keep the old one as `sealing.rs` does.

use bytes::Bytes;
use synod_base::Version;
use synod_jobs_records::history;
use synod_jobs_records::state::records::{decode, encode};

/// A one-way change of the records under a prefix.
pub struct Migration {
    pub number: Version,
    /// What it does, for the log.
    pub summary: &'static str,
    pub prefix: &'static str,
    /// Gets a record's key and value.
    pub edit: fn(&[u8], &[u8]) -> Edit,
}

/// What a migration does with one record.
pub enum Edit {
    Keep,
    Replace(Bytes),
    Delete,
}

/// The mark that all members could read encrypted objects. The cluster's version says that now.
const ENCRYPTION_MARK: &str = "synod/s3/_encryption";

pub const MIGRATIONS: &[Migration] = &[
    Migration {
        number: Version(13),
        summary: "delete the mark that all members support encryption",
        prefix: ENCRYPTION_MARK,
        edit: |key, _| if key == ENCRYPTION_MARK.as_bytes() { Edit::Delete } else { Edit::Keep },
    },
    Migration {
        // The runner seals the specs themselves, which takes the node's key.
        number: Version::SEALED_SPECS,
        summary: "seal the variables and arguments of jobs, and remove them from the history",
        prefix: history::ENTRIES,
        edit: hide_private_settings,
    },
];

fn hide_private_settings(_: &[u8], value: &[u8]) -> Edit {
    let Some(old) = decode::<history::Entry>(value) else { return Edit::Keep };
    let mut new = old.clone();
    new.settings = new.settings.into_iter().map(history::Setting::without_private_values).collect();

    if new == old { Edit::Keep } else { Edit::Replace(encode(&new)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_lead_from_an_unrecorded_version_to_the_current_one() {
        let numbers = MIGRATIONS.iter().map(|migration| migration.number.0);
        assert!(numbers.eq(Version::UNRECORDED.0 + 1..=Version::CURRENT.0));
    }
}
