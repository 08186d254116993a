//! Decides what one receiver is told, and when.
//!
//! **Invariants**
//! - An incident makes one message, then updates, and then one resolution.
//! - Only news makes an update: the first cause, a signature that has lasted, a wait in vain for an
//!   operation, or further parts of a story. Updates about signatures become ever rarer.
//! - An alarm is raised only about a harm that is present. If that ends before the alarm is delivered,
//!   the alarm says so.
//! - The [`Ledger`] lists a message before it is sent, and its delivery after the receiver has
//!   answered. A successor that starts from it repeats at most the message that was in flight, and
//!   loses none that was due.

use crate::incident::RESOLVE_AFTER_MS;
use crate::ledger::Reported;
use crate::signature::NEWS_AFTER_MS;
use crate::story::Story;
use crate::{
    Ending, Endings, Failure, Finding, Format, Ledger, Message, MessageKind, Notes, Presence,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use synod_base::is_planted;

/// The initial and the maximum backoff after a failure.
const BACKOFF_MS: (u64, u64) = (1_000, 60_000);
/// The longest delay that a receiver can ask for.
const RETRY_AFTER_MAX_MS: u64 = 3_600_000;
/// Maximum queued messages, and maximum open findings. Other findings wait for room.
const QUEUE_MAX: usize = 200;
const OPEN_MAX: usize = 500;
const ENDED: &str = "This is over. The message could not be delivered earlier.";
const OUTLASTED: &str =
    "Waiting has not helped. `synod backup operations` shows what became of the move or restore.";
const UNOBSERVED: &str =
    "Nothing has shown that it works again, perhaps for lack of requests. Check it yourself.";

/// A finding whose message is due, queued or delivered.
struct Open {
    reported: Reported,
    story: Story,
    seen_ms: u64,
    /// The last time at which an operation may have explained it.
    awaited_ms: u64,
    /// Since when its signature has differed from those in its messages.
    changed_ms: Option<u64>,
    /// Whether it needs a message while it continues: none is queued, an earlier sender has not
    /// delivered one, or may have delivered its resolution.
    is_owed: bool,
    /// Whether it is among the findings of this round.
    is_current: bool,
    /// The earliest time of its resolution. A harm whose incident this sender has never seen gets the
    /// time to show.
    not_before_ms: u64,
}

/// A message, and what the ledger says once that is delivered.
struct Queued {
    message: Message,
    reported: Reported,
    /// The events that it tells as parts of its story, by their keys.
    events: Vec<(String, Reported)>,
}

fn or_now(ms: u64, now_ms: u64) -> u64 {
    if ms == 0 { now_ms } else { ms }
}

impl Open {
    fn new(reported: Reported, is_owed: bool, now_ms: u64) -> Open {
        let is_hasty = is_planted("incidents: a successor resolves what it has not seen");
        let not_before_ms = if is_hasty { 0 } else { now_ms + RESOLVE_AFTER_MS };
        Open {
            story: Story::resume(&reported.parts, now_ms),
            reported,
            seen_ms: now_ms,
            awaited_ms: now_ms,
            changed_ms: None,
            is_owed,
            is_current: false,
            not_before_ms,
        }
    }

    fn queue(&self, kind: MessageKind, finding: Finding) -> Queued {
        let since_ms = self.reported.since_ms;
        let message = Message { kind, finding, since_ms, until_ms: self.seen_ms };

        let mut reported = self.reported.clone();
        reported.parts = self.story.told();
        Queued { message, reported, events: Vec::new() }
    }

    fn first_message(&mut self, mut finding: Finding, now_ms: u64) -> Queued {
        let since_ms = match self.reported.is_ending {
            true => or_now(finding.since_ms, now_ms),
            false => self.reported.since_ms,
        };
        self.reported = Reported::new(&finding, since_ms);
        self.is_owed = false;

        finding.notes.extend(self.story.tell_first());
        self.queue(MessageKind::Firing, finding)
    }

    /// Says what is new about a finding's signature, once that is worth an update.
    fn signature_news(&mut self, finding: &Finding) -> Option<&'static str> {
        let news = self.reported.compare(finding);
        let changed_ms = self.changed_ms.take().unwrap_or(self.seen_ms);
        self.changed_ms = news.map(|_| changed_ms);

        // The pauses double, so that a fault whose errors all differ cannot flood the chat.
        let age_min_ms = NEWS_AFTER_MS << self.reported.revisions.min(u32::BITS);
        let due_ms = (changed_ms + NEWS_AFTER_MS).max(self.reported.since_ms + age_min_ms);
        news.filter(|_| self.seen_ms >= due_ms && !is_planted("episodes: a harm has one fault"))
    }

    /// Returns the update about the finding itself, if one is due.
    fn update(&mut self, mut finding: Finding, now_ms: u64) -> Option<Queued> {
        let has_outlasted = self.reported.awaits_operation
            && self.seen_ms.min(now_ms) >= self.awaited_ms + NEWS_AFTER_MS;
        let is_explained = self.reported.lacks_cause && !finding.lacks_cause;
        let news = self.signature_news(&finding);
        if !has_outlasted && !is_explained && news.is_none() {
            return None;
        }

        self.reported.update(&finding);
        self.reported.revisions += u32::from(news.is_some());
        self.changed_ms = None;

        let note = if has_outlasted { Some(OUTLASTED) } else { news };
        finding.notes.splice(..0, note.map(str::to_owned));
        // A receiver of alerts knows the first message by its labels.
        finding.cause.clone_from(&self.reported.cause);
        Some(self.queue(MessageKind::Update, finding))
    }

    /// Returns the update about further parts of its story, if one is due.
    fn story_update(&mut self, head: &Finding, now_ms: u64) -> Option<Queued> {
        let chapter = self.story.tell_more(now_ms)?;

        let remedies = Vec::from_iter(chapter.events.iter().map(|event| event.remedy.as_str()));
        let finding = Finding {
            cause: self.reported.cause.clone(),
            notes: chapter.lines,
            details: Vec::new(),
            remedy: if remedies.is_empty() { head.remedy.clone() } else { remedies.join("\n") },
            ..head.clone()
        };

        let report = |event: &Finding| (event.key.clone(), Reported::new(event, event.since_ms));
        let events = chapter.events.iter().map(report).collect();
        Some(Queued { events, ..self.queue(MessageKind::Update, finding) })
    }
}

