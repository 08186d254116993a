//! Transcripts of the chat for second faults, interventions, stories and late alarms.

use super::tests::symptom;
use super::*;
use crate::{Failure, Finding, Ledger, Message, Outbox, Signature};
use std::ops::Range;

const NOTHING: [&str; 0] = [];

struct Leader {
    tracker: Tracker,
    outbox: Outbox,
    ending: fn(&IncidentRecord) -> Option<Ending>,
    silenced: &'static str,
    is_chat_down: bool,
    sent: Vec<Message>,
}

impl Leader {
    fn new() -> Leader {
        Leader {
            tracker: Tracker::default(),
            outbox: Outbox::new(Ledger::default(), 0),
            ending: |_| Some(Ending::Recovered),
            silenced: "",
            is_chat_down: false,
            sent: Vec::new(),
        }
    }

    /// Returns a leader that knows only what this one has stored.
    fn successor(&self, second: u64) -> Leader {
        let records = serde_json::to_string(&self.tracker.unsaved()).unwrap();
        let ledger = serde_json::to_string(self.outbox.ledger()).unwrap();
        Leader::from_stored(&records, &ledger, second)
    }

    fn from_stored(records: &str, ledger: &str, second: u64) -> Leader {
        let outbox = Outbox::new(serde_json::from_str(ledger).unwrap(), second * 1_000);
        let mut leader = Leader { outbox, ..Leader::new() };
        leader.tracker.adopt(serde_json::from_str(records).unwrap(), second * 1_000);
        leader
    }

    /// Observes the symptoms once a second, and returns each message as `SECOND TITLE`.
    fn run(&mut self, seconds: Range<u64>, symptoms: &[Symptom]) -> Vec<String> {
        let mut transcript = Vec::new();
        for second in seconds {
            let now_ms = second * 1_000;
            self.tracker.review(self.ending);
            self.tracker.observe(symptoms, |_, _| false, now_ms);

            let view = |OpenIncident { finding, .. }| Finding {
                is_silenced: finding.key == self.silenced,
                ..finding
            };
            let confirmed = self.tracker.open().into_iter().filter(|open| open.is_confirmed);
            let findings = Vec::from_iter(confirmed.map(view));
            let harms = self.tracker.harms();
            self.outbox.observe(&findings, now_ms);
            self.outbox.resolve(|key, _| harms.contains(key), &self.tracker.endings, now_ms);

            let Some(message) = self.outbox.due(now_ms).cloned() else { continue };
            if self.is_chat_down {
                let reason = String::new();
                let failure = Failure { reason, is_rejected: false, retry_after_ms: None };
                self.outbox.record(Err(failure), now_ms);
                continue;
            }
            transcript.push(format!("{second} {}", message.title()));
            self.sent.push(message);
            self.outbox.record(Ok(()), now_ms);
        }
        transcript
    }

    fn body(&self, index: usize) -> String {
        self.sent[index].body_and_link(3_000, Some("")).0
    }
}

/// Returns a fault of `a-web`, whose title names its signature.
fn fault(page: &str, error: &str, origin: &str) -> Symptom {
    let mut symptom = symptom("a-web", origin);
    symptom.finding.title = format!("{page} {error} {origin}").trim().into();
    symptom.finding.signature = Signature::new(page, error, origin);
    symptom.finding.lacks_cause = error.is_empty();
    symptom
}

fn after_restart(second: u64, symptom: Symptom) -> Symptom {
    let summary = "a-web was restarted".to_owned();
    let intervention = Intervention { at_ms: second * 1_000, summary, is_futile: false };
    Symptom { intervention: Some(intervention), ..symptom }
}

pub(super) fn machine() -> Symptom {
    let finding = Finding {
        key: "node/n2".into(),
        title: "n2 is down".into(),
        remedy: "start n2".into(),
        ..Finding::default()
    };
    Symptom { finding, delay_ms: 30_000, ..Symptom::default() }
}

pub(super) fn victim(service: &str) -> Symptom {
    let mut symptom = symptom(service, "");
    symptom.finding.title = format!("{service} lacks its machine");
    symptom.finding.part_of = "node/n2".into();
    symptom
}

pub(super) fn failover(service: &str, second: u64) -> Symptom {
    let finding = Finding {
        key: format!("failover/{service}/{second}"),
        title: format!("{service} has failed over at {second}"),
        details: vec!["its last writes are lost".into()],
        remedy: format!("export {service}"),
        is_event: true,
        since_ms: second * 1_000,
        ..victim(service).finding
    };
    Symptom { finding, ..Symptom::default() }
}

