//! `synod job trial`: benchmarks placement speed and cluster utilization.

use crate::client::{ConnectArgs, table};
use clap::Args;
use std::time::Instant;
use synod_base::Rng;
use synod_jobs_placement::benchmark::{POLICIES, Utilization, fill, nodes, task, tasks_for};
use synod_jobs_placement::{ClusterState, plan};

/// Demand as a percentage of capacity. Oversubscribing shows how much can be allocated.
const DEMAND_PERCENT: u64 = 130;

/// Arguments of `synod job trial`.
#[derive(Args)]
pub(super) struct TrialArgs {
    /// Number of simulated nodes
    #[arg(long, default_value_t = 1_500, value_name = "COUNT")]
    nodes: usize,
    /// Number of pending tasks
    #[arg(long, default_value_t = 8_000, value_name = "COUNT")]
    tasks: u64,
    /// Number of simulated clusters to fill; the table shows the mean
    #[arg(long, default_value_t = 3, value_name = "COUNT")]
    seeds: u64,
}

impl TrialArgs {
    pub fn run(&self, connect: &ConnectArgs) {
        let rng = &mut Rng::new(0);
        let mut state = ClusterState { offers: nodes(self.nodes, rng), ..ClusterState::default() };
        state.pending = (0..self.tasks).map(|number| task(number, rng)).collect();
        let started = Instant::now();
        let placed = plan(&state, usize::MAX).placements.len();
        let seconds = started.elapsed().as_secs_f64();
        let rate = placed as f64 / seconds.max(1e-9);
        if !connect.is_json() {
            println!(
                "{placed} of {} tasks were placed on {} nodes in {seconds:.3} s: {rate:.0} a \
                 second",
                self.tasks, self.nodes
            );
            println!("\nGPUs allocated when demand is {DEMAND_PERCENT} % of capacity:");
        }
        let mut rows = Vec::new();
        for (rule, name) in POLICIES {
            let results = (1..=self.seeds.max(1)).map(|seed| {
                let rng = &mut Rng::new(seed);
                let mut state =
                    ClusterState { offers: nodes(self.nodes, rng), ..ClusterState::default() };
                state.pending = tasks_for(&state, DEMAND_PERCENT, rng);
                fill(&state, rule, rng)
            });
            let results: Vec<Utilization> = results.collect();
            let mean = |metric: fn(&Utilization) -> f64| {
                results.iter().map(metric).sum::<f64>() / results.len() as f64
            };
            rows.push((name, mean(|filled| filled.gpus), mean(|filled| filled.cores)));
        }
        if connect.is_json() {
            let filled = rows.iter().map(|(name, gpus, cores)| {
                serde_json::json!({ "rule": name, "gpus_percent": gpus, "cores_percent": cores })
            });
            let json = serde_json::json!({
                "nodes": self.nodes, "tasks": self.tasks, "placed": placed,
                "seconds": seconds, "placed_per_second": rate, "filled": Vec::from_iter(filled),
            });
            return println!("{json}");
        }
        let row = |(name, gpus, cores): &(&str, f64, f64)| {
            [(*name).to_owned(), format!("{gpus:.1} % of GPUs"), format!("{cores:.1} % of cores")]
        };
        table::print(["rule", "GPUs", "cores"], rows.iter().map(row));
    }
}
