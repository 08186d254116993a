//! Keeps the tasks' OOM scores in line with how far each exceeds its reservation or its usual use, and
//! kills the worst one when memory is nearly gone. Its measurements also give the services' peaks.

use crate::cgroups::ParentCgroup;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use synod_jobs::model::scheduling::oom::{eviction, oom_adjustments};

/// The next pass comes before tasks that allocate this fast can use up the free memory.
const BYTES_PER_MS: u64 = 2 << 20;
const INTERVAL_MS_MIN: u64 = 100;
const INTERVAL_MS_MAX: u64 = 2_000;

/// By cgroup: the adjustment that was written, and to which processes.
type Written = BTreeMap<PathBuf, (u64, String)>;

/// Runs until dropped. `total` is the memory that the node offers.
pub(crate) async fn run(cgroups: Arc<ParentCgroup>, total: u64) -> Infallible {
    let mut written = Written::new();
    loop {
        let cgroups = cgroups.clone();
        let pass = synod_task::spawn_blocking(move || adjust(&cgroups, total, &written));
        let free;
        (written, free) = pass.await.unwrap_or_default();
        let pause_ms = (free / BYTES_PER_MS).clamp(INTERVAL_MS_MIN, INTERVAL_MS_MAX);
        tokio::time::sleep(Duration::from_millis(if written.is_empty() {
            INTERVAL_MS_MAX
        } else {
            pause_ms
        }))
        .await;
    }
}

/// Returns what is written now, and the available memory.
fn adjust(cgroups: &ParentCgroup, total: u64, before: &Written) -> (Written, u64) {
    let (dirs, tasks): (Vec<_>, Vec<_>) = cgroups.memory_of_tasks().into_iter().unzip();
    let available = [crate::fingerprint::meminfo("MemAvailable:"), cgroups.available_memory()];
    let available = available.into_iter().flatten().min().unwrap_or(u64::MAX);
    if let Some(victim) = eviction(&tasks, total, available) {
        cgroups.evict(&dirs[victim]);
    }
    let mut written = Written::new();
    for (dir, adjustment) in dirs.into_iter().zip(oom_adjustments(&tasks, total)) {
        let wanted =
            (adjustment, crate::process_stats::read(dir.join("cgroup.procs")).unwrap_or_default());
        if before.get(&dir) != Some(&wanted) {
            for pid in wanted.1.lines() {
                // The process may have exited.
                let _ = std::fs::write(
                    Path::new("/proc").join(pid).join("oom_score_adj"),
                    adjustment.to_string(),
                );
            }
        }
        written.insert(dir, wanted);
    }
    (written, available)
}
