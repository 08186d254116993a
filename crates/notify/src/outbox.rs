//! Decides what one receiver is told, and when.
//!
//! **Invariants**
//! - A finding makes one message, and then one resolution, in that order.
//! - The [`Ledger`] changes only after the receiver has answered. A successor that starts from it
//!   repeats at most the message that was in flight, and loses none about a problem that lasts.

use crate::{Failure, Finding, Message, MessageKind};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// How long a finding must be absent before it is resolved. This bridges the gaps in a crash loop,
/// and the time that a new sender needs to see everything.
const RESOLVE_AFTER_MS: u64 = 30_000;
/// The least time between two messages. Slack and Telegram accept about one a second.
const PACE_MS: u64 = 1_000;
/// The initial and the maximum backoff after a failure.
const BACKOFF_MS: (u64, u64) = (1_000, 60_000);
/// The longest delay that a receiver can ask for.
const RETRY_AFTER_MAX_MS: u64 = 3_600_000;
/// Maximum queued messages, and maximum open findings. Other findings wait for room.
const QUEUE_MAX: usize = 200;
const OPEN_MAX: usize = 500;
/// Maximum bytes of a title in the ledger.
const TITLE_BYTES_MAX: usize = 200;

/// What a resolution needs to know about its finding. It has no program output.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
struct Reported {
    cause: String,
    application: String,
    title: String,
    page: String,
    since_ms: u64,
    is_event: bool,
}

impl Reported {
    fn new(finding: &Finding, since_ms: u64) -> Reported {
        Reported {
            cause: finding.cause.clone(),
            application: finding.application.clone(),
            title: crate::text::head(&finding.title, TITLE_BYTES_MAX),
            page: finding.page.clone(),
            since_ms,
            is_event: finding.is_event,
        }
    }

    fn resolution(self, key: String, until_ms: u64) -> Message {
        let Reported { cause, application, title, page, since_ms, .. } = self;
        let finding = Finding { key, cause, application, title, page, ..Finding::default() };
        Message { kind: MessageKind::Resolved, finding, since_ms, until_ms }
    }
}

/// What a receiver has been told. It is stored in the cluster, so that it outlives the sender.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(default)]
pub struct Ledger {
    /// By the finding's key.
    reported: BTreeMap<String, Reported>,
    /// Why the last message was not delivered.
    pub error: Option<String>,
}

impl Ledger {
    /// Returns the titles of the problems that have not been resolved.
    pub fn firing(&self) -> Vec<String> {
        self.reported.values().filter(|one| !one.is_event).map(|one| one.title.clone()).collect()
    }
}

/// The messages for one receiver.
pub struct Outbox {
    ledger: Ledger,
    /// When each finding that has not made a message yet was first seen.
    pending: BTreeMap<String, u64>,
    /// The findings whose message is queued or delivered, with the time at which each was last seen.
    open: BTreeMap<String, (Reported, u64)>,
    queue: VecDeque<Message>,
    /// The number of consecutive failures.
    failures: u32,
    not_before_ms: u64,
}

impl Outbox {
    /// Continues from a stored ledger.
    pub fn new(ledger: Ledger, now_ms: u64) -> Outbox {
        let open =
            ledger.reported.iter().map(|(key, one)| (key.clone(), (one.clone(), now_ms))).collect();
        Outbox {
            ledger,
            pending: BTreeMap::new(),
            open,
            queue: VecDeque::new(),
            failures: 0,
            not_before_ms: 0,
        }
    }

