use super::*;
use crate::peers::{CONNECTIONS, WAITING};
use crate::service_signals::LOG_LINES;
use crate::statements::{self, STATEMENT_CALLS, STATEMENT_ERRORS, STATEMENT_SECONDS};
use crate::wire_series::REMOTE_HOLDS;
use synod_diagnose::{Audience, EvidenceKind};
use synod_jobs::digest::{
    CommandRun, ConditionDigest, FileChange, FileEvent, ProgramUsage, ReachedLimit, TaskDigest,
};

fn with_db(response: (&str, f64)) -> World {
    World::default()
        .application("shop", &["web", "db"])
        .calls(&[("web", "db")])
        .breaks("web", response, 2.0)
}

/// Returns the lines of evidence that have some words.
fn lines(verdict: &ServiceVerdict, words: &str) -> Vec<String> {
    verdict.sentences().evidence.into_iter().filter(|line| line.contains(words)).collect()
}

fn kind_of(verdict: &ServiceVerdict, words: &str) -> Option<EvidenceKind> {
    Some(verdict.facts.iter().find(|fact| fact.to_string().contains(words))?.kind)
}

fn errors(verdict: &ServiceVerdict) -> Vec<String> {
    verdict.errors.iter().map(ToString::to_string).collect()
}

#[test]
fn new_errors_come_first_and_routine_ones_are_left_out() {
    let verdict = with_db(FAILED)
        .application("shop", &["cache"])
        .application("blog", &["stranger"])
        .logs("web", "routine", 9.0, ALWAYS)
        .logs("web", "surged", 0.1, CALM)
        .logs("web", "surged", 5.0, FAULT)
        .logs("web", "new", 0.5, FAULT)
        .logs("web", "GET /a 500 Internal Server Error", 9.0, FAULT)
        .logs("cache", "rare", 0.02, FAULT)
        .logs("stranger", "other", 0.02, FAULT)
        .verdict();
    assert_eq!(
        errors(&verdict),
        ["web: new (35 times, new)", "web: surged (357 times)", "cache: rare (once, new)"]
    );
}

#[test]
fn error_that_has_replaced_a_repaired_one_is_the_cause() {
    let world = with_db(FAILED).logs("web", "repaired", 2.0, ONSET..ONSET + 50).logs(
        "web",
        "present",
        2.0,
        ONSET + 60..u64::MAX,
    );
    let summary = world.after(130).verdicts[0].sentences().summary;
    assert!(summary.ends_with("with the new error present"), "{summary}");
}

#[test]
fn new_warning_is_a_cause_and_another_new_line_is_not() {
    let kind = |template| {
        let lines = |text| [(SERVICE, "web"), ("template", text)];
        let world = with_db(SLOW).counter(LOG_LINES, &lines("served *"), (1.0, 1.0), ALWAYS);
        kind_of(
            &world.counter(LOG_LINES, &lines(template), (0.2, 1.0), FAULT).verdict(),
            "a new log line",
        )
    };
    assert_eq!(
        ["WARN busy", "hello"].map(kind),
        [Some(EvidenceKind::Behaviour), Some(EvidenceKind::Context)]
    );
}

impl World {
    /// Adds a statement with its calls per second and its milliseconds, before and after the onset.
    fn sends(mut self, caller: &str, shape: &str, rates: [f64; 2], ms: [f64; 2]) -> World {
        let labels = [(CALLER, caller), (SERVICE, "db"), ("statement", shape)];
        for (index, times) in [CALM, FAULT].into_iter().enumerate() {
            self = self.counter(STATEMENT_CALLS, &labels, (rates[index], 1.0), times.clone());
            self = self.counter(STATEMENT_SECONDS, &labels, (rates[index], ms[index] / 1e3), times);
        }
        self
    }
}

#[test]
fn statements_that_are_new_slower_or_more_frequent_are_quoted() {
    let verdict = with_db(SLOW)
        .sends("web", "SELECT steady", [2.0, 2.0], [1.0, 2.0])
        .sends("web", "SELECT item", [2.0, 800.0], [0.5, 0.5])
        .sends("web", "SELECT scan", [2.0, 2.0], [0.5, 300.0])
        .sends("web", "KEYS ?", [0.0, 0.2], [0.0, 2_000.0])
        .verdict();

    let expected = [
        "a statement of web (KEYS ?) is new: it is sent to db 0.1 times per request, and takes 2 s",
        "a statement of web (SELECT scan) takes 300 ms in db, usually 0.5 ms",
        "a statement of web (SELECT item) is sent to db 400 times per request, usually 1",
    ];
    assert_eq!(lines(&verdict, "a statement"), expected);
}