#[test]
fn another_page_error_or_origin_is_news_once() {
    let first = [fault("/order", "KeyError", "a-web")];
    for (second, title, note) in [
        (fault("/cart", "KeyError", "a-web"), "/cart KeyError a-web", "Another page"),
        (fault("/order", "TypeError", "a-web"), "/order TypeError a-web", "another way"),
        (fault("/order", "KeyError", "a-db"), "/order KeyError a-db", "elsewhere"),
    ] {
        let second = [second];
        let mut leader = Leader::new();
        assert_eq!(leader.run(1..300, &first), ["31 /order KeyError a-web"]);
        assert_eq!(leader.run(300..500, &second), [format!("360 Update: {title}")]);
        assert!(leader.body(1).contains(note), "{}", leader.body(1));

        let mut successor = leader.successor(500);
        assert_eq!(successor.run(500..700, &first), NOTHING);
        assert_eq!(successor.run(700..900, &second), NOTHING);
    }
}

#[test]
fn brief_change_and_the_first_page_are_no_news() {
    let mut leader = Leader::new();
    leader.run(1..100, &[fault("", "KeyError", "")]);
    assert_eq!(leader.run(100..300, &[fault("/order", "KeyError", "a-web")]), NOTHING);
    assert_eq!(leader.run(300..350, &[fault("/cart", "TypeError", "a-db")]), NOTHING);
    assert_eq!(leader.run(350..500, &[fault("/order", "KeyError", "a-web")]), NOTHING);

    let messages = leader.successor(500).run(500..600, &[fault("/cart", "KeyError", "a-web")]);
    assert_eq!(messages, ["560 Update: /cart KeyError a-web"]);
}

#[test]
fn errors_that_all_differ_make_few_updates_in_four_hours() {
    let mut leader = Leader::new();
    for second in (1..14_400).step_by(10) {
        leader.run(second..second + 10, &[fault("", &second.to_string(), "")]);
    }
    assert!((5..=9).contains(&leader.sent.len()), "{}", leader.sent.len());
}

#[test]
fn restart_that_cures_a_hang_is_not_its_cause() {
    let mut leader = Leader::new();
    assert_eq!(leader.run(1..100, &[fault("", "", "a-web")]), ["31 a-web"]);

    let refused = [after_restart(100, fault("", "ECONNREFUSED", "a-proxy"))];
    assert_eq!(leader.run(100..130, &refused), NOTHING);
    let mut successor = leader.successor(130);
    assert_eq!(successor.run(130..180, &refused), NOTHING);
    assert_eq!(successor.run(180..300, &[]), ["209 Resolved after 2 min: a-web"]);

    let worst = successor.tracker.unsaved().remove(0).worst;
    assert_eq!([worst.title, worst.origin], ["a-web", "a-web"]);
}

#[test]
fn fault_that_outlasts_an_intervention_is_news_but_not_the_stored_cause() {
    let mut leader = Leader::new();
    leader.run(1..100, &[fault("", "KeyError", "")]);

    let worse = Symptom { weight: 9, ..fault("", "SyntaxError", "") };
    assert_eq!(leader.run(100..400, &[after_restart(100, worse)]), ["280 Update: SyntaxError"]);
    assert!(leader.body(1).contains("It continues after a-web was restarted"));
    assert_eq!(leader.tracker.unsaved()[0].worst.title, "KeyError");
}

#[test]
fn news_that_a_repair_overtakes_is_not_sent() {
    let mut leader = Leader::new();
    leader.run(1..300, &[fault("/order", "KeyError", "a-web")]);

    let second = fault("/cart", "TypeError", "a-web");
    assert_eq!(leader.run(300..330, std::slice::from_ref(&second)), NOTHING);
    assert_eq!(leader.run(330..400, &[after_restart(330, second)]), NOTHING);
}

#[test]
fn origin_that_is_found_after_the_first_message_joins_the_incident() {
    let mut leader = Leader::new();
    leader.run(1..40, &[fault("", "", "")]);

    let explained = fault("", "KeyError", "a-db");
    assert_eq!(leader.run(40..60, std::slice::from_ref(&explained)), ["40 Update: KeyError a-db"]);
    assert_eq!(leader.run(60..300, &[explained, symptom("a-db", "a-db")]), NOTHING);
}

#[test]
fn change_before_an_incident_may_be_its_cause() {
    let mut leader = Leader::new();
    leader.run(1..40, &[after_restart(20, fault("", "", "a-web"))]);

    let explained = [after_restart(20, fault("", "KeyError", "a-web"))];
    assert_eq!(leader.run(40..50, &explained), ["40 Update: KeyError a-web"]);
    assert_eq!(leader.tracker.unsaved()[0].worst.title, "KeyError a-web");
}

