//! The migrations, in the order in which they run.
//!
//! To add one, append it with the next number, and raise [`Version::CURRENT`] to that number.
//!
//! - It must return [`Edit::Keep`] for a record that it has rewritten, or that it cannot decode.
//! - Nodes serve while it runs, so they must read both forms, and write only the new one.
//! - A rewritten key gets a new revision. The revisions of jobs are compared with each other, so
//!   keep the old one with [`Edit::keeping_order`].

use bytes::Bytes;
use synod_base::Version;
use synod_jobs_records::state::keys;
use synod_jobs_records::state::records::{WRITTEN_FIELD, decode, encode};
use synod_jobs_records::{history, previous};
use synod_kv_state::KeyValue;

/// A one-way change of the records under some prefixes.
pub struct Migration {
    pub number: Version,
    /// What it does, for the log.
    pub summary: &'static str,
    pub prefixes: &'static [&'static str],
    /// Gets a record whose private fields are open.
    pub edit: fn(&KeyValue) -> Edit,
}

/// What a migration does with one record.
pub enum Edit {
    Keep,
    Replace(Bytes),
    Delete,
}

impl Edit {
    /// Replaces a record. A job keeps its place in the order of the jobs' last writes, which decides
    /// which of them has last owned a volume.
    pub fn keeping_order(pair: &KeyValue, value: Vec<u8>) -> Edit {
        if !pair.key.starts_with(keys::JOBS.as_bytes()) {
            return Edit::Replace(value.into());
        }

        let marked = synod_facts::edit(&value, &|fields| {
            fields.entry(WRITTEN_FIELD).or_insert(pair.mod_revision.into());
        });
        Edit::Replace(marked.unwrap_or(value).into())
    }
}

/// The mark that all members could read encrypted objects. The cluster's version says that now.
const ENCRYPTION_MARK: &str = "synod/s3/_encryption";

pub const MIGRATIONS: &[Migration] = &[
    Migration {
        number: Version(13),
        summary: "delete the mark that all members support encryption",
        prefixes: &[ENCRYPTION_MARK],
        edit: |pair| if pair.key == ENCRYPTION_MARK.as_bytes() { Edit::Delete } else { Edit::Keep },
    },
    Migration {
        // The runner seals the specs themselves, which takes the node's key.
        number: Version::SEALED_SPECS,
        summary: "seal the variables and arguments of jobs, and remove them from the history",
        prefixes: &[history::ENTRIES],
        edit: hide_private_settings,
    },
    TYPE_RECORDS,
];

pub const TYPE_RECORDS: Migration = Migration {
    number: Version::TYPED_RECORDS,
    summary: "replace the marks in specs, tasks and grants with types",
    prefixes: previous::PREFIXES,
    edit: |pair| match previous::to_current(&pair.key, &pair.value) {
        Some(value) => Edit::keeping_order(pair, value),
        None => Edit::Keep,
    },
};

fn hide_private_settings(pair: &KeyValue) -> Edit {
    let Some(old) = decode::<history::Entry>(&pair.value) else { return Edit::Keep };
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
