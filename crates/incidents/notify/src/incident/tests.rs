use super::*;
use crate::{Finding, Ledger, Outbox};
use std::ops::Range;

/// Returns a symptom of the service `APPLICATION-NAME`.
pub(super) fn symptom(service: &str, origin: &str) -> Symptom {
    let finding = Finding {
        key: service.into(),
        application: service.split('-').next().unwrap_or_default().into(),
        origin: origin.into(),
        title: service.into(),
        ..Finding::default()
    };
    Symptom { finding, link: origin.into(), delay_ms: 30_000, ..Symptom::default() }
}

struct Leader {
    tracker: Tracker,
    outbox: Outbox,
    is_blind: bool,
    ending: Option<Ending>,
}

impl Leader {
    fn new() -> Leader {
        let outbox = Outbox::new(Ledger::default(), 0);
        Leader {
            tracker: Tracker::default(),
            outbox,
            is_blind: false,
            ending: Some(Ending::Recovered),
        }
    }

    /// Returns one that has reported a harm with a criterion, which was last seen at 99 s.
    fn awaiting_recovery() -> Leader {
        let mut leader = Leader { ending: None, ..Leader::new() };
        for (seconds, usual) in [(1..50, 1), (50..100, 9)] {
            let criteria = [("latency".to_owned(), serde_json::json!(usual))].into();
            leader.run(seconds, &[Symptom { criteria, ..symptom("a-web", "") }]);
        }
        leader
    }

    /// Observes the symptoms once a second, and returns each message as `SECOND TITLE`.
    fn run(&mut self, seconds: Range<u64>, symptoms: &[Symptom]) -> Vec<String> {
        let (Leader { tracker, outbox, is_blind, ending }, mut messages) = (self, Vec::new());
        for now_ms in seconds.map(|second| second * 1_000) {
            tracker.review(|_| *ending);
            tracker.observe(symptoms, |_, _| *is_blind, now_ms);
            let findings = Vec::from_iter(tracker.open().into_iter().map(|one| one.finding));
            outbox.observe(&findings, now_ms);
            outbox.resolve(|key, _| tracker.harms().contains(key), &tracker.endings, now_ms);
            if let Some(message) = outbox.due(now_ms) {
                messages.push(format!("{} {}", now_ms / 1_000, message.title()));
                outbox.record(Ok(()), now_ms);
            }
        }
        messages
    }
}

const NOTHING: [&str; 0] = [];

fn since(second: u64, mut symptom: Symptom) -> Symptom {
    symptom.finding.since_ms = second * 1_000;
    symptom
}

#[test]
fn incident_does_not_include_the_previous_one() {
    let mut leader = Leader::new();
    let web = [since(90, symptom("a-web", ""))];
    leader.run(100..161, &web);
    assert_eq!(leader.run(161..500, &[]), ["190 Resolved after 70 s: a-web"]);
    leader.run(500..561, &web);
    assert_eq!(leader.run(561..600, &[]), ["590 Resolved after 60 s: a-web"]);
}

#[test]
fn outage_does_not_explain_an_older_harm_that_has_just_returned() {
    let criteria = [("latency".to_owned(), serde_json::json!(1))].into();
    let mut leader = Leader::awaiting_recovery();
    let web = symptom("a-web", "");
    leader.run(100..900, &[]);
    leader.run(900..935, &[since(1, Symptom { criteria, ..web.clone() })]);
    let mut successor = Leader::new();
    successor.tracker.adopt(Vec::from_iter(leader.tracker.unsaved().pop()), 935_000);
    for mut leader in [leader, successor] {
        leader.run(935..940, &[Symptom { is_outage: true, weight: 1, ..web.clone() }]);
        let record = leader.tracker.unsaved().pop().unwrap();
        assert_eq!((record.since_ms, record.criteria.len()), (900_000, 1));
    }
}

#[test]
fn only_an_alert_without_an_application_passes_to_one() {
    for (key, owner) in [("alert/1", "blog"), ("job/web", "")] {
        let mut leader = Leader::new();
        for (seconds, application) in [(1..40, ""), (40..50, "blog"), (50..60, "shop")] {
            let mut one = symptom(key, "");
            one.finding.application = application.into();
            leader.run(seconds, &[Symptom { team_view: Some(one.finding.clone()), ..one }]);
        }
        assert_eq!(leader.tracker.open()[0].team_view.as_ref().unwrap().application, owner);
        assert_eq!(leader.tracker.unsaved()[0].worst.application, owner);
    }
}

#[test]
fn new_owner_is_stored_at_once() {
    let mut leader = Leader::new();
    let mut alert = [symptom("alert/1", "")];
    for (seconds, application) in [(1..400, ""), (400..401, "blog")] {
        alert[0].finding.application = application.into();
        leader.run(seconds, &alert);
        let records = leader.tracker.unsaved();
        assert_eq!(records[0].worst.application, application);
        leader.tracker.mark_saved(records);
    }
}

