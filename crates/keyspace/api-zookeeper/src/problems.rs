//! Recent problems of ZooKeeper clients, for the log and the diagnosis.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use synod_kv_services::{Error, access};

/// Retention time and maximum number of problems.
const RETENTION: Duration = Duration::from_secs(60);
const MAX_ENTRIES: usize = 64;
/// Clients without a session keep retrying, so this long without a failure means that the problem
/// is over. Also the minimum interval between log messages.
const RETRY_WINDOW: Duration = Duration::from_secs(10);

/// A problem that a client encountered.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ClientProblem {
    /// The client requested this unimplemented feature.
    Unsupported(&'static str),
    /// The client presented no valid user certificate.
    Unauthenticated,
    /// The client reconnected after its session had expired.
    Expired,
}

#[derive(Default)]
struct ProblemState {
    /// Count and time of the last occurrence.
    occurrences: BTreeMap<(IpAddr, ClientProblem), (u64, Instant)>,
    /// Problems already logged.
    logged: BTreeSet<ClientProblem>,
    /// Last session-open failure: reason, time, and time last logged.
    session_failure: Option<(String, Instant, Instant)>,
}

/// A record of recent client problems.
#[derive(Default)]
pub struct ProblemLog(Mutex<ProblemState>);

impl ProblemLog {
    fn lock(&self) -> MutexGuard<'_, ProblemState> {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        state.occurrences.retain(|_, (_, last)| last.elapsed() < RETENTION);
        state
    }

    pub(crate) fn record(&self, client: IpAddr, problem: ClientProblem) {
        let mut state = self.lock();
        if state.occurrences.len() < MAX_ENTRIES
            || state.occurrences.contains_key(&(client, problem))
        {
            let before = state.occurrences.get(&(client, problem)).map_or(0, |(count, _)| *count);
            state.occurrences.insert((client, problem), (before + 1, Instant::now()));
        }
        match problem {
            ClientProblem::Unsupported(method) if state.logged.insert(problem) => tracing::warn!(
                method,
                address = %client,
                "rejected a ZooKeeper request for an unsupported feature"
            ),
            ClientProblem::Unauthenticated if state.logged.insert(problem) => tracing::warn!(
                address = %client,
                "rejected a ZooKeeper client that presented no user certificate"
            ),
            _ => {}
        }
    }

    /// Records a problem for the current task's client.
    pub(crate) fn record_for_caller(&self, problem: ClientProblem) {
        access::current_address().inspect(|client| self.record(*client, problem));
    }

    /// Records a failure to open a session, which may need an operator's attention.
    pub(crate) fn record_session_failure(&self, err: &Error) {
        let (mut state, now) = (self.lock(), Instant::now());
        let logged_at = state.session_failure.as_ref().map(|(.., logged_at)| *logged_at);
        let logged_at =
            logged_at.filter(|logged_at| logged_at.elapsed() < RETRY_WINDOW).unwrap_or_else(|| {
                tracing::warn!(error = %err, "this node cannot open ZooKeeper sessions");
                now
            });
        state.session_failure = Some((err.to_string(), now, logged_at));
    }

    /// Clears the session-open failure after a session was opened.
    pub(crate) fn clear_session_failure(&self) {
        self.lock().session_failure = None;
    }

    /// Returns the reason if opening sessions currently fails.
    pub fn session_failure(&self) -> Option<String> {
        let last = self.lock().session_failure.clone();
        last.filter(|(_, last, _)| last.elapsed() < RETRY_WINDOW).map(|(err, ..)| err)
    }

    /// Returns recent problems by client address, with their counts.
    pub fn recent(&self) -> Vec<(IpAddr, ClientProblem, u64)> {
        let state = self.lock();
        state
            .occurrences
            .iter()
            .map(|((client, problem), (count, _))| (*client, *problem, *count))
            .collect()
    }
}
