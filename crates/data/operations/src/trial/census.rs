//! Tells what a dump has loaded from what the service has created at its start. It is pure.
//!
//! A *census* has a line for each table, with its number of rows. [`super::file_census`] has that of files.

use std::collections::BTreeSet;

/// What the load of a dump has done.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Effect {
    Nothing,
    /// The service's own tables are as they were, as after the dump of another database.
    OnlyOtherTables,
    /// Only files have changed that the service also changes without a load.
    OnlyBusyFiles,
    Data,
}

pub(super) fn compare(before: &str, after: &str) -> Effect {
    let [before, after] = [before, after].map(|text| BTreeSet::from_iter(text.trim().lines()));
    if after.is_subset(&before) {
        Effect::Nothing
    } else if !before.is_empty() && before.is_subset(&after) {
        Effect::OnlyOtherTables
    } else {
        Effect::Data
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_of_init_scripts_do_not_count_as_loaded() {
        let seeded = "orders 0\nplans 3\n";
        assert_eq!(compare(seeded, "plans 3\norders 0\n"), Effect::Nothing);
        assert_eq!(compare(seeded, ""), Effect::Nothing);
        assert_eq!(compare(seeded, "orders 0\nplans 3\nposts 9\n"), Effect::OnlyOtherTables);
        assert_eq!(compare(seeded, "orders 7\nplans 3\n"), Effect::Data);
        assert_eq!(compare("", "orders 7\n"), Effect::Data);
    }
}