/// The messages for one receiver.
pub struct Outbox {
    ledger: Ledger,
    /// The keys of the findings that a silence holds back.
    silenced: BTreeSet<String>,
    open: BTreeMap<String, Open>,
    queue: VecDeque<Queued>,
    /// The number of consecutive failures.
    failures: u32,
    not_before_ms: u64,
    /// The least time between two attempts.
    pace_ms: u64,
}

impl Outbox {
    /// Continues from a stored ledger.
    pub fn new(ledger: Ledger, now_ms: u64) -> Outbox {
        let mut open = BTreeMap::new();
        for (entries, is_owed) in [(&ledger.unsent, true), (&ledger.reported, false)] {
            open.extend(entries.iter().map(|(key, one)| {
                (key.clone(), Open::new(one.clone(), is_owed || one.is_ending, now_ms))
            }));
        }
        Outbox {
            ledger,
            silenced: BTreeSet::new(),
            open,
            queue: VecDeque::new(),
            failures: 0,
            not_before_ms: 0,
            pace_ms: Format::Webhook.pace_ms(),
        }
    }

    /// Keeps the messages within the rate that a kind of receiver takes.
    pub fn pace_for(&mut self, format: Format) {
        self.pace_ms = format.pace_ms();
    }

    pub fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    /// Counts the messages that were sent to `receiver` without a quorum as delivered, so that they
    /// are resolved and not repeated. Each note counts once.
    pub fn absorb(&mut self, notes: &Notes, receiver: i64, now_ms: u64) {
        for (key, reported) in self.ledger.absorb(notes, receiver) {
            self.queue.retain(|queued| queued.message.finding.key != key);
            self.open.insert(key, Open::new(reported, false, now_ms));
        }
        self.list_unsent();
    }

