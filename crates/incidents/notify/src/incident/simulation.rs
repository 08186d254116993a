//! Simulates overlapping faults, changing guesses, blind sources, failing writes, a failing chat and
//! lost leaders, second by second, and compares the records and the chat with the truth.

mod overlap;

use super::tests::symptom;
use super::*;
use crate::{Failure, Ledger, MessageKind, Outbox};
use std::collections::{BTreeMap, BTreeSet};
use synod_base::Rng;

const SEEDS: u64 = 40;
const SERVICES: [&str; 5] = ["a-web", "a-worker", "a-db", "b-web", "b-worker"];
/// After this long without any change, the chat must be exact.
const SETTLED_S: u64 = 260;
/// The time that a new leader waits before it observes.
const HANDOVER_S: u64 = 10;

struct Fault {
    began_s: u64,
    /// Whether the diagnosis sees it in only two of three rounds of ten seconds.
    flickers: bool,
    /// When its exception is first quoted.
    explained_s: u64,
}

#[derive(Default)]
struct World {
    second: u64,
    faults: BTreeMap<&'static str, Fault>,
    /// The number of faults that each service has had.
    episodes: BTreeMap<String, usize>,
    guess: &'static str,
    /// The ends of the disturbances.
    leaderless_s: u64,
    blind_s: u64,
    unwritable_s: u64,
    chat_down_s: u64,
    changed_s: u64,
    /// Whether the leader dies between its next message and the record of it.
    kills_sender: bool,
    leader: Option<(Tracker, Outbox)>,
    records: BTreeMap<String, IncidentRecord>,
    ledger: Ledger,
    /// The chat's open messages, each with the number of updates.
    chat: BTreeMap<String, usize>,
    /// The numbers of messages, of those that a killed sender excuses, and of resolutions.
    sent: BTreeMap<String, [usize; 3]>,
}

fn ensure(holds: bool, violation: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(violation()) }
}

impl World {
    fn disturb(&mut self, rng: &mut Rng) {
        let second = self.second;
        let service = SERVICES[rng.below(5) as usize];
        let until_s = second + rng.between(1, 90);
        match rng.below(10) {
            0 | 1 => self.kill_leader(),
            2 => self.blind_s = until_s,
            3 => self.unwritable_s = until_s,
            4 => self.chat_down_s = until_s,
            5 => self.kills_sender = true,
            _ if self.faults.remove(service).is_some() => {}
            _ => {
                let fault =
                    Fault { began_s: second, flickers: rng.one_in(3), explained_s: until_s };
                self.faults.insert(service, fault);
                *self.episodes.entry(service.into()).or_default() += 1;
            }
        }
        self.changed_s = self.changed_s.max(until_s);
    }

    fn kill_leader(&mut self) {
        // A successor may tell of an incident again whose end was not stored.
        for record in self.leader.iter().flat_map(|(tracker, _)| tracker.unsaved()) {
            self.sent.entry(record.harm).or_default()[1] += usize::from(record.until_ms.is_some());
        }
        (self.leader, self.leaderless_s) = (None, self.second + HANDOVER_S);
        self.changed_s = self.changed_s.max(self.second);
    }

    fn symptoms(&self) -> Vec<Symptom> {
        let is_seen = |fault: &Fault| !fault.flickers || !(self.second / 10).is_multiple_of(3);
        let seen = self.faults.iter().filter(|(_, fault)| is_seen(fault));
        let describe = |(service, fault): (&&str, &Fault)| {
            let mut symptom = symptom(service, self.guess);
            symptom.finding.lacks_cause = self.second < fault.explained_s;
            symptom
        };
        seen.filter(|_| self.second >= self.blind_s).map(describe).collect()
    }

    /// Returns whether a harm has been present for longer than the diagnosis can miss it.
    fn continues(&self, key: &str) -> bool {
        self.faults.get(key).is_some_and(|fault| self.second - fault.began_s > 10)
    }

