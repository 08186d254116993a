//! Tracks how many bytes each task has read. Tasks print the count to stdout, which their nodes
//! serve.

use crate::client::ConnectArgs;
use crate::job::output::OutputClient;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use synod_jobs_logs::OutputStream;
use tokio::task::JoinSet;

/// Polling interval.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for a node's response. The next poll retries.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of tasks polled at once.
const CONCURRENT_POLLS: usize = 64;

/// The progress of one task run.
#[derive(Clone, Copy, Default)]
struct RunProgress {
    /// Offset up to which its output has been fetched.
    offset: u64,
    /// Input bytes that it has read.
    bytes_read: u64,
}

/// A poller for the progress of running tasks.
pub struct ProgressPoller {
    outputs: OutputClient,
    runs: Arc<Mutex<BTreeMap<String, RunProgress>>>,
    requests: JoinSet<()>,
    last_poll: Option<Instant>,
}

impl ProgressPoller {
    /// Creates a poller with no known runs.
    pub fn new(connect: &ConnectArgs) -> ProgressPoller {
        let outputs = OutputClient::new(connect);
        ProgressPoller { outputs, runs: Arc::default(), requests: JoinSet::new(), last_poll: None }
    }

    /// Returns the last known number of bytes that a run has read.
    pub fn bytes_read(&self, run: &str) -> u64 {
        let progress = self.runs.lock().unwrap_or_else(PoisonError::into_inner);
        progress.get(run).map_or(0, |progress| progress.bytes_read)
    }

    /// Polls the given `(node address, run)` pairs, if a poll is due.
    pub fn poll(&mut self, running: Vec<(String, String)>) {
        while self.requests.try_join_next().is_some() {}
        if !self.requests.is_empty()
            || self.last_poll.is_some_and(|last| last.elapsed() < POLL_INTERVAL)
        {
            return;
        }
        self.last_poll = Some(Instant::now());
        let mut progress = self.runs.lock().unwrap_or_else(PoisonError::into_inner);
        progress.retain(|run, _| running.iter().any(|(_, running)| running == run));
        // Poll the runs with the least fetched output first.
        let mut running: Vec<_> =
            running.into_iter().filter(|(address, _)| !address.is_empty()).collect();
        running.sort_by_key(|(_, run)| progress.get(run).map_or(0, |progress| progress.offset));
        for (address, run) in running.into_iter().take(CONCURRENT_POLLS) {
            let RunProgress { offset, bytes_read } =
                progress.get(&run).copied().unwrap_or_default();
            let runs = self.runs.clone();
            let outputs = self.outputs.clone();
            self.requests.spawn(synod_task::boxed(async move {
                let request = outputs.read(&address, &run, OutputStream::Stdout, offset);
                let pending = tokio::time::timeout(RESPONSE_TIMEOUT, request);
                let Ok(Ok((200, _, text))) = pending.await else { return };
                let bytes_read = parse_last_count(&text).unwrap_or(bytes_read);
                let current = RunProgress { offset: offset + text.len() as u64, bytes_read };
                runs.lock().unwrap_or_else(PoisonError::into_inner).insert(run, current);
            }));
        }
    }
}

/// Parses the number on the last complete line.
fn parse_last_count(text: &[u8]) -> Option<u64> {
    let text = std::str::from_utf8(text).ok()?;
    text[..text.rfind('\n')?].rsplit('\n').next()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    #[test]
    fn progress_uses_the_last_complete_line() {
        assert_eq!(super::parse_last_count(b"12\n345\n6"), Some(345));
        assert_eq!(super::parse_last_count(b"12\n"), Some(12));
        assert_eq!(
            (
                super::parse_last_count(b""),
                super::parse_last_count(b"7"),
                super::parse_last_count(b"x\n")
            ),
            (None, None, None)
        );
    }
}