    pub fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    /// Takes all current findings, and queues the messages that are due. Of several findings with
    /// one key, the first counts.
    pub fn observe(&mut self, findings: &[Finding], now_ms: u64) {
        let mut was_pending = std::mem::take(&mut self.pending);
        for finding in findings {
            let key = &finding.key;
            if let Some((_, seen_ms)) = self.open.get_mut(key) {
                *seen_ms = now_ms;
            } else if !self.pending.contains_key(key) {
                let since_ms = was_pending.remove(key).unwrap_or(now_ms);
                let has_room = self.queue.len() < QUEUE_MAX && self.open.len() < OPEN_MAX;
                if has_room && now_ms.saturating_sub(since_ms) >= finding.delay_ms {
                    self.open.insert(key.clone(), (Reported::new(finding, since_ms), now_ms));
                    let (kind, finding) = (MessageKind::Firing, finding.clone());
                    self.queue.push_back(Message { kind, finding, since_ms, until_ms: now_ms });
                } else {
                    self.pending.insert(key.clone(), since_ms);
                }
            }
        }
        self.open.retain(|key, (reported, seen_ms)| {
            if now_ms.saturating_sub(*seen_ms) < RESOLVE_AFTER_MS || self.queue.len() >= QUEUE_MAX {
                return true;
            }
            if !reported.is_event {
                self.queue.push_back(reported.clone().resolution(key.clone(), *seen_ms));
            }
            false
        });
        self.ledger.reported.retain(|key, one| !one.is_event || self.open.contains_key(key));
    }

    /// Returns the message to send now, if any. Pass the result to [`Outbox::record`].
    pub fn due(&self, now_ms: u64) -> Option<&Message> {
        self.queue.front().filter(|_| now_ms >= self.not_before_ms)
    }