#[test]
fn lost_machine_is_one_story() {
    let mut leader = Leader::new();
    let mut all = vec![machine(), victim("a-db")];
    assert_eq!(leader.run(1..20, &all), NOTHING);
    all.extend([victim("b-web"), victim("c-web")]);
    assert_eq!(leader.run(20..60, &all), ["31 n2 is down"]);
    all.extend([failover("a-db", 55), failover("b-db", 55)]);
    assert_eq!(leader.run(60..200, &all), ["80 Update: n2 is down"]);

    // The services need another minute after the machine has returned.
    let mut successor = leader.successor(200);
    assert_eq!(successor.run(200..260, &all[1..]), NOTHING);
    assert_eq!(successor.run(260..900, &all[4..]), ["289 Resolved after 3 min: n2 is down"]);

    assert_eq!(leader.body(0), "also: a-db lacks its machine\n\nstart n2");
    let update = [
        "a-db has failed over at 55: its last writes are lost",
        "b-db has failed over at 55: its last writes are lost",
        "also: b-web lacks its machine",
        "also: c-web lacks its machine",
        "",
        "export a-db",
        "export b-db",
    ];
    assert_eq!(leader.body(1), update.join("\n"));
}

#[test]
fn part_that_the_first_message_has_foretold_makes_no_update() {
    let mut stranded = victim("a-db");
    stranded.finding.is_foretold = true;

    let mut leader = Leader::new();
    leader.run(1..10, &[machine()]);
    assert_eq!(leader.run(10..300, &[machine(), stranded]), ["31 n2 is down"]);
}

#[test]
fn foretold_part_is_no_news_while_its_machine_returns() {
    let mut stranded = victim("a-db");
    stranded.finding.is_foretold = true;

    let mut leader = Leader::new();
    leader.run(1..50, &[machine()]);
    assert_eq!(leader.run(50..300, &[machine(), stranded]), NOTHING);
    assert_eq!(leader.run(300..320, &[machine(), victim("a-db")]), NOTHING);
}

#[test]
fn slowness_that_lingers_in_a_window_stays_in_its_story() {
    let mut slow = victim("a-web");
    slow.finding.cause = "clients suffer".into();

    let mut leader = Leader::new();
    leader.run(1..100, &[machine(), slow.clone()]);

    slow.finding.part_of.clear();
    assert_eq!(leader.run(100..260, &[slow]), NOTHING);
    assert_eq!(leader.run(260..400, &[]), ["289 Resolved after 98 s: n2 is down"]);
}

#[test]
fn part_that_is_due_first_begins_the_story() {
    let stranded = Symptom { delay_ms: 10_000, ..victim("a-db") };
    assert_eq!(Leader::new().run(1..99, &[stranded, machine()]), ["11 n2 is down"]);
}

#[test]
fn crash_loop_after_a_lost_machine_is_news_for_the_team_and_the_operator() {
    let crashes = fault("", "crash loop", "");

    let mut team = Leader::new();
    assert_eq!(team.run(1..100, &[victim("a-web")]), ["31 a-web lacks its machine"]);
    assert_eq!(team.run(100..400, std::slice::from_ref(&crashes)), ["160 Update: crash loop"]);

    let mut operator = Leader::new();
    assert_eq!(operator.run(1..100, &[machine(), victim("a-web")]), ["31 n2 is down"]);
    assert_eq!(operator.run(100..400, &[machine(), crashes]), ["219 crash loop"]);
}

#[test]
fn silence_of_the_head_hides_none_of_its_parts() {
    let mut leader = Leader::new();
    leader.run(1..50, &[machine()]);
    leader.silenced = "node/n2";

    let all = [machine(), victim("a-web"), failover("a-db", 50)];
    let expected = ["50 a-db has failed over at 50", "80 a-web lacks its machine"];
    assert_eq!(leader.run(50..200, &all), expected);
}

#[test]
fn end_of_a_story_names_the_harms_that_await_their_recovery() {
    let mut leader = Leader::new();
    leader.ending = |record| (record.harm == "node/n2").then_some(Ending::Recovered);
    leader.run(1..100, &[machine(), victim("a-web")]);

    assert_eq!(leader.run(100..900, &[]), ["129 Resolved after 98 s: n2 is down"]);
    assert_eq!(leader.body(1), "not yet seen to work again: a-web lacks its machine");
}

#[test]
fn harm_that_begins_after_its_head_has_ceased_gets_its_own_message() {
    let mut leader = Leader::new();
    leader.ending = |_| None;
    leader.run(0..60, &[machine()]);
    leader.run(60..120, &[]);

    let sent = leader.run(120..180, &[victim("a-web")]);
    assert!(sent.iter().any(|title| title.contains("a-web lacks its machine")), "{sent:?}");
}

