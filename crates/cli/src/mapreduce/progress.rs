//! Tracks how many bytes each task has read. Tasks print the count to stdout, which their nodes
//! serve.

use crate::client::Connect;
use crate::job::output::Outputs;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use synod_jobs::output::Stream;
use tokio::task::JoinSet;

/// Polling interval.
const ASK_EVERY: Duration = Duration::from_secs(1);
/// Timeout for a node's response. The next poll retries.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// Maximum number of tasks polled at once.
const ASKED_AT_ONCE: usize = 64;

/// The progress of one task run.
#[derive(Clone, Copy, Default)]
struct Told {
    /// Offset up to which its output has been fetched.
    at: u64,
    /// Input bytes that it has read.
    read: u64,
}

/// A poller for the progress of running tasks.
pub struct Progress {
    outputs: Outputs,
    told: Arc<Mutex<BTreeMap<String, Told>>>,
    asked: JoinSet<()>,
    last: Option<Instant>,
}

impl Progress {
    /// Creates a poller with no known runs.
    pub fn new(connect: &Connect) -> Progress {
        let outputs = Outputs::new(connect);
        Progress { outputs, told: Arc::default(), asked: JoinSet::new(), last: None }
    }

    /// Returns the last known number of bytes that a run has read.
    pub fn of(&self, run: &str) -> u64 {
        let told = self.told.lock().unwrap_or_else(PoisonError::into_inner);
        told.get(run).map_or(0, |told| told.read)
    }

    /// Polls the given `(node address, run)` pairs, if a poll is due.
    pub fn ask(&mut self, running: Vec<(String, String)>) {
        while self.asked.try_join_next().is_some() {}
        if !self.asked.is_empty() || self.last.is_some_and(|last| last.elapsed() < ASK_EVERY) {
            return;
        }
        self.last = Some(Instant::now());
        let mut told = self.told.lock().unwrap_or_else(PoisonError::into_inner);
        told.retain(|run, _| running.iter().any(|(_, running)| running == run));
        // Poll the runs with the least fetched output first.
        let mut running: Vec<_> = running.into_iter().filter(|(at, _)| !at.is_empty()).collect();
        running.sort_by_key(|(_, run)| told.get(run).map_or(0, |told| told.at));
        drop(told);
        for (address, run) in running.into_iter().take(ASKED_AT_ONCE) {
            let (told, outputs) = (self.told.clone(), self.outputs.clone());
            self.asked.spawn(async move {
                let before = told.lock().unwrap_or_else(PoisonError::into_inner).get(&run).copied();
                let Told { at, read } = before.unwrap_or_default();
                let request = outputs.read(&address, &run, Stream::Stdout, at);
                let asked = tokio::time::timeout(ANSWER_WITHIN, request);
                let Ok(Ok((200, _, text))) = asked.await else { return };
                let now = Told { at: at + text.len() as u64, read: last(&text).unwrap_or(read) };
                told.lock().unwrap_or_else(PoisonError::into_inner).insert(run, now);
            });
        }
    }
}

/// Parses the number on the last complete line.
fn last(text: &[u8]) -> Option<u64> {
    let text = std::str::from_utf8(text).ok()?;
    text[..text.rfind('\n')?].rsplit('\n').next()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_last_whole_line_counts() {
        assert_eq!(super::last(b"12\n345\n6"), Some(345));
        assert_eq!(super::last(b"12\n"), Some(12));
        assert_eq!((super::last(b""), super::last(b"7"), super::last(b"x\n")), (None, None, None));
    }
}