    /// Records the result of sending the message that was due.
    pub fn record(&mut self, result: Result<(), Failure>, now_ms: u64) {
        self.ledger.error = result.as_ref().err().map(|failure| failure.reason.clone());
        if let Err(Failure { is_rejected: false, retry_after_ms, .. }) = result {
            let backoff_ms = BACKOFF_MS.1.min(BACKOFF_MS.0 << self.failures.min(16));
            self.not_before_ms =
                now_ms + backoff_ms.max(retry_after_ms.unwrap_or(0).min(RETRY_AFTER_MAX_MS));
            self.failures = self.failures.saturating_add(1);
            return;
        }
        (self.failures, self.not_before_ms) = (0, now_ms + PACE_MS);
        let Some(Message { kind, finding, since_ms, .. }) = self.queue.pop_front() else { return };
        match kind {
            MessageKind::Firing => {
                self.ledger.reported.insert(finding.key.clone(), Reported::new(&finding, since_ms))
            }
            MessageKind::Resolved | MessageKind::Test => self.ledger.reported.remove(&finding.key),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ops::Range;

    fn finding(key: &str) -> Finding {
        Finding { key: key.into(), title: key.into(), delay_ms: 5_000, ..Finding::default() }
    }

    fn failure(is_rejected: bool, retry_after_ms: Option<u64>) -> Result<(), Failure> {
        Err(Failure { reason: "no".into(), is_rejected, retry_after_ms })
    }

    /// Observes the findings once a second, and returns each attempt as `SECOND TITLE`.
    fn run(
        outbox: &mut Outbox,
        seconds: Range<u64>,
        findings: &[Finding],
        result: &Result<(), Failure>,
    ) -> Vec<String> {
        let mut attempts = Vec::new();
        for second in seconds {
            outbox.observe(findings, second * 1_000);
            if let Some(message) = outbox.due(second * 1_000) {
                attempts.push(format!("{second} {}", message.title()));
                outbox.record(result.clone(), second * 1_000);
            }
        }
        attempts
    }

    fn deliver(outbox: &mut Outbox, seconds: Range<u64>, findings: &[Finding]) -> Vec<String> {
        run(outbox, seconds, findings, &Ok(()))
    }

    fn empty() -> Outbox {
        Outbox::new(Ledger::default(), 0)
    }

    const NOTHING: [&str; 0] = [];

    #[test]
    fn lasting_finding_makes_one_message_and_one_resolution() {
        let (outbox, web) = (&mut empty(), [finding("web")]);
        assert_eq!(deliver(outbox, 0..4, &web), NOTHING);
        assert_eq!(deliver(outbox, 4..10, &[]), NOTHING);
        assert_eq!(deliver(outbox, 10..50, &web), ["15 web"]);
        assert_eq!(deliver(outbox, 50..70, &[]), NOTHING);
        assert_eq!(deliver(outbox, 70..81, &web), NOTHING);
        assert_eq!(outbox.ledger().firing(), ["web"]);
        assert_eq!(deliver(outbox, 81..200, &[]), ["110 Resolved after 70 s: web"]);
        assert_eq!(*outbox.ledger(), Ledger::default());
        assert_eq!(deliver(outbox, 200..210, &web), ["205 web"]);
    }

    #[test]
    fn first_symptom_of_a_fault_speaks_for_it() {
        let symptoms =
            [finding("web"), Finding { title: "other".into(), delay_ms: 0, ..finding("web") }];
        assert_eq!(deliver(&mut empty(), 0..60, &symptoms), ["5 web"]);
    }

    #[test]
    fn successor_neither_repeats_nor_forgets() {
        let (mut first, both) = (empty(), [finding("web"), finding("db")]);
        assert_eq!(deliver(&mut first, 0..6, &both), ["5 web"]);
        let stored = serde_json::to_string(first.ledger()).unwrap();
        let second = &mut Outbox::new(serde_json::from_str(&stored).unwrap(), 100_000);
        assert_eq!(deliver(second, 100..120, &[]), NOTHING);
        assert_eq!(deliver(second, 120..130, &both), ["125 db"]);
        assert_eq!(deliver(second, 130..200, &both[1..]), ["159 Resolved after 2 min: web"]);
    }

    #[test]
    fn event_has_no_resolution_and_leaves_the_ledger() {
        let (outbox, rollback) = (&mut empty(), [Finding { is_event: true, ..finding("v2") }]);
        assert_eq!(deliver(outbox, 0..10, &rollback), ["5 v2"]);
        assert_eq!(
            deliver(&mut Outbox::new(outbox.ledger().clone(), 0), 0..60, &rollback),
            NOTHING
        );
        assert_eq!(deliver(outbox, 10..100, &[]), NOTHING);
        assert_eq!(*outbox.ledger(), Ledger::default());
    }

    #[test]
    fn failures_back_off_and_nothing_is_lost() {
        let outbox = &mut empty();
        let attempts = run(outbox, 0..190, &[finding("a")], &failure(false, None));
        assert_eq!(
            attempts,
            [5, 6, 8, 12, 20, 36, 68, 128, 188].map(|second| format!("{second} a"))
        );
        assert_eq!(
            (outbox.ledger().firing().len(), outbox.ledger().error.as_deref()),
            (0, Some("no"))
        );
        assert_eq!(deliver(outbox, 190..300, &[]), ["248 a", "249 Resolved after 3 min: a"]);
        assert_eq!(*outbox.ledger(), Ledger::default());
    }

    #[test]
    fn rate_limit_is_obeyed_within_reason() {
        let a = [finding("a")];
        assert_eq!(run(&mut empty(), 0..100, &a, &failure(false, Some(90_000))), ["5 a", "95 a"]);
        assert_eq!(
            run(&mut empty(), 0..4_000, &a, &failure(false, Some(u64::MAX))),
            ["5 a", "3605 a"]
        );
    }

    #[test]
    fn rejected_message_does_not_hold_up_the_next() {
        let attempts =
            run(&mut empty(), 0..60, &[finding("a"), finding("b")], &failure(true, None));
        assert_eq!(attempts, ["5 a", "6 b"]);
    }

    #[test]
    fn flood_is_bounded_and_every_message_is_resolved() {
        let flood: Vec<Finding> = (0..OPEN_MAX + 50).map(|n| finding(&n.to_string())).collect();
        let outbox = &mut empty();
        run(outbox, 0..7, &flood, &failure(false, None));
        assert_eq!(outbox.queue.len(), QUEUE_MAX);
        assert_eq!(deliver(outbox, 7..600, &flood).len(), OPEN_MAX);
        assert_eq!(deliver(outbox, 600..1_200, &[]).len(), OPEN_MAX);
    }
}
