//! Compares server CPU time with an older Synod binary.

use super::servers::Side;
use super::{build, describe_machine, load, write_section};
use std::path::Path;

/// Pairs of runs for each load.
const PAIRS: usize = 20;
const SECONDS: &str = "2";

/// `cargo xtask compare older PROGRAM`.
pub fn older(root: &Path, program: &str) -> Result<(), String> {
    let synod = build(root)?;
    let sides = [Side::Synod(synod.clone(), "raft"), Side::Synod(program.into(), "raft")];
    let mut text = format!(
        "Machine: {}; load and all servers on it. Three nodes, 64 clients, {SECONDS} s a run after a warm-up, {PAIRS} pairs, \
         interleaved A B B A.\n\n\
         | load | server CPU s per 1,000: now, older (medians) | ratio in the median | middle half of the ratios | bar |\n\
         |---|---|---|---|---|\n",
        describe_machine()
    );
    for what in ["put", "get"] {
        let mut used: [Vec<f64>; 2] = [Vec::new(), Vec::new()];
        for pair in 0..PAIRS {
            for which in [pair % 2, 1 - pair % 2] {
                let servers = sides[which].start(root, 3)?;
                let seen = load(&synod, &[what], 3, SECONDS, &servers)?;
                used[which].push(seen.cpu_s_per_1000);
            }
        }
        let mut ratios: Vec<f64> =
            used[0].iter().zip(&used[1]).map(|(now, old)| now / old).collect();
        ratios.sort_by(f64::total_cmp);
        let [now, old] = used.map(|mut all| {
            all.sort_by(f64::total_cmp);
            all[PAIRS / 2]
        });
        let (low, middle, high) = (ratios[PAIRS / 4], ratios[PAIRS / 2], ratios[3 * PAIRS / 4]);
        let line = format!(
            "| {what} | {now:.4}, {old:.4} | **{middle:.2}** | {low:.2} to {high:.2} | 1.03 |\n"
        );
        eprint!("{line}");
        text += &line;
    }
    write_section(&root.join("docs/internals/performance.md"), "compare older", &text)
}
