//! The long searches over seeds and orders of events. The gate runs them after the quick level.

use crate::runner::Test;

/// The test targets that only search. They run millions of steps, so their cores are optimised.
pub const TARGETS: [&str; 4] = ["cells", "explore", "random", "seeds"];

/// The searches among other tests: the package, the target, and the start of the name.
const TESTS: &[&str] = &[
    "synod quick mutations::",
    "synod-backup lib tests::interruptions::",
    "synod-backup lib tests::protected::thirty_nights",
    "synod-call-parser it captures::fuzz",
    "synod-jobs lib model::releases::verdict::simulation::",
    "synod-jobs lib model::tests::fleet_simulation::",
    "synod-jobs lib model::tests::incremental::random_histories",
    "synod-jobs lib model::tests::releases::simulation::",
    "synod-jobs lib model::tests::sharing::recorded_ports_never_block",
    "synod-jobs lib model::tests::together::batch::",
    "synod-jobs lib model::tests::together::bugs::bugs_of_remedies",
    "synod-jobs lib model::tests::together::dumps::no_sequence",
    "synod-jobs lib model::tests::together::searches::",
    "synod-jobs-placement it random::",
    "synod-promql never_panics",
    "synod-s3 lib metadata::versioning::tests::random_operations",
];

pub fn includes(test: &Test) -> bool {
    let name = test.to_string();
    TARGETS.contains(&&*test.target) || TESTS.iter().any(|start| name.starts_with(start))
}

/// Checks that each entry of [`TESTS`] matches one of the workspace's tests.
pub fn check(tests: &[Test]) -> Result<(), String> {
    for start in TESTS {
        if !tests.iter().any(|test| test.to_string().starts_with(start)) {
            return Err(format!("xtask/src/searches.rs lists {start}, which matches no test"));
        }
    }
    Ok(())
}
