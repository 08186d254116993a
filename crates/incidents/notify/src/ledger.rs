//! The records of what receivers have been told: ledgers in the cluster, and notes on the nodes'
//! disks for the time without a quorum.

use crate::signature::KnownSignatures;
use crate::{Failure, Finding, Message};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum bytes of a title in the ledger.
const TITLE_BYTES_MAX: usize = 200;
/// The number of consecutive failures of a receiver that keeps failing. They take half a minute.
const FAILURES_MAX: u32 = 6;

/// What a resolution needs to know about its finding. It has no program output.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub(crate) struct Reported {
    pub cause: String,
    application: String,
    title: String,
    page: String,
    pub since_ms: u64,
    pub is_event: bool,
    pub lacks_cause: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub awaits_operation: bool,
    /// Whether its resolution is due, and so may have been delivered.
    pub is_ending: bool,
    /// `None` if the ledger does not say what its messages were about.
    pub signatures: Option<KnownSignatures>,
    /// The number of updates about another signature.
    pub revisions: u32,
    /// The keys of the harms that its story has named.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub parts: BTreeSet<String>,
}

impl Reported {
    pub fn new(finding: &Finding, since_ms: u64) -> Reported {
        Reported {
            cause: finding.cause.clone(),
            application: finding.application.clone(),
            title: crate::text::head(&finding.title, TITLE_BYTES_MAX),
            page: finding.page.clone(),
            since_ms,
            is_event: finding.is_event,
            lacks_cause: finding.lacks_cause,
            awaits_operation: finding.awaits_operation,
            is_ending: false,
            signatures: Some(KnownSignatures::of(finding.signature)),
            revisions: 0,
            parts: BTreeSet::new(),
        }
    }

    /// Takes in what an update has said.
    pub fn update(&mut self, finding: &Finding) {
        self.lacks_cause &= finding.lacks_cause;
        self.awaits_operation = finding.awaits_operation;
        self.signatures.get_or_insert_default().merge(&KnownSignatures::of(finding.signature));
    }

    /// Takes in what is no news about a finding's signature, and says what is.
    pub fn compare(&mut self, finding: &Finding) -> Option<&'static str> {
        let known = self.signatures.get_or_insert_with(|| KnownSignatures::of(finding.signature));
        known.locate(finding.signature);
        known.news(finding.signature)
    }

    pub fn finding(&self, key: &str) -> Finding {
        let Reported { cause, application, title, page, is_event, .. } = self.clone();
        Finding { key: key.into(), cause, application, title, page, is_event, ..Finding::default() }
    }
}

/// What a receiver has been told. It is stored in the cluster, so that it outlives the sender.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct Ledger {
    /// By the finding's key.
    pub(crate) reported: BTreeMap<String, Reported>,
    /// The findings whose message is due, but is not known to be delivered.
    pub(crate) unsent: BTreeMap<String, Reported>,
    /// The number of the last note from each node that `reported` has taken in.
    absorbed: BTreeMap<u64, u64>,
    /// The time of the last heartbeat; Unix time, ms.
    pub(crate) beat_ms: u64,
    /// The number of consecutive failures, up to `FAILURES_MAX`.
    failures: u32,
    /// Why the last message was not delivered.
    pub error: Option<String>,
}

impl Ledger {
    /// Returns the titles of the problems that have not been resolved.
    pub fn firing(&self) -> Vec<String> {
        self.reported.values().filter(|one| !one.is_event).map(|one| one.title.clone()).collect()
    }

    pub fn keeps_failing(&self) -> bool {
        self.failures >= FAILURES_MAX
    }

    pub(crate) fn record(&mut self, result: &Result<(), Failure>) {
        self.error = result.as_ref().err().map(|failure| failure.reason.clone());
        self.failures = match result {
            Ok(()) => 0,
            // That message is lost, which the other receivers must hear at once.
            Err(failure) if failure.is_rejected => FAILURES_MAX,
            Err(_) => FAILURES_MAX.min(self.failures + 1),
        };
    }

    fn last_absorbed(&self, node: u64) -> u64 {
        self.absorbed.get(&node).copied().unwrap_or(0)
    }

    /// Takes in the receiver's new notes, and returns their findings.
    pub(crate) fn absorb(&mut self, notes: &Notes, receiver: i64) -> Vec<(String, Reported)> {
        let mut new = Vec::new();
        for note in notes.0.iter().filter(|note| note.receiver == receiver) {
            if note.number > self.last_absorbed(note.node) {
                self.absorbed.insert(note.node, note.number);
                let reported = self.reported.entry(note.key.clone());
                let reported = reported.or_insert(note.reported.clone());
                reported.lacks_cause &= note.reported.lacks_cause;
                if let Some(told) = &note.reported.signatures {
                    reported.signatures.get_or_insert_default().merge(told);
                }
                reported.is_ending = false;
                new.push((note.key.clone(), reported.clone()));
            }
        }
        new
    }
}

/// A message that was sent without a quorum.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
struct Note {
    /// The revision at which the receiver was added.
    receiver: i64,
    /// The sender's ID.
    node: u64,
    /// It grows with each of the sender's notes about this receiver.
    number: u64,
    key: String,
    reported: Reported,
}

impl Note {
    fn identity(&self) -> (i64, u64, u64) {
        (self.receiver, self.node, self.number)
    }
}

/// The messages that no ledger has yet, in order. Nodes copy each other's notes, so that these
/// outlive their sender.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Notes(Vec<Note>);

impl Notes {
    /// Notes that `node` has sent a message to `receiver`, whose outbox has this ledger.
    pub fn add(&mut self, node: u64, receiver: i64, ledger: &Ledger, message: &Message) {
        let own = self.0.iter().filter(|note| (note.receiver, note.node) == (receiver, node));
        let last = own.map(|note| note.number).fold(ledger.last_absorbed(node), u64::max);
        // The time keeps the numbers growing on a node that has lost its notes and its replica.
        let number = message.until_ms.max(last + 1);
        let key = message.finding.key.clone();
        let finding = &message.finding;
        let reported = Reported::new(finding, message.since_ms);
        self.merge(&Notes(vec![Note { receiver, node, number, key, reported }]));
    }

    pub fn merge(&mut self, other: &Notes) {
        self.0.extend(other.0.iter().cloned());
        self.0.sort_by_key(Note::identity);
        self.0.dedup_by_key(|note| note.identity());
    }

    /// Drops the notes that the stored ledgers have taken in, and those of removed receivers.
    pub fn prune(&mut self, ledgers: &BTreeMap<i64, Ledger>) {
        self.0.retain(|note| {
            let ledger = ledgers.get(&note.receiver);
            ledger.is_some_and(|ledger| note.number > ledger.last_absorbed(note.node))
        });
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