#[test]
fn much_older_companion_does_not_lengthen_an_incident() {
    let harms = [(500, "a-db"), (490, "a-web"), (20, "a-worker")];
    let mut leader = Leader::new();
    leader.run(500..561, &harms.map(|(second, name)| since(second, symptom(name, "a-db"))));
    assert_eq!(leader.run(561..600, &[]), ["590 Resolved after 70 s: a-db"]);
}

#[test]
fn lasting_harm_makes_one_message_and_one_resolution() {
    let mut leader = Leader::new();
    let web = [symptom("shop-web", "")];
    assert_eq!(leader.run(1..20, &web), NOTHING);
    assert_eq!(leader.run(20..100, &[]), NOTHING);
    assert_eq!(leader.run(100..150, &web), ["130 shop-web"]);
    assert_eq!(leader.run(150..170, &[]), NOTHING);
    assert_eq!(leader.run(170..181, &web), NOTHING);
    assert_eq!(leader.run(181..300, &[]), ["210 Resolved after 80 s: shop-web"]);
    let [record] = &leader.tracker.unsaved()[..] else { panic!() };
    assert_eq!((record.since_ms, record.until_ms), (100_000, Some(180_000)));
}

#[test]
fn later_harm_that_shares_a_database_neither_resolves_the_first_nor_hides_behind_it() {
    let mut leader = Leader::new();
    assert_eq!(leader.run(1..300, &[symptom("a-mailer", "a-mailer")]), ["31 a-mailer"]);
    let both = ["a-blog", "a-mailer"].map(|service| symptom(service, "a-blog"));
    assert_eq!(leader.run(300..600, &both), ["330 a-blog"]);
    assert_eq!(leader.run(600..700, &both[1..]), ["629 Resolved after 4 min: a-blog"]);
}

#[test]
fn flipping_origin_delays_nothing_and_revises_the_record() {
    let mut leader = Leader::new();
    let mut messages = Vec::new();
    for (round, origin) in (0..10).zip(["a-db", "a-cache"].into_iter().cycle()) {
        messages.extend(leader.run(round * 10 + 1..round * 10 + 11, &[symptom("a-web", origin)]));
        assert!(leader.tracker.unsaved().iter().all(|record| record.worst.origin == origin));
    }
    assert_eq!(messages, ["31 a-web"]);
}

#[test]
fn harms_of_one_fault_share_a_message_within_their_application() {
    let mut leader = Leader::new();
    let all = ["a-web", "b-web", "a-db", "a-worker"].map(|service| symptom(service, "a-db"));
    assert_eq!(leader.run(1..60, &all[..3]), ["31 a-web", "32 b-web"]);
    assert_eq!(leader.run(60..200, &all), NOTHING);
    assert_eq!(leader.run(200..260, &all[1..]), NOTHING);
    assert_eq!(leader.run(260..400, &all[1..2]), ["289 Resolved after 4 min: a-web"]);
}

#[test]
fn companion_that_outlasts_the_harm_or_returns_gets_its_own_message() {
    let both = ["a-web", "a-worker"].map(|service| symptom(service, "a-db"));
    let mut leader = Leader::new();
    assert_eq!(leader.run(1..100, &both), ["31 a-web"]);
    let messages = leader.run(100..400, &both[1..]);
    assert_eq!(messages, ["219 a-worker", "220 Resolved after 3 min: a-web"]);
    let mut leader = Leader::new();
    leader.run(1..100, &both);
    assert_eq!(leader.run(100..400, &both[..1]), NOTHING);
    assert_eq!(leader.run(400..500, &both), ["430 a-worker"]);
}

#[test]
fn neither_blindness_nor_a_step_of_the_clock_resolves() {
    let mut leader = Leader::new();
    leader.run(1..40, &[symptom("a-web", "")]);
    leader.is_blind = true;
    assert_eq!(leader.run(40..400, &[]), NOTHING);
    assert!(leader.tracker.unsaved()[0].is_unknown);
    leader.is_blind = false;
    assert_eq!(leader.run(9_000..9_020, &[]), NOTHING);
    assert_eq!(leader.run(9_020..9_030, &[]).len(), 1);
}

#[test]
fn cause_is_told_once_and_the_record_keeps_the_worst_state() {
    let state = |title: &str, lacks_cause, weight| {
        let mut symptom = Symptom { weight, ..symptom("a-web", "") };
        (symptom.finding.title, symptom.finding.lacks_cause) = (title.into(), lacks_cause);
        symptom.finding.output = "x".repeat(100_000);
        [symptom]
    };
    let mut leader = Leader::new();
    assert_eq!(leader.run(1..40, &state("fails", true, 9)), ["31 fails"]);
    assert_eq!(leader.run(40..50, &state("KeyError", false, 3)), ["40 Update: KeyError"]);
    for (round, later) in (5..).zip([("worst", false, 5), ("vague", true, 9), ("fades", false, 1)])
    {
        let symptoms = state(later.0, later.1, later.2);
        assert_eq!(leader.run(round * 10..round * 10 + 10, &symptoms), NOTHING);
    }
    assert_eq!(leader.run(80..200, &[]), ["109 Resolved after 78 s: fails"]);
    let [record] = &leader.tracker.unsaved()[..] else { panic!() };
    assert_eq!(record.worst.title, "worst");
    assert!(serde_json::to_vec(record).unwrap().len() < 3_000);
}

