//! What went wrong for ZooKeeper's clients a moment ago, for the log and for the diagnosis.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use synod_services::{Error, access};

/// For how long a trouble is told of, and how many are.
const LATELY: Duration = Duration::from_secs(60);
const KEPT_MAX: usize = 64;
/// Clients that get no session come again and again: once none has for so long, that is over. The log tells
/// of it no more often.
const AGAIN_WITHIN: Duration = Duration::from_secs(10);

/// What a client has met.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Trouble {
    /// It asked for this, which is not built.
    NotBuilt(&'static str),
    /// It showed no certificate of a user.
    Unknown,
    /// It came back, and its session was over.
    Expired,
}

#[derive(Default)]
struct Known {
    /// How often, and when last.
    met: BTreeMap<(IpAddr, Trouble), (u64, Instant)>,
    /// What the log was told of already.
    named: BTreeSet<Trouble>,
    /// Why no session could be opened, when last, and when the log was told.
    no_session: Option<(String, Instant, Instant)>,
}

/// See the file's header.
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

    /// The same of the client that the present task works for.
    pub(crate) fn meet(&self, trouble: Trouble) {
        access::from().inspect(|client| self.note(*client, trouble));
    }

    /// A client gets no session: somebody may have to do something.
    pub(crate) fn no_session(&self, why: &Error) {
        let (mut known, now) = (self.known(), Instant::now());
        let told = known.no_session.as_ref().map(|(.., told)| *told);
        let told = told.filter(|told| told.elapsed() < AGAIN_WITHIN).unwrap_or_else(|| {
            tracing::warn!(error = %why, "this node gives ZooKeeper's clients no sessions");
            now
        });
        known.no_session = Some((why.to_string(), now, told));
    }

    /// A client has got one.
    pub(crate) fn session(&self) {
        self.known().no_session = None;
    }

    /// Why clients get no session now, if they do not.
    pub fn why_no_session(&self) -> Option<String> {
        let last = self.known().no_session.clone();
        last.filter(|(_, last, _)| last.elapsed() < AGAIN_WITHIN).map(|(why, ..)| why)
    }

    /// Who has met what of late, and how often in a row.
    pub fn lately(&self) -> Vec<(IpAddr, Trouble, u64)> {
        let known = self.known();
        known
            .met
            .iter()
            .map(|((client, trouble), (count, _))| (*client, *trouble, *count))
            .collect()
    }
}