    /// Takes the open incidents, and queues the messages that are due. Returns the number of messages
    /// that a silence begins to hold back.
    pub fn observe(&mut self, findings: &[Finding], now_ms: u64) -> u64 {
        let was_silenced = std::mem::take(&mut self.silenced);

        let mut stories = BTreeMap::new();
        for (head, open) in &mut self.open {
            stories.extend(open.story.begin_round().map(|part| (part.clone(), head.clone())));
        }

        // The heads of stories come first, and the messages last, because they name the parts.
        let mut own = Vec::new();
        let mut parts = Vec::new();
        for finding in findings {
            let head = stories.get(&finding.key).unwrap_or(&finding.part_of);
            if head.is_empty() || is_planted("episodes: every harm has its message") {
                self.admit(finding, now_ms);
                own.push(finding);
            } else {
                parts.push((finding, head));
            }
        }

        // A machine that outlasts the story of a partition begins its own, and its victims follow it.
        parts.sort_by_key(|(finding, _)| !finding.part_of.is_empty());
        for (finding, head) in parts {
            let is_part = self.join_story(finding, head, findings, now_ms)
                || *head != finding.part_of
                    && self.join_story(finding, &finding.part_of, findings, now_ms);
            if !is_part {
                self.admit(finding, now_ms);
                own.push(finding);
            }
        }
        own.iter().for_each(|finding| self.advance(finding, now_ms));

        self.list_unsent();
        self.silenced.difference(&was_silenced).count() as u64
    }