#[test]
fn revisions_are_written_ever_more_rarely() {
    let mut tracker = Tracker::default();
    let mut writes = 0;
    for second in 1..86_400 {
        tracker.observe(&[symptom("a-web", &second.to_string())], |_, _| false, second * 1_000);
        let records = tracker.unsaved();
        writes += records.len();
        tracker.mark_saved(records);
    }
    assert!((20..50).contains(&writes), "{writes}");
}

#[test]
fn retention_drops_the_old_and_then_the_oldest_of_the_noisiest() {
    const DAY_MS: u64 = 86_400_000;
    let past = |application: &str, until_ms: u64| PastIncident {
        id: until_ms.to_string(),
        application: application.into(),
        until_ms,
    };
    let mut all = vec![past("quiet", 9 * DAY_MS), past("quiet", 10 * DAY_MS)];
    all.extend((0..1_000).map(|n| past("noisy", 50 * DAY_MS + n)));
    assert_eq!(expired(&all[..1_000], 99 * DAY_MS), [&all[0]; 0]);
    assert_eq!(expired(&all, 100 * DAY_MS), [&all[0], &all[2]]);
}

#[test]
fn quiet_incident_waits_for_its_recovery_and_says_how_it_has_ended() {
    for (ending, expected) in [
        (None, "699 Closed after 98 s, recovery not observed: a-web"),
        (Some(Ending::Removed), "400 Closed after 98 s, stopped or removed: a-web"),
        (Some(Ending::Recovered), "400 Resolved after 98 s: a-web"),
    ] {
        let mut leader = Leader::awaiting_recovery();
        assert_eq!(leader.run(100..400, &[]), NOTHING);
        leader.ending = ending;
        assert_eq!(leader.run(400..800, &[]), [expected]);
    }
}

#[test]
fn recovery_counts_until_the_next_symptom() {
    for (later, messages) in [(vec![], 1), (vec![symptom("a-web", "")], 0)] {
        let mut leader = Leader { ending: Some(Ending::Recovered), ..Leader::awaiting_recovery() };
        leader.run(100..110, &[]);
        leader.ending = None;
        leader.run(110..111, &later);
        assert_eq!(leader.run(111..400, &[]).len(), messages);
    }
}

#[test]
fn successors_keep_the_first_criterion_and_the_ending() {
    let mut first = Leader::awaiting_recovery();
    first.run(100..200, &[]);
    let stored = serde_json::to_string(&first.tracker.unsaved()).unwrap();
    let [mut second, mut third] = [200_000, 900_000].map(|now_ms| {
        let outbox = Outbox::new(first.outbox.ledger().clone(), now_ms);
        Leader { outbox, ending: None, ..Leader::new() }
    });
    second.tracker.adopt(serde_json::from_str(&stored).unwrap(), 200_000);
    assert_eq!(second.run(200..700, &[]), NOTHING);
    second.tracker.review(|record| {
        assert_eq!(record.criteria["a-web"]["latency"], 1);
        None
    });
    second.run(700..810, &[]);
    let record = second.tracker.unsaved().remove(0);
    assert_eq!((record.until_ms, record.ending), (Some(99_000), Some(Ending::Unobserved)));
    third.tracker.endings.add(&record);
    assert!(third.run(900..990, &[])[0].contains("recovery not observed"));
}

#[test]
fn only_harm_that_precedes_or_outlasts_an_outage_has_criteria() {
    for (down_s, end_s, has_criteria) in [(20, 250, false), (100, 250, true), (20, 400, true)] {
        let criteria = [("failures".to_owned(), serde_json::json!(0))].into();
        let failures = [Symptom { criteria, ..symptom("a-web", "") }];
        let mut leader = Leader::new();
        leader.run(1..down_s, &failures);
        leader.run(down_s..200, &[Symptom { is_outage: true, ..symptom("a-web", "") }]);
        leader.run(200..end_s, &failures);
        assert_eq!(leader.tracker.unsaved()[0].criteria.contains_key("a-web"), has_criteria);
    }
}

#[test]
fn record_has_the_cause_that_the_chat_had() {
    let caused = |cause: &str, weight| {
        let mut symptom = Symptom { weight, ..symptom("a-web", "a-web") };
        symptom.finding.title = cause.into();
        symptom.finding.signature = crate::Signature::new("", "", "a-web").with_cause(cause);
        [symptom]
    };
    let mut leader = Leader::new();
    let mut told = String::new();

    for (seconds, cause, weight, expected) in [
        (1..100, "a hang", 5, "a hang"),
        (100..130, "a release", 9, "a hang"),
        (130..300, "a lock", 1, "a lock"),
    ] {
        told = leader.run(seconds, &caused(cause, weight)).pop().unwrap_or(told);
        assert!(told.ends_with(expected), "{told}");
        assert_eq!(leader.tracker.unsaved()[0].worst.title, expected);
    }
}
