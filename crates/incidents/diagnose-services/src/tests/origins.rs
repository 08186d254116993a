use super::*;
use synod_jobs::digest::{ProgramUsage, TaskDigest};

const HOST: &str = "api.example.com:443";

/// Returns a shop whose requests fail at nginx and at web.
fn failing_shop() -> World {
    let peers = ["web", "worker"].map(|from| ["db", "redis", HOST].map(|to| (from, to)));
    World::default()
        .application("shop", &["nginx", "web", "worker", "db", "redis"])
        .calls(&[("nginx", "web")])
        .calls(peers.as_flattened())
        .breaks("nginx", FAILED, 2.0)
        .breaks("web", FAILED, 2.0)
}

fn origin(world: World, errors: &[(&str, &str)]) -> String {
    let log =
        |world: World, (service, message): &(&str, &str)| world.logs(service, message, 1.0, FAULT);
    errors.iter().fold(world, log).verdict().origin
}

#[test]
fn harm_begins_at_the_lowest_harmed_service() {
    let verdict = failing_shop().breaks("db", FAILED, 2.0).verdict();
    assert_eq!(verdict.sentences().summary, "Requests to nginx fail. The problem may begin at db");
    assert_eq!(verdict.affected, ["nginx", "web", "db"]);
}

#[test]
fn errors_lead_to_the_peer_that_they_come_from() {
    let of_db = ("db", "ERROR: the sequence is used up");
    for (errors, expected) in [
        (&[("web", "DataError: the sequence is used up"), of_db][..], "db"),
        (&[("web", "KeyError: 'id'"), of_db], "web"),
        (&[("web", "bad reply of api.example.com")], HOST),
        (&[("web", "HTTPError: HTTP Error 503")], HOST),
        (&[("web", "redis:6379: Connection refused")], "redis"),
        (&[("web", "redis.exceptions.ResponseError")], "web"),
    ] {
        assert_eq!(origin(failing_shop(), errors), expected, "{errors:?}");
    }
}

#[test]
fn peer_that_fails_now_outranks_the_errors_of_an_earlier_fault() {
    let errors = ["web", "db"].map(|name| (name, "ERROR: the transaction is read-only"));
    assert_eq!(origin(failing_shop().breaks("redis", FAILED, 2.0), &errors), "redis");
}

#[test]
fn origin_is_probable_only_with_a_cause_of_its_own() {
    let is_probable = |message: Option<&str>| {
        let world = shop().breaks("web", FAILED, 2.0);
        message
            .into_iter()
            .fold(world, |world, text| world.logs("web", text, 2.0, FAULT))
            .verdict()
            .is_probable
    };
    assert_eq!(
        [None, Some("Read timed out"), Some("KeyError")].map(is_probable),
        [false, false, true]
    );
}

#[test]
fn only_a_prompt_release_moves_the_origin() {
    let released = |second| origin(failing_shop().released("db", second), &[]);
    assert_eq!([ONSET - 20, ONSET - 200, ONSET + 60].map(released), ["db", "web", "web"]);
}

#[test]
fn rollback_neither_passes_the_blame_on_nor_gets_it() {
    let both = failing_shop().released("db", ONSET - 20).released("web", ONSET + 60);
    assert_eq!(
        origin(both.job("web", |web| web.earlier_ms.push((ONSET - 20) * 1_000)), &[]),
        "web"
    );

    let returned = failing_shop().released("db", ONSET - 20).job("db", |db| db.is_return = true);
    assert_eq!(origin(returned, &[]), "web");
}

#[test]
fn slowness_begins_where_most_of_the_extra_time_goes() {
    let slow = || {
        World::default()
            .application("shop", &["web", "db"])
            .calls(&[("web", "db")])
            .breaks("web", SLOW, 1.0)
    };
    let waiting = [(SERVICE, "web"), ("peer", "db")];

    assert_eq!(slow().cores("web", 1.0, FAULT).verdict().origin, "web");
    assert_eq!(slow().gauge(crate::peers::WAITING, &waiting, 1.0, FAULT).verdict().origin, "db");
}