    /// Returns the key of a finding's messages. Another sender may have named the incident after
    /// another of its harms.
    fn open_key<'a>(&self, finding: &'a Finding) -> Option<&'a String> {
        let mut keys = [&finding.key].into_iter().chain(&finding.companions);
        keys.find(|key| self.open.contains_key(*key))
    }

    /// Returns whether the story with this key tells a finding, which then needs no message of its own.
    fn join_story(&mut self, finding: &Finding, key: &str, all: &[Finding], now_ms: u64) -> bool {
        let is_apart = finding.is_silenced || self.open_key(finding).is_some();
        let Some(open) = self.open.get_mut(key) else { return false };

        if is_apart {
            open.story.remove(&finding.key);
            return false;
        }
        open.story.take(finding, all.iter().find(|head| head.key == key), now_ms)
    }

    /// Makes a finding's first message due, unless it has one or must wait.
    fn admit(&mut self, finding: &Finding, now_ms: u64) {
        if self.open_key(finding).is_some() {
            return;
        }
        if finding.is_silenced {
            self.silenced.insert(finding.key.clone());
        }

        let must_wait = finding.is_silenced && !finding.is_event;
        if must_wait || finding.presence != Presence::Present || self.open.len() >= OPEN_MAX {
            return;
        }

        let reported = Reported::new(finding, or_now(finding.since_ms, now_ms));
        if finding.is_silenced {
            // An event does not outlast its silence, although it stays a finding for a while.
            self.ledger.reported.insert(finding.key.clone(), reported.clone());
        }
        self.open.insert(finding.key.clone(), Open::new(reported, !finding.is_silenced, now_ms));
    }

    /// Queues the next message about a finding, if one is due.
    fn advance(&mut self, finding: &Finding, now_ms: u64) {
        let Some(key) = self.open_key(finding) else { return };
        let Some(open) = self.open.get_mut(key) else { return };

        open.seen_ms = or_now(finding.seen_ms, now_ms);
        open.is_current = true;
        open.not_before_ms = 0;
        if finding.awaits_operation {
            open.awaited_ms = now_ms;
        }
        if finding.presence == Presence::Absent {
            open.changed_ms = None;
        }
        if finding.presence != Presence::Present || self.queue.len() >= QUEUE_MAX {
            return;
        }

        // A successor must not take the page or the origin that is current then for the first one.
        if let Some(stored) = self.ledger.reported.get_mut(key) {
            stored.compare(finding);
        }

        let finding = Finding { key: key.clone(), ..finding.clone() };
        let next = if open.is_owed {
            Some(open.first_message(finding, now_ms))
        } else if finding.is_silenced {
            None
        } else {
            open.story_update(&finding, now_ms).or_else(|| open.update(finding, now_ms))
        };
        let Some(next) = next else { return };

        for (key, reported) in &next.events {
            self.open.insert(key.clone(), Open::new(reported.clone(), false, now_ms));
        }
        self.queue.push_back(next);
    }

    /// Queues the resolutions of the incidents that the last [`Outbox::observe`] lacked. `continues`
    /// says whether the harm with a key and a cause is present, or may be.
    pub fn resolve(
        &mut self,
        continues: impl Fn(&str, &str) -> bool,
        endings: &Endings,
        now_ms: u64,
    ) {
        self.open.retain(|key, open| {
            open.story.drop_ended(|part| continues(part, ""));
            if std::mem::take(&mut open.is_current) {
                return true;
            }
            if continues(key, &open.reported.cause) {
                open.not_before_ms = now_ms + RESOLVE_AFTER_MS;
            }
            let must_wait = now_ms < open.not_before_ms || open.story.continues();
            if must_wait || self.queue.len() >= QUEUE_MAX {
                return true;
            }

            let mut finding = open.reported.finding(key);
            if open.is_owed && !open.reported.is_ending {
                self.queue.push_back(open.queue(MessageKind::Firing, finding.clone()));
            }
            if open.reported.is_event {
                return false;
            }

            finding.ending = endings.get(key, open.reported.since_ms);
            finding.notes = open.story.tell_last();
            if finding.ending == Some(Ending::Unobserved) {
                finding.details.push(UNOBSERVED.into());
            }
            mark_ended(&mut self.queue, key);
            self.queue.push_back(open.queue(MessageKind::Resolved, finding));
            false
        });
        self.ledger.reported.retain(|key, one| !one.is_event || self.open.contains_key(key));
        self.list_unsent();
    }

    #[cfg(test)]
    pub(crate) fn queued(&self) -> impl Iterator<Item = &Message> {
        self.queue.iter().map(|queued| &queued.message)
    }

    fn list_unsent(&mut self) {
        self.ledger.unsent.clear();
        for Queued { message, reported, .. } in &self.queue {
            let key = message.finding.key.clone();
            match message.kind {
                MessageKind::Firing => {
                    self.ledger.unsent.insert(key, reported.clone());
                }
                MessageKind::Resolved => {
                    self.ledger.reported.entry(key).and_modify(|stored| stored.is_ending = true);
                }
                MessageKind::Update | MessageKind::Test => {}
            }
        }

        let owed = self.open.iter().filter(|(_, open)| open.is_owed);
        self.ledger.unsent.extend(owed.map(|(key, open)| (key.clone(), open.reported.clone())));
    }

    /// Returns the message to send now, if any. Store the ledger first, and pass the result to
    /// [`Outbox::record`].
    pub fn due(&self, now_ms: u64) -> Option<&Message> {
        let next = self.queue.front().filter(|_| now_ms >= self.not_before_ms)?;
        Some(&next.message)
    }

    /// Records the result of sending the message that was due.
    pub fn record(&mut self, result: Result<(), Failure>, now_ms: u64) {
        self.ledger.record(&result);
        if let Err(Failure { is_rejected: false, retry_after_ms, .. }) = result {
            let backoff_ms =
                (BACKOFF_MS.0 << self.failures.min(16)).clamp(self.pace_ms, BACKOFF_MS.1);
            self.not_before_ms =
                now_ms + backoff_ms.max(retry_after_ms.unwrap_or(0).min(RETRY_AFTER_MAX_MS));
            self.failures = self.failures.saturating_add(1);
            return;
        }
        (self.failures, self.not_before_ms) = (0, now_ms + self.pace_ms);

        let Some(Queued { message, reported, events }) = self.queue.pop_front() else { return };
        if message.is_alarm() {
            self.ledger.reported.insert(message.finding.key, reported);
            self.ledger.reported.extend(events);
        } else {
            self.ledger.reported.remove(&message.finding.key);
        }
        self.list_unsent();
    }
}