    /// Does what the leader's loops in `synod-notify-service` do in one round.
    fn lead(&mut self) -> Result<(), String> {
        let now_ms = self.second * 1_000;
        let is_blind = self.second < self.blind_s;
        let (mut tracker, mut outbox) = self.leader.take().unwrap_or_else(|| {
            let mut tracker = Tracker::default();
            let open = self.records.values().filter(|one| one.until_ms.is_none());
            tracker.adopt(open.cloned().collect(), now_ms);
            (tracker, Outbox::new(self.ledger.clone(), now_ms))
        });
        let before = tracker.open();
        tracker.observe(&self.symptoms(), |_, _| is_blind, now_ms);
        let mut open = tracker.open();
        for key in before.iter().map(|one| &one.finding.key) {
            let is_open = open.iter().any(|one| one.finding.key == *key);
            ensure(is_open || !self.continues(key), || format!("{key} has ended, but continues"))?;
        }
        if self.second >= self.unwritable_s {
            let records = tracker.unsaved();
            self.records.extend(records.iter().map(|one| (one.id.clone(), one.clone())));
            tracker.mark_saved(records);
        }
        open.retain(|one| one.is_confirmed);
        let findings = Vec::from_iter(open.into_iter().map(|one| one.finding));
        let harms = tracker.harms();
        let queued = outbox.queued().count();
        outbox.observe(&findings, now_ms);
        outbox.resolve(|key, _| is_blind || harms.contains(key), &tracker.endings, now_ms);
        for message in outbox.queued().skip(queued).filter(|one| one.kind == MessageKind::Resolved)
        {
            let key = &message.finding.key;
            ensure(!self.continues(key), || format!("{key} is resolved, but continues"))?;
        }
        self.ledger = outbox.ledger().clone();
        if let Some(message) = outbox.due(now_ms).cloned() {
            if self.second < self.chat_down_s {
                let reason = String::new();
                let failure = Failure { reason, is_rejected: false, retry_after_ms: None };
                outbox.record(Err(failure), now_ms);
            } else {
                self.receive(message.kind, &message.finding.key)?;
                if std::mem::take(&mut self.kills_sender) {
                    self.sent.entry(message.finding.key).or_default()[1] += 1;
                    self.leader = Some((tracker, outbox));
                    self.kill_leader();
                    return Ok(());
                }
                outbox.record(Ok(()), now_ms);
            }
            self.ledger = outbox.ledger().clone();
        }
        self.leader = Some((tracker, outbox));
        Ok(())
    }

    fn receive(&mut self, kind: MessageKind, key: &str) -> Result<(), String> {
        let [messages, excused, resolutions] = self.sent.entry(key.into()).or_default();
        match kind {
            MessageKind::Resolved => {
                *resolutions += 1;
                self.chat.remove(key);
            }
            MessageKind::Update => *self.chat.entry(key.into()).or_default() += 1,
            _ => {
                *messages += 1;
                self.chat.insert(key.into(), 0);
            }
        }
        let allowed = self.episodes.get(key).unwrap_or(&0) + *excused;
        let updates = self.chat.get(key).copied().unwrap_or(0);
        ensure(*messages <= allowed && *resolutions <= allowed && updates <= 1 + *excused, || {
            format!("{key} has too many messages")
        })
    }

    fn check_settled(&self) -> Result<(), String> {
        let open = || self.records.values().filter(|one| one.until_ms.is_none());
        for key in self.faults.keys() {
            let is_told = |one: &IncidentRecord| {
                one.harms.contains_key(*key)
                    && one.harms.keys().any(|harm| self.chat.contains_key(harm))
                    && key.starts_with(&one.worst.application)
            };
            ensure(open().any(is_told), || format!("{key} is not reported"))?;
        }
        let all: BTreeSet<&String> = open().map(|one| &one.harm).chain(self.chat.keys()).collect();
        all.into_iter().try_for_each(|key| {
            ensure(self.continues(key), || format!("{key} has ended, but is not resolved"))
        })
    }

    fn step(&mut self, rng: &mut Rng) -> Result<(), String> {
        self.second += 1;
        if self.second.is_multiple_of(10) {
            self.guess = SERVICES[rng.below(5) as usize];
        }
        if self.second >= self.leaderless_s { self.lead() } else { Ok(()) }
    }
}

/// Plays storms of disturbances, each until all has settled. Returns the number of incidents.
fn play(seed: u64) -> Result<usize, String> {
    let mut rng = Rng::new(seed);
    let mut world = World::default();
    for storm in 0..6 {
        for _ in 0..rng.between(30, 400) {
            if rng.one_in(15) {
                world.disturb(&mut rng);
            }
            world.step(&mut rng)?;
        }
        if storm == 5 {
            world.faults.clear();
            world.changed_s = world.changed_s.max(world.second);
        }
        while world.second < world.changed_s + SETTLED_S {
            world.step(&mut rng)?;
        }
        world.check_settled()?;
    }
    Ok(world.records.len())
}

#[test]
fn no_harm_is_resolved_while_it_continues_or_left_unreported() {
    let mut incidents = 0;
    let mut violations = Vec::new();
    let seeds = if std::env::var_os("TEST_SHORT").is_some() { SEEDS / 4 } else { SEEDS };
    for seed in 0..seeds {
        match play(seed) {
            Ok(count) => incidents += count,
            Err(violation) => violations.push((seed, violation)),
        }
    }
    assert!(violations.is_empty(), "{violations:?}");
    assert!(incidents as u64 > 5 * seeds, "{incidents} incidents");
}

#[cfg(feature = "planted")]
#[test]
fn planted_bugs_are_found() {
    for bug in [
        "incidents: the origin is the identity",
        "incidents: unknown counts as absent",
        "incidents: a gap restarts the delay",
        "incidents: companions outlast their harm",
        "incidents: a successor trusts its first round",
        "incidents: a successor resolves what it has not seen",
    ] {
        synod_base::plant(bug);
        let found = (0..SEEDS).find_map(|seed| Some((seed, play(seed).err()?)));
        println!("{bug}: {:?}", found.as_ref().unwrap_or_else(|| panic!("not found: {bug}")));
    }
    synod_base::plant("");
}