#[test]
fn statement_that_takes_a_trifle_of_the_time_is_no_cause() {
    let kind = |ms| {
        kind_of(
            &with_db(SLOW).sends("web", "SELECT", [0.4, 0.4], [4.0, ms]).verdict(),
            "a statement",
        )
    };
    assert_eq!(
        [34.0, 2_000.0].map(kind),
        [Some(EvidenceKind::Context), Some(EvidenceKind::Behaviour)]
    );
}

#[test]
fn statement_that_has_begun_to_fail_is_quoted_with_its_code() {
    let failing =
        |shape| [(CALLER, "web"), (SERVICE, "db"), ("statement", shape), ("code", "25006")];
    let verdict = with_db(FAILED)
        .sends("web", "INSERT", [2.0, 2.0], [1.0, 1.0])
        .sends("web", "UPDATE", [2.0, 2.0], [1.0, 1.0])
        .counter(STATEMENT_ERRORS, &failing("INSERT"), (2.0, 1.0), FAULT)
        .counter(STATEMENT_ERRORS, &failing("UPDATE"), (1.0, 1.0), ALWAYS)
        .verdict();

    let expected = "a statement of web (INSERT) fails in db with 25006 (140 times, new), because the database or the table is read-only";
    assert_eq!(lines(&verdict, "a statement"), [expected]);
}

#[test]
fn caller_and_database_list_the_same_statements() {
    let world = with_db(OK).sends("web", "SELECT steady", [4.0; 2], [1.0; 2]).sends(
        "web",
        "SELECT scan",
        [1.0; 2],
        [50.0; 2],
    );
    let reader = Reader::new(&world, (ONSET + 100) * 1_000);

    for service in ["web", "db"] {
        let found = statements::report(&reader, service).unwrap();
        assert_eq!(
            Vec::from_iter(found.slowest.iter().map(|row| &*row.statement)),
            ["SELECT scan", "SELECT steady"]
        );

        let first = &found.most_frequent[0];
        assert_eq!((first.calls, first.calls_per_request), (1_200, Some(2.0)));
    }
    assert!(statements::report(&reader, "other").is_none());
}

#[test]
fn holder_of_a_lock_is_named_only_within_its_application() {
    let evidence = |application| {
        let mut world = with_db(SLOW).application(application, &["cron"]);
        for (caller, kind, age_s) in [("web", "running", 30.0), ("cron", "transaction", 80.0)] {
            let labels =
                [(CALLER, caller), (SERVICE, "db"), ("kind", kind), ("statement", "UPDATE")];
            world = world.gauge(REMOTE_HOLDS[0], &labels, 1.0, FAULT).gauge(
                REMOTE_HOLDS[1],
                &labels,
                age_s,
                FAULT,
            );
        }

        let verdict = world.verdict();
        assert_eq!(verdict.origin, "db");
        verdict.sentences().evidence.remove(0)
    };

    assert!(evidence("shop").starts_with("a statement of cron (UPDATE) is in a transaction"));
    assert!(evidence("blog").starts_with("a job of another application is in a transaction"));
}

#[test]
fn release_comes_with_its_rollback_and_a_later_one_is_given_time() {
    let advice =
        |second| with_db(FAILED).released("web", second).after(70).verdicts[0].sentences().undo;

    assert_eq!(advice(ONSET - 30), "`synod rollback shop/web` undoes the release");
    assert!(advice(ONSET + 62).starts_with("wait a minute: web was released 8 s ago"));
    assert_eq!(advice(ONSET - 200), "");
}

#[test]
fn time_without_requests_does_not_part_a_release_from_its_harm() {
    let world = shop()
        .requests("web", OK, 1.0, ALWAYS.start..ONSET - 200)
        .requests("web", FAILED, 1.0, FAULT);
    assert!(world.released("web", ONSET - 190).verdict().sentences().undo.contains("rollback"));
}

