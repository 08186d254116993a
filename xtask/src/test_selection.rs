//! Selects the tests relevant to a crate. `cargo xtask test -p CRATE` runs those listed in the
//! table in `docs/internals/testing.md`.

use crate::levels;
use crate::runner::{ALL_TARGETS, OPTIMIZED, Runner, discover};
use std::collections::BTreeSet;
use std::path::Path;

const PAGE: &str = "docs/internals/testing.md";
/// The table's header line.
const TABLE_HEADER: &str = "| change in | other crates to test | suites of real processes |";

/// A row of the table.
struct Row {
    changed: Vec<String>,
    crates: Vec<String>,
    suites: Vec<String>,
}

fn cell_names(cell: &str) -> Vec<String> {
    cell.split(['`', ' ', ',']).filter(|word| !word.is_empty()).map(str::to_owned).collect()
}

fn parse_rows(page: &str) -> Vec<Row> {
    let table = page.lines().skip_while(|line| *line != TABLE_HEADER).skip(2);
    let row = |line: &str| {
        let mut cells = line.trim_matches('|').split('|').map(cell_names);
        let mut cell = || cells.next().unwrap_or_default();
        Row { changed: cell(), crates: cell(), suites: cell() }
    };
    table.take_while(|line| line.starts_with('|')).map(row).collect()
}

fn read(root: &Path) -> Result<Vec<Row>, String> {
    let page = std::fs::read_to_string(root.join(PAGE)).map_err(|e| format!("{PAGE}: {e}"))?;
    Ok(parse_rows(&page))
}

/// Checks that each crate is in exactly one row and that all named crates and suites exist.
pub fn check(root: &Path, found: &mut Vec<String>) -> Result<(), String> {
    let rows = read(root)?;
    let existing: BTreeSet<String> = crate::tidy::crate_dirs(root)?.into_keys().collect();
    for name in &existing {
        let count = rows.iter().filter(|row| row.changed.contains(name)).count();
        if count != 1 {
            found.push(format!(
                "{PAGE}: the crate {name} stands in {count} rows of the table of tests"
            ));
        }
    }
    let names = rows.iter().flat_map(|row| row.changed.iter().chain(&row.crates));
    for name in names.filter(|name| !existing.contains(*name)) {
        found.push(format!("{PAGE}: there is no crate {name}"));
    }
    let suites = root.join("crates/synod/tests/cluster");
    for name in rows.iter().flat_map(|row| &row.suites) {
        if !suites.join(format!("{name}.rs")).exists() {
            found.push(format!("{PAGE}: there is no suite {name}"));
        }
    }
    Ok(())
}

/// `cargo xtask test -p CRATE`.
pub fn run(root: &Path, name: &str) -> Result<(), String> {
    let name = name.trim_start_matches("synod-");
    let rows = read(root)?;
    let row = rows.iter().find(|row| row.changed.iter().any(|one| one == name));
    let row = row.ok_or_else(|| format!("there is no crate {name}: {PAGE} lists them"))?;
    let crates = row.crates.iter().map(String::as_str).chain([name]);
    let package = |name| if name == "synod" { "synod".into() } else { format!("synod-{name}") };
    let packages: BTreeSet<String> = crates.map(package).collect();
    // With these two, dependencies have the features of a workspace build, and are not rebuilt.
    let built = packages.iter().map(String::as_str).chain(["synod", "synod-testkit"]);
    let selection: Vec<&str> =
        built.flat_map(|name| ["-p", name]).chain(ALL_TARGETS).chain([OPTIMIZED]).collect();
    crate::peers::quick(root)?;
    let mut tests = discover(root, &selection)?;
    tests.retain(|test| packages.contains(&test.package) && levels::is_quick(test));
    Runner::default().run(&tests)?;
    let suites: Vec<String> = row.suites.iter().map(|suite| format!("{suite}::")).collect();
    match suites.is_empty() {
        true => Ok(()),
        false => levels::cluster(&suites.iter().map(String::as_str).collect::<Vec<_>>()),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn parses_the_test_selection_table() {
        let page = format!(
            "# Tests\n\n{}\n|---|---|---|\n| `a`, `b` | `c` | `x`, `y` |\n| `d` | | |\n\nmore",
            super::TABLE_HEADER
        );
        let rows = super::parse_rows(&page);
        assert_eq!(rows.len(), 2);
        assert_eq!(
            (&rows[0].changed[..], &rows[0].suites[..]),
            (&["a".into(), "b".into()][..], &["x".into(), "y".into()][..])
        );
        assert!(rows[1].crates.is_empty() && rows[1].suites.is_empty());
    }
}
