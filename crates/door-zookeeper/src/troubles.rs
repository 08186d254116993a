//! Recent problems of ZooKeeper clients, for the log and the diagnosis.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use synod_services::{Error, access};

/// Retention time and maximum number of problems.
const LATELY: Duration = Duration::from_secs(60);
const KEPT_MAX: usize = 64;
/// Clients without a session keep retrying, so this long without a failure means that the problem
/// is over. Also the minimum interval between log messages.
const AGAIN_WITHIN: Duration = Duration::from_secs(10);

/// A problem that a client encountered.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Trouble {
    /// The client requested this unimplemented feature.
    NotBuilt(&'static str),
    /// The client presented no valid user certificate.
    Unknown,
    /// The client reconnected after its session had expired.
    Expired,
}

#[derive(Default)]
struct Known {
    /// Count and time of the last occurrence.
    met: BTreeMap<(IpAddr, Trouble), (u64, Instant)>,
    /// Problems already logged.
    named: BTreeSet<Trouble>,
    /// Last session-open failure: reason, time, and time last logged.
    no_session: Option<(String, Instant, Instant)>,
}

/// A record of recent client problems.
#[derive(Default)]
pub struct Troubles(Mutex<Known>);

impl Troubles {
    fn known(&self) -> MutexGuard<'_, Known> {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        known.met.retain(|_, (_, last)| last.elapsed() < LATELY);
        known
    }

    pub(crate) fn note(&self, client: IpAddr, trouble: Trouble) {
        let mut known = self.known();
        if known.met.len() < KEPT_MAX || known.met.contains_key(&(client, trouble)) {
            let before = known.met.get(&(client, trouble)).map_or(0, |(count, _)| *count);
            known.met.insert((client, trouble), (before + 1, Instant::now()));
        }
        match trouble {
            Trouble::NotBuilt(method) if known.named.insert(trouble) => tracing::warn!(
                method,
                address = %client,
                "a ZooKeeper client asks for what is not built: it is refused"
            ),
            Trouble::Unknown if known.named.insert(trouble) => tracing::warn!(
                address = %client,
                "a ZooKeeper client shows no certificate of a user: it is refused"
            ),
            _ => {}
        }
    }

    /// Records a problem for the current task's client.
    pub(crate) fn meet(&self, trouble: Trouble) {
        access::from().inspect(|client| self.note(*client, trouble));
    }

    /// Records a failure to open a session, which may need an operator's attention.
    pub(crate) fn no_session(&self, why: &Error) {
        let (mut known, now) = (self.known(), Instant::now());
        let told = known.no_session.as_ref().map(|(.., told)| *told);
        let told = told.filter(|told| told.elapsed() < AGAIN_WITHIN).unwrap_or_else(|| {
            tracing::warn!(error = %why, "this node gives ZooKeeper's clients no sessions");
            now
        });
        known.no_session = Some((why.to_string(), now, told));
    }

    /// Clears that failure after a session was opened.
    pub(crate) fn session(&self) {
        self.known().no_session = None;
    }

    /// Returns the reason if opening sessions currently fails.
    pub fn why_no_session(&self) -> Option<String> {
        let last = self.known().no_session.clone();
        last.filter(|(_, last, _)| last.elapsed() < AGAIN_WITHIN).map(|(why, ..)| why)
    }

    /// Returns recent problems by client address, with their counts.
    pub fn lately(&self) -> Vec<(IpAddr, Trouble, u64)> {
        let known = self.known();
        known
            .met
            .iter()
            .map(|((client, trouble), (count, _))| (*client, *trouble, *count))
            .collect()
    }
}