#[test]
fn restart_after_a_lost_session_is_the_cause_of_the_harm_that_follows() {
    let named = |second: u64, is_running| {
        let last_loss = Some((second * 1_000, "n1".to_owned()));
        let world = with_db(FAILED)
            .job("web", |web| (web.last_loss, web.is_running) = (last_loss, is_running));
        lines(&world.verdict(), "because n1 had lost contact").len()
    };
    assert_eq!(
        [named(ONSET - 20, true), named(ONSET - 900, true), named(ONSET - 20, false)],
        [1, 0, 0]
    );
}

fn batch(application: &str, second: u64, is_running: bool) -> impl FnOnce(&mut JobFacts) {
    let began_ms = Some(second * 1_000);
    move |job| {
        *job = JobFacts {
            application: application.into(),
            began_ms,
            is_running,
            ..JobFacts::default()
        }
    }
}

#[test]
fn only_prompt_jobs_and_those_with_connections_are_named() {
    let verdict = with_db(FAILED)
        .breaks("db", FAILED, 2.0)
        .job("export", batch("shop", ONSET - 15, true))
        .job("done", batch("shop", ONSET - 15, false))
        .job("leak", batch("shop", ONSET - 895, true))
        .job("old", batch("shop", ONSET - 895, true))
        .job("repair", batch("shop", ONSET + 40, true))
        .job("foreign", batch("blog", ONSET - 15, true))
        .gauge(CONNECTIONS, &[(SERVICE, "leak"), ("peer", "db")], 97.0, ALWAYS)
        .verdict();

    let expected = [
        "the job leak began 15 min before the incident, and holds 97 connections to db",
        "the job export began 20 s before the incident, and is still running",
        "the job done began 20 s before the incident, and has ended",
    ];
    assert_eq!(lines(&verdict, "the job"), expected);
    assert!(verdict.sentences().undo.starts_with("`synod job stop leak`"));
}

#[test]
fn job_that_runs_every_minute_is_left_out_unless_it_is_overdue() {
    let named = |period_s: u64, is_running| {
        let world = with_db(FAILED).job("tick.1", batch("shop", ONSET - 15, is_running));
        lines(
            &world.job("tick.1", |run| run.period_ms = Some(period_s * 1_000)).verdict(),
            "tick.1",
        )
        .len()
    };
    assert_eq!(
        [named(60, false), named(120, true), named(60, true), named(86_400, false)],
        [0, 0, 1, 1]
    );
}

#[test]
fn only_a_recent_command_of_a_person_is_a_suspect() {
    let kind = |second: u64, is_own| {
        let began_ms = second * 1_000;
        let run = CommandRun {
            job: "db".into(),
            is_own,
            began_ms,
            ended_ms: Some(began_ms),
            ..CommandRun::default()
        };
        kind_of(&with_db(SLOW).digest(NodeDigest::Command(run)).verdict(), "a command")
    };

    assert_eq!(kind(ONSET - 20, false), Some(EvidenceKind::Change));
    assert_eq!(
        [kind(ONSET - 120, false), kind(ONSET - 20, true)],
        [Some(EvidenceKind::Context); 2]
    );
    assert_eq!([kind(ONSET - 600, false), kind(ONSET + 40, false)], [None; 2]);
}

#[test]
fn command_that_investigated_an_incident_is_not_blamed_for_the_next() {
    let began_ms = (ONSET + 50) * 1_000;
    let run = CommandRun {
        job: "web".into(),
        began_ms,
        ended_ms: Some(began_ms),
        ..CommandRun::default()
    };
    let world = shop()
        .requests("web", OK, 2.0, ALWAYS)
        .requests("web", FAILED, 2.0, ONSET..ONSET + 60)
        .requests("web", FAILED, 2.0, ONSET + 100..u64::MAX);

    let verdict = world.digest(NodeDigest::Command(run)).after(130).verdicts.remove(0);
    assert_eq!((verdict.since_ms, kind_of(&verdict, "a command")), ((ONSET + 105) * 1_000, None));
}

#[test]
fn reached_limit_of_several_instances_is_one_fact_that_names_its_holder() {
    let instance = |world: World, task| {
        let labels = [(SERVICE, "web"), ("task", task)];
        let program =
            ProgramUsage { name: "gunicorn".into(), open_files: 64, ..Default::default() };
        world
            .gauge("synod_task_process_open_files", &labels, 64.0, FAULT)
            .gauge("synod_task_process_open_files_limit", &labels, 64.0, ALWAYS)
            .digest(NodeDigest::Task(TaskDigest {
                job: "web".into(),
                instance: task.into(),
                programs: vec![program],
                backlog: 0,
            }))
    };
    let world = ["0@n1", "1@n2"].into_iter().fold(shop().breaks("web", FAILED, 2.0), instance);

    assert_eq!(
        lines(&world.verdict(), "is at its limit"),
        ["a process of web (gunicorn) is at its limit of 64 open files, with 64 in use"]
    );
}

