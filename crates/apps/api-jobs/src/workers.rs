//! Worker tracking on the leader, which maintains the workers' records and reports their faults.

use std::cmp::Reverse;
use std::time::Duration;
use synod_client::{Access, Client};
use synod_diagnose::FaultyWorkers;
use synod_http::InProcess;
use synod_jobs::{JobClient, JobError, NodeState, NodeStatus, NodeUpkeep};

/// Maximum workers named per fault. Signals are exchanged and recorded every second.
const NAMED_MAX: usize = 50;
/// Timeout for writing records. The next scan tries again.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// Records lost workers and removes old records.
pub(super) async fn maintain(in_process: InProcess, upkeep: NodeUpkeep) {
    match tokio::time::timeout(WRITE_TIMEOUT, write(in_process, &upkeep)).await {
        Ok(Ok(())) => {}
        Ok(Err(e)) => tracing::warn!(error = %e, "cannot update the records of workers"),
        Err(e) => tracing::debug!(error = %e, "cannot update the records of workers"),
    }
}

async fn write(in_process: InProcess, upkeep: &NodeUpkeep) -> Result<(), JobError> {
    let access = Access::default().with_inside(move || in_process.connect());
    // The address is a placeholder and is never dialed.
    let client = Client::connect_as(["localhost:1"], &access).await?;
    JobClient::new(client).apply_upkeep(upkeep).await
}

/// Summarizes the workers in `state` for the diagnosis, most recent first.
pub(super) fn faulty(nodes: &[NodeStatus], state: NodeState, now_ms: u64) -> FaultyWorkers {
    let mut faulty: Vec<&NodeStatus> = nodes.iter().filter(|node| node.state == state).collect();
    let since_ms = |node: &NodeStatus| node.since_ms.unwrap_or(now_ms);
    faulty.sort_by_key(|node| Reverse(since_ms(node)));
    let listed = faulty.iter().take(NAMED_MAX);
    let listed =
        listed.map(|node| (node.node.clone(), now_ms.saturating_sub(since_ms(node)) / 1_000));
    FaultyWorkers { count: faulty.len() as u64, recent: listed.collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_faulty_workers_are_counted_and_the_latest_are_named() {
        let status = |number: u64| NodeStatus {
            node: format!("w{number}"),
            state: if number < 70 { NodeState::Lost } else { NodeState::Stopped },
            since_ms: Some(number * 1_000),
        };
        let statuses: Vec<NodeStatus> = (0..80).map(status).collect();
        let lost = faulty(&statuses, NodeState::Lost, 100_000);
        assert_eq!((lost.count, lost.recent.len()), (70, NAMED_MAX));
        assert_eq!(lost.recent[0], ("w69".to_owned(), 31));
    }
}