#[test]
fn stopped_dependency_is_the_origin() {
    let world = shop().calls(&[("web", "db")]).breaks("web", FAILED, 2.0).job("db", |db| {
        *db = JobFacts {
            application: "shop".into(),
            is_service: true,
            is_stopped: true,
            ..JobFacts::default()
        };
    });
    let cpu = [(SERVICE, "db"), ("task", "0")];
    let used = |second| if second < ONSET { second as f64 / 100.0 } else { f64::NAN };

    let verdict = world.add("synod_task_cpu_seconds_total", &cpu, used).verdict();
    assert_eq!(
        (&*verdict.origin, &*verdict.sentences().undo),
        ("db", "`synod start shop/db` starts it again")
    );
}

#[test]
fn only_a_process_that_stopped_with_the_incident_moves_the_origin() {
    let stopped = |stopped_ms| {
        let programs = vec![ProgramUsage { stopped_ms, ..ProgramUsage::default() }];
        origin(
            failing_shop().digest(NodeDigest::Task(TaskDigest {
                job: "db".into(),
                programs,
                ..TaskDigest::default()
            })),
            &[],
        )
    };
    assert_eq!([4_000, 50_000, 800_000].map(stopped), ["web", "db", "web"]);
}

#[test]
fn host_that_has_worked_is_the_origin_of_its_refused_connections() {
    let connects = |calm_rate| {
        let labels = |outcome| [(SERVICE, "web"), ("peer", HOST), ("outcome", outcome)];
        let metric = crate::wire_series::CONNECTS[0];
        let world = failing_shop().counter(metric, &labels("ok"), (calm_rate, 1.0), CALM);
        world.counter(metric, &labels("refused"), (1.0, 1.0), FAULT).verdict()
    };

    let verdict = connects(1.0);
    let expected = format!("70 of the last 70 attempts of web to connect to {HOST} were refused");
    assert_eq!((&*verdict.origin, &verdict.sentences().evidence[0]), (HOST, &expected));
    assert_eq!(connects(0.0).origin, "web");
}

fn two_sites(applications: [&str; 2]) -> World {
    let site = |world: World, (application, name)| {
        world.application(application, &[name]).breaks(name, FAILED, 2.0)
    };
    applications.into_iter().zip(["web", "wiki"]).fold(World::default(), site)
}

#[test]
fn harm_at_the_same_time_shares_a_verdict_only_within_an_application() {
    let verdict = two_sites(["shop", "shop"]).verdict();
    assert!(verdict.sentences().blind_spots[0].contains("call each other") && !verdict.is_probable);

    assert_eq!(two_sites(["shop", "blog"]).after(60).verdicts.len(), 2);
    assert_eq!(
        two_sites(["shop", "blog"])
            .calls(&[("web", "db"), ("wiki", "db")])
            .after(60)
            .verdicts
            .len(),
        2
    );
}

#[test]
fn applications_on_a_lost_machine_share_a_verdict_for_as_long_as_they_suffer() {
    let lost =
        |world: World, name| world.gauge(THREADS, &[(SERVICE, name), ("node", "n1")], 1.0, CALM);
    let found = ["web", "wiki"].into_iter().fold(two_sites(["shop", "blog"]), lost).after(240);

    assert_eq!(found.verdicts.len(), 1, "{found:?}");
    assert!(found.verdicts[0].sentences().summary.ends_with("may begin at the machine n1"));
}

#[test]
fn application_that_was_harmed_before_a_machine_was_lost_keeps_its_verdict() {
    let labels = [(SERVICE, "web"), ("node", "n1")];
    let world = shop().breaks("web", FAILED, 2.0);
    let found = world.gauge(THREADS, &labels, 1.0, ALWAYS.start..ONSET + 150).after(200);

    assert_eq!(Vec::from_iter(found.verdicts.iter().map(|one| &*one.lost_machine)), [""]);
}