#[test]
fn verdict_gets_each_limit_once_and_only_the_files_that_changed_near_its_start() {
    let change = |(path, second): (&str, u64)| FileChange {
        path: path.into(),
        event: FileEvent::Emptied,
        at_ms: second * 1_000,
        others: 0,
    };
    let digest = |world: World, job: &str| {
        world.digest(NodeDigest::Conditions(ConditionDigest {
            job: job.into(),
            changes: [("/old", ONSET - 300), ("/a", ONSET), ("/late", ONSET + 50)]
                .map(change)
                .into(),
            limits: vec![ReachedLimit::ReadOnly { volume: "data".into() }],
            locks: Vec::new(),
            blind_spots: vec!["sessions".into()],
        }))
    };
    let verdict = ["web", "web", "wiki"]
        .into_iter()
        .fold(shop().breaks("web", FAILED, 2.0), digest)
        .verdict();

    assert_eq!(
        lines(&verdict, "a file"),
        ["a file in a volume of web (/a) was emptied 5 s before the incident"]
    );
    assert_eq!(
        [lines(&verdict, "read-only").len(), lines(&verdict, "not visible in web: sessions").len()],
        [1, 1]
    );

    let findings = MonitorFindings { verdicts: vec![verdict], ..MonitorFindings::default() };
    let seen = [true, false].map(|reads_all_jobs| {
        let audience = Audience { reads_all_jobs, ..Audience::unrestricted() };
        format!("{:?}", audience.diagnose(vec![], vec![], findings.clone())).contains("(/a)")
    });
    assert_eq!(seen, [true, false]);
}

#[test]
fn process_is_named_only_for_memory_that_it_holds() {
    let named = |resident_bytes| {
        let programs = vec![ProgramUsage { resident_bytes, ..ProgramUsage::default() }];
        let found =
            shop()
                .add("synod_task_memory_bytes", &[(SERVICE, "web")], |s| {
                    if s < ONSET { 2e8 } else { 5e8 }
                })
                .digest(NodeDigest::Task(TaskDigest {
                    job: "web".into(),
                    programs,
                    ..Default::default()
                }))
                .after(20);
        anomalies(&found).iter().any(|line| line.starts_with("a process"))
    };
    assert_eq!([180_000_000, 450_000_000].map(named), [false, true]);
}

#[test]
fn service_hangs_only_if_it_answers_nothing_and_waits_for_nothing() {
    const RESTART: &str = "`synod restart shop/web` replaces its instances";
    let timeout = ("5xx", 10.0);
    let advice = |world: World| world.verdict().sentences().undo;

    assert_eq!(advice(with_db(timeout)), RESTART);
    assert_eq!(advice(with_db(timeout).requests("web", OK, 0.5, ALWAYS)), "", "it answers some");
    assert_eq!(advice(with_db(FAILED)), "", "it fails at once");

    let waiting = with_db(timeout).gauge(WAITING, &[(SERVICE, "web"), ("peer", "db")], 8.0, FAULT);
    assert_eq!(advice(waiting), "");
}

#[test]
fn only_load_that_the_traffic_explains_is_spread() {
    let advice = |rate, scalable_count| {
        let world = shop()
            .requests("web", OK, 2.0, CALM)
            .requests("web", SLOW, rate, FAULT)
            .cores("web", 1.0, FAULT);
        world.job("web", |web| web.scalable_count = scalable_count).verdict().sentences().undo
    };

    assert!(advice(200.0, Some(2)).starts_with("`synod scale shop/web 4`"));
    assert_eq!([advice(200.0, None), advice(2.0, Some(2))], ["", ""]);
}

#[test]
fn error_of_several_instances_is_quoted_once() {
    let mut world = shop().breaks("web", FAILED, 10.0).logs("web", "request 1 failed", 10.0, FAULT);
    let examples = &mut world.round.inputs.examples;
    let other = ErrorExample { message: "request 2 failed".into(), ..examples[0].1.clone() };
    examples.push((false, other));

    assert_eq!(world.verdict().errors.len(), 1);
}
