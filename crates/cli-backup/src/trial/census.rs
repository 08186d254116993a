//! Tells what a dump has loaded from what the service has created at its start. It is pure.
//!
//! A *census* has a line for each table, with its number of rows, or one line for all files.

use std::collections::BTreeSet;

/// Prints the census of the directories on its input.
pub(super) const OF_FILES: &str = r#"for tool in find sort md5sum; do command -v $tool >/dev/null || exit 77; done
while IFS= read -r dir; do find "$dir" -type f -size +0c -exec md5sum {} + || exit 77; done | sort | md5sum"#;

/// What the load of a dump has done.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Effect {
    Nothing,
    /// The service's own tables are as they were, as after the dump of another database.
    OnlyOtherTables,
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