/// Makes the alarms about a harm that are still queued say that it has ended.
fn mark_ended(queue: &mut VecDeque<Queued>, key: &str) {
    let latest = queue.iter_mut().rev().map(|queued| &mut queued.message);
    let own = latest.filter(|message| message.finding.key == key);
    for alarm in own.take_while(|message| message.is_alarm()) {
        if !is_planted("episodes: a late alarm looks current") {
            alarm.finding.notes.insert(0, ENDED.into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ops::Range;

    fn finding(key: &str) -> Finding {
        Finding { key: key.into(), title: key.into(), ..Finding::default() }
    }

    #[test]
    fn robot_gets_fewer_than_twenty_messages_a_minute() {
        let findings = Vec::from_iter((0..40).map(|number| finding(&format!("job/{number}"))));
        let mut outbox = Outbox::new(Ledger::default(), 0);
        outbox.pace_for(Format::DingTalk);
        outbox.observe(&findings, 0);

        let mut sent = 0;
        for now_ms in (0..=60_000).step_by(100) {
            if outbox.due(now_ms).is_some() {
                outbox.record(Ok(()), now_ms);
                sent += 1;
            }
        }
        assert_eq!(sent, 18);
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
            outbox.resolve(|_, _| false, &Endings::default(), second * 1_000);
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
    fn harm_that_outlasts_its_operation_gets_one_update() {
        let mut first = empty();
        let waiting = [Finding { awaits_operation: true, ..finding("db") }];
        assert_eq!(deliver(&mut first, 0..200, &waiting), ["0 db"]);
        let stored = serde_json::to_string(first.ledger()).unwrap();

        let faded = [Finding { seen_ms: 210_000, ..finding("db") }];
        assert_eq!(deliver(&mut first, 210..400, &faded), NOTHING);

        let mut second = Outbox::new(serde_json::from_str(&stored).unwrap(), 200_000);
        assert_eq!(deliver(&mut second, 200..400, &[finding("db")]), ["260 Update: db"]);

        let mut third = Outbox::new(second.ledger().clone(), 400_000);
        assert_eq!(deliver(&mut third, 400..600, &[finding("db")]), NOTHING);
    }

    #[test]
    fn successor_neither_repeats_nor_forgets() {
        let mut first = empty();
        let both = [finding("web"), finding("db")];
        assert_eq!(deliver(&mut first, 5..6, &both), ["5 web"]);
        let stored = serde_json::to_string(first.ledger()).unwrap();
        let second = &mut Outbox::new(serde_json::from_str(&stored).unwrap(), 100_000);
        assert_eq!(deliver(second, 100..120, &[]), NOTHING);
        assert_eq!(deliver(second, 120..130, &both), ["120 db"]);
        assert_eq!(deliver(second, 130..200, &both[1..]), ["130 Resolved after 2 min: web"]);
    }

    #[test]
    fn harm_that_returns_after_a_resolution_in_flight_is_reported_again() {
        let mut first = empty();
        let web = [finding("web")];
        deliver(&mut first, 0..5, &web);
        run(&mut first, 5..6, &[], &failure(false, None));
        let successor = || Outbox::new(first.ledger().clone(), 10_000);
        assert_eq!(deliver(&mut successor(), 10..60, &web), ["10 web"]);
        assert_eq!(deliver(&mut successor(), 10..60, &[]), ["40 Resolved after 10 s: web"]);
    }

    #[test]
    fn message_about_a_companion_stands_for_the_incident() {
        let outbox = &mut empty();
        assert_eq!(deliver(outbox, 5..10, &[finding("db")]), ["5 db"]);
        let renamed = [Finding { companions: vec!["db".into()], ..finding("web") }];
        assert_eq!(deliver(outbox, 10..100, &renamed), NOTHING);
        assert_eq!(deliver(outbox, 100..110, &[]), ["100 Resolved after 94 s: db"]);
    }

    #[test]
    fn due_message_outlives_its_sender_and_its_problem() {
        let mut first = empty();
        run(&mut first, 0..6, &[finding("web")], &failure(false, None));
        let second = Outbox::new(first.ledger().clone(), 10_000);
        let third = &mut Outbox::new(second.ledger().clone(), 20_000);
        assert_eq!(deliver(third, 20..90, &[]), ["50 web", "51 Resolved after 20 s: web"]);
        assert_eq!(*third.ledger(), Ledger::default());
    }

    #[test]
    fn silence_delays_a_problem_and_never_its_resolution() {
        let outbox = &mut empty();
        let silenced = [Finding { is_silenced: true, ..finding("web") }];
        assert_eq!([5_000, 6_000].map(|ms| outbox.observe(&silenced, ms)), [1, 0]);
        assert_eq!(deliver(outbox, 7..20, &silenced), NOTHING);
        assert_eq!(deliver(outbox, 20..60, &[]), NOTHING);
        assert_eq!(deliver(outbox, 60..100, &silenced), NOTHING);
        assert_eq!(deliver(outbox, 100..110, &[finding("web")]), ["100 web"]);
        assert_eq!(deliver(outbox, 110..161, &silenced), NOTHING);
        assert_eq!(deliver(outbox, 161..200, &[]), ["161 Resolved after 60 s: web"]);
    }

    #[test]
    fn silenced_event_is_never_sent() {
        let outbox = &mut empty();
        let event = Finding { is_event: true, ..finding("v2") };
        let silenced = [Finding { is_silenced: true, ..event.clone() }];
        assert_eq!(deliver(outbox, 0..10, &silenced), NOTHING);
        let successor = &mut Outbox::new(outbox.ledger().clone(), 10_000);
        assert_eq!(deliver(successor, 10..60, &[event]), NOTHING);
    }

    #[test]
    fn event_has_no_resolution_and_leaves_the_ledger() {
        let outbox = &mut empty();
        let rollback = [Finding { is_event: true, ..finding("v2") }];
        assert_eq!(deliver(outbox, 5..10, &rollback), ["5 v2"]);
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
        let attempts = run(outbox, 5..190, &[finding("a")], &failure(false, None));
        assert_eq!(
            attempts,
            [5, 6, 8, 12, 20, 36, 68, 128, 188].map(|second| format!("{second} a"))
        );
        assert_eq!(
            (outbox.ledger().firing().len(), outbox.ledger().error.as_deref()),
            (0, Some("no"))
        );
        assert!(outbox.ledger().keeps_failing());
        assert_eq!(deliver(outbox, 190..300, &[]), ["248 a", "249 Resolved after 3 min: a"]);
        assert_eq!(*outbox.ledger(), Ledger::default());
    }

    #[test]
    fn rate_limit_is_obeyed_within_reason() {
        let a = [finding("a")];
        assert_eq!(run(&mut empty(), 5..100, &a, &failure(false, Some(90_000))), ["5 a", "95 a"]);
        assert_eq!(
            run(&mut empty(), 5..4_000, &a, &failure(false, Some(u64::MAX))),
            ["5 a", "3605 a"]
        );
    }

    #[test]
    fn rejected_message_does_not_hold_up_the_next() {
        let outbox = &mut empty();
        let attempts = run(outbox, 5..60, &[finding("a"), finding("b")], &failure(true, None));
        assert_eq!(attempts, ["5 a", "6 b"]);
        assert!(outbox.ledger().keeps_failing());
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
