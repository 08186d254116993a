//! Decides whom the kernel kills when a machine runs out of memory.
//!
//! The kernel picks the process with the highest score: its share of the memory, in thousandths,
//! plus its `oom_score_adj`. Size alone would pick a large database that keeps to its reservation
//! before many small processes that exceed theirs.

/// The adjustment of a task without a reservation. It puts tasks before servers.
const DEFAULT_ADJUSTMENT: u64 = 500;
/// The smallest adjustment, which still outweighs the size of the agent.
const LAST_ADJUSTMENT: u64 = 100;
/// The largest adjustment, which outweighs any size.
const FIRST_ADJUSTMENT: u64 = 1_000;

/// A task's memory, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct TaskMemory {
    pub reserved: u64,
    pub used: u64,
}

/// Returns the `oom_score_adj` of each task on a machine with `total` bytes.
pub fn oom_adjustments(tasks: &[TaskMemory], total: u64) -> Vec<u64> {
    let excess = |task: &TaskMemory| task.used.saturating_sub(task.reserved);
    let worst = tasks.iter().map(excess).max().filter(|excess| *excess > 0);
    let adjustment = |task: &TaskMemory| {
        let reserved_share = task.reserved.saturating_mul(1_000) / total.max(1);
        match Some(excess(task)) == worst {
            true => FIRST_ADJUSTMENT,
            false => DEFAULT_ADJUSTMENT.saturating_sub(reserved_share).max(LAST_ADJUSTMENT),
        }
    };
    tasks.iter().map(adjustment).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_furthest_over_its_reservation_goes_first() {
        let adjustments = |tasks: &[(u64, u64)]| {
            let tasks: Vec<_> =
                tasks.iter().map(|&(reserved, used)| TaskMemory { reserved, used }).collect();
            oom_adjustments(&tasks, 1_000)
        };
        assert_eq!(adjustments(&[(600, 590), (100, 120), (30, 200)]), [100, 400, 1_000]);
        assert_eq!(adjustments(&[(200, 200), (30, 10)]), [300, 470]);
    }
}
