//! Compares the cost of a request with an older Synod binary.

use super::servers::Side;
use super::{Sample, build, describe_machine, load};
use std::path::Path;

/// Pairs of runs for each load.
const PAIRS: usize = 8;
const SECONDS: &str = "2";

/// `cargo xtask compare older PROGRAM`. Prints the table, and writes no page.
pub fn older(root: &Path, program: &str) -> Result<(), String> {
    let synod = build(root)?;
    let sides = [Side::Synod(synod.clone(), "raft"), Side::Synod(program.into(), "raft")];
    let mut text = format!(
        "Machine: {}.\n\n\
         - Each cluster has three nodes. A run lasts {SECONDS} s after a warm-up. There are {PAIRS} pairs of \
         runs, in the order A B B A.\n\
         - Each cell shows the median of this build, the median of the older build, and the interquartile \
         range of the pairs' ratios.\n\n\
         | workload | server CPU s per 1,000 requests | TCP segments per request | context switches per \
         request | p50 ms |\n\
         |---|---|---|---|---|\n",
        describe_machine()
    );
    for (what, clients) in [("put", "64"), ("get", "64"), ("put", "1"), ("get", "1")] {
        let mut samples: [Vec<Sample>; 2] = [Vec::new(), Vec::new()];
        for pair in 0..PAIRS {
            for which in [pair % 2, 1 - pair % 2] {
                let servers = sides[which].start(root, 3)?;
                let args = [what, "--clients", clients, "--keys", "500"];
                samples[which].push(load(&synod, &args, 3, SECONDS, &servers)?);
            }
        }
        let figures: [fn(&Sample) -> f64; 4] =
            [|s| s.cpu_s_per_1000, |s| s.segments, |s| s.switches, |s| s.p50_ms];
        let cells = figures.map(|figure| table_cell(&samples, figure)).join(" | ");
        let line = format!("| {what}, concurrency {clients} | {cells} |\n");
        eprint!("{line}");
        text += &line;
    }
    print!("{text}");
    Ok(())
}

fn table_cell([now, older]: &[Vec<Sample>; 2], figure: fn(&Sample) -> f64) -> String {
    let sorted = |mut values: Vec<f64>| {
        values.sort_by(f64::total_cmp);
        values
    };
    let median = |samples: &[Sample]| sorted(samples.iter().map(figure).collect())[PAIRS / 2];
    let ratios = sorted(now.iter().zip(older).map(|(a, b)| figure(a) / figure(b)).collect());
    let low = ratios[PAIRS / 4];
    let high = ratios[3 * PAIRS / 4 - 1];
    format!("{:.3}, {:.3} ({low:.2} to {high:.2})", median(now), median(older))
}