#[test]
fn successor_does_not_end_a_story_whose_part_it_has_yet_to_judge() {
    let mut leader = Leader::new();
    leader.run(0..100, &[machine(), victim("a-web")]);

    let mut successor = leader.successor(100);
    successor.ending = |record| (record.harm == "node/n2").then_some(Ending::Recovered);
    assert_eq!(successor.run(100..400, &[]), NOTHING);

    successor.ending = |_| Some(Ending::Recovered);
    assert_eq!(successor.run(400..500, &[]).len(), 1);
}

#[test]
fn outage_that_is_over_is_recorded_without_an_alarm() {
    let failing = symptom("a-web", "");
    let fading = [Symptom { is_fading: true, ..failing.clone() }];

    let mut leader = Leader::new();
    leader.run(1..10, &[failing]);
    assert_eq!(leader.run(10..60, &fading), NOTHING);
    assert_eq!(leader.run(60..200, &[]), NOTHING);
    assert_eq!(leader.tracker.unsaved()[0].until_ms, Some(59_000));

    assert_eq!(Leader::new().run(1..300, &fading), ["181 a-web"], "it never ends");

    let mut leader = Leader::new();
    assert_eq!(leader.run(1..160, &fading), NOTHING, "a window of two minutes still has it");
    assert_eq!(leader.run(160..300, &[]), NOTHING);
}

#[test]
fn alarm_that_is_delivered_after_its_outage_says_so() {
    let mut leader = Leader { is_chat_down: true, ..Leader::new() };
    leader.run(1..60, &[symptom("a-web", "")]);
    leader.run(60..100, &[]);

    leader.is_chat_down = false;
    assert_eq!(leader.run(100..300, &[]), ["154 a-web", "155 Resolved after 58 s: a-web"]);
    assert!(leader.body(0).starts_with("This is over."), "{}", leader.body(0));
}

#[test]
fn message_has_the_first_ranked_details_and_the_record_has_all() {
    let mut symptom = symptom("a-web", "");
    symptom.finding.details = ["cause", "harm", "second", "third", "rest"].map(String::from).into();
    symptom.finding.is_ranked = true;
    symptom.finding.output = "bad file".into();
    symptom.finding.is_stdout = true;

    let mut leader = Leader::new();
    leader.run(1..40, &[symptom]);
    assert_eq!(leader.body(0), "cause\nharm\nsecond\nthird\n\nstdout (last lines):\nbad file");
    assert_eq!(leader.tracker.unsaved()[0].worst.details.len(), 5);
}

#[test]
fn alarm_in_a_chat_begins_with_its_cause() {
    let mut symptom = symptom("a-web", "");
    symptom.finding.details = ["a lock", "harm"].map(String::from).into();
    symptom.finding.leads_with_cause = true;

    let mut leader = Leader::new();
    leader.run(1..40, &[symptom]);
    leader.run(40..99, &[]);

    let alarm = leader.sent[0].with_cause_first();
    assert_eq!(alarm.title(), "Suspected cause: a lock");
    assert_eq!(alarm.finding.details, ["a-web", "harm"]);
    assert_eq!(leader.sent[1].with_cause_first(), leader.sent[1]);
}

#[test]
fn record_and_ledger_that_lack_signatures_continue_without_a_message() {
    let records = r#"[{
        "id": "3f9c1a7be2", "harm": "a-web", "harms": {"a-web": [""]}, "since_ms": 1000,
        "until_ms": null, "is_unknown": false, "quiet_since_ms": null, "ending": null,
        "worst": {"key": "a-web", "cause": "", "application": "a", "service": "", "origin": "",
            "machine": "", "title": "old", "details": [], "output": "", "remedy": "", "page": "",
            "lacks_cause": false, "is_event": false},
        "team_view": null, "weight": 1
    }]"#;
    let ledger = r#"{
        "reported": {"a-web": {"cause": "", "application": "a", "title": "old", "page": "",
            "since_ms": 1000, "is_event": false, "lacks_cause": false, "is_ending": false}},
        "unsent": {}, "absorbed": {}, "beat_ms": 0, "failures": 0, "error": null
    }"#;

    let mut leader = Leader::from_stored(records, ledger, 100);
    assert_eq!(leader.run(100..300, &[fault("/order", "KeyError", "")]), NOTHING);
    assert_eq!(leader.run(300..400, &[fault("/cart", "", "")]), ["360 Update: /cart"]);
    assert_eq!(leader.run(400..500, &[]), ["429 Resolved after 6 min: old"]);
}
