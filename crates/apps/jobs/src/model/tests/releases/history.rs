//! The history of an application that three users change.

use super::ROLLBACK;
use super::world::{File, SHOP, World, file};
use crate::model::history::{
    Author, CERTIFICATES, Commit, Entry, History, Kind, Query, Verb, application_exists,
    owned_since_ms, removed_ms,
};
use crate::model::releases::{Action, Intent, Plan, forget_releases};
use crate::model::state::keys;
use crate::model::volumes::operations::{self, Operation};
use crate::{Job, JobChange, Visibility, VolumeRecord};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use synod_base::Rng;
use synod_client::Change;
use synod_kv_coordination::ROUTES;

const USERS: [&str; 3] = ["ann", "bob", "eve"];
const WEB: &str = "shop-web";
const WORKER: &str = "shop-worker";
const SITE: &str = "shop.test";
const TOKEN_KEY: &str = "synod/file/node/03/shop/secrets/token";

fn as_user<T>(world: &mut World, user: &str, command: impl FnOnce(&mut World) -> T) -> T {
    world.author = Some(Author { user: Some(user.into()), ..Author::default() });
    let result = command(world);
    world.author = Some(Author::synod());
    result
}

/// Runs a command, and lets the cluster carry it out.
fn run<T>(world: &mut World, user: &str, command: impl FnOnce(&mut World) -> T) -> T {
    let result = as_user(world, user, command);
    world.settle();
    result
}

fn deployed() -> World {
    let mut world = World::new();
    run(&mut world, "ann", |world| world.deploy(&file(1)));
    world
}

fn history(world: &World) -> History {
    world.with_cluster(|cluster| History::read(cluster.read, SHOP)).unwrap()
}

fn put(world: &mut World, key: &str, value: String) {
    assert!(world.write(&[], vec![Change::Put(key.into(), value.into(), 0)]));
}

fn set_route(world: &mut World, options: Value) {
    let route = json!({ "service": WEB, "options": options });
    put(world, &format!("{ROUTES}{SITE}"), route.to_string());
}

fn scale(world: &mut World, name: &str, count: u32) {
    let job = Box::new(Job { count, ..world.view.jobs[name].record.job.clone() });
    world.change(JobChange::Deploy {
        job,
        anyway: true,
        restart: false,
        revision: None,
        take_over: false,
    });
}

fn set_variable(world: &mut World, job: &str, name: &str, value: &str) -> Plan {
    let variables = [(name.to_owned(), Some(value.to_owned()))].into();
    world.submit(Intent::SetVariables { job: job.into(), variables })
}

/// Returns the state of each job, route and secret, by its name.
fn observe(world: &World) -> BTreeMap<String, Value> {
    let mut state = BTreeMap::new();
    for record in world.view.jobs_of(SHOP) {
        let outline = json!([record.job, record.stopped, record.rollout.version]);
        state.insert(record.job.name.clone(), outline);
    }
    for (key, stored) in &world.keys.entries {
        let key = std::str::from_utf8(key).unwrap();
        if let Some(name) = key.strip_prefix(ROUTES).or((key == TOKEN_KEY).then_some("token")) {
            state.insert(name.to_owned(), serde_json::from_slice(&stored.value).unwrap());
        }
    }
    state
}

/// Returns the jobs and routes that a plan says it will change.
fn announced(plan: &Plan) -> BTreeSet<String> {
    let steps = plan.steps.iter().filter(|step| step.action != Action::Unchanged);
    let lines = plan.widenings.iter().chain(&plan.deletions);
    let routes = lines.filter_map(|line| line.split_once("route ")?.1.split(':').next());
    steps.map(|step| step.job.as_str()).chain(routes).map(str::to_owned).collect()
}

/// Sends a random command, and returns what it names. Each has another `number`.
fn random_command(world: &mut World, rng: &mut Rng, number: u64) -> BTreeSet<String> {
    let job = [WEB, WORKER][rng.below(2) as usize];
    let record = world.view.jobs[job].record.clone();
    let named = BTreeSet::from([job.to_owned()]);

    let plan = match rng.below(9) {
        0 => return announced(&world.deploy(&file(number))),
        1 => {
            let Ok((plan, writes)) = world.plan(ROLLBACK) else { return BTreeSet::new() };
            world.write_all(writes);
            return announced(&plan);
        }
        2 => {
            set_route(world, json!({ "rate_limit": format!("{number}/s") }));
            return [SITE.to_owned()].into();
        }
        3 => {
            put(world, TOKEN_KEY, number.to_string());
            return ["token".to_owned()].into();
        }
        _ if record.stopped => world.submit(Intent::Start(vec![job.into()])),
        4 => world.submit(Intent::Stop(Some(vec![job.into()]))),
        5 => world.submit(Intent::Restart(vec![job.into()])),
        6 => set_variable(world, job, "LEVEL", &number.to_string()),
        7 => {
            world.change(JobChange::Stop { name: job.into() });
            return named;
        }
        _ => {
            scale(world, job, 3 - record.job.count);
            return named;
        }
    };

    assert_eq!(announced(&plan), named);
    named
}

#[test]
fn random_command_changes_what_it_names_and_is_recorded_under_its_author() {
    for seed in 0..6 {
        let mut rng = Rng::new(seed);
        let mut world = deployed();
        for number in 2..22 {
            let user = USERS[rng.below(3) as usize];
            let before = observe(&world);
            let known = history(&world).0.len();
            let named = run(&mut world, user, |world| random_command(world, &mut rng, number));

            let after = observe(&world);
            let mut changed = BTreeSet::from_iter(before.keys().chain(after.keys()).cloned());
            changed.retain(|name| before.get(name) != after.get(name));
            assert_eq!(changed, named, "seed {seed}, command {number}");

            let History(mut entries) = history(&world);
            entries.truncate(entries.len() - known);
            assert!(entries.iter().all(|entry| entry.author.to_string() == user), "{entries:#?}");

            entries.retain(|entry| entry.kind != Kind::Run);
            let mut recorded = Vec::from_iter(entries.into_iter().map(|entry| entry.name));
            recorded.sort();
            assert_eq!(recorded, Vec::from_iter(changed), "seed {seed}, command {number}");
        }
    }
}

#[test]
fn automatic_rollback_is_synods_and_has_its_reason() {
    let mut world = deployed();
    let broken = File { broken: "worker", undoes_failure: true, ..file(3) };
    run(&mut world, "bob", |world| world.deploy(&broken));

    let line = |entry: &Entry| format!("{}: {}", entry.author, entry.summary());
    let lines = Vec::from_iter(history(&world).0.iter().map(line));
    for expected in [
        "bob: shop-worker was changed (release 2)",
        "Synod: shop-worker was rolled back (release 2 failed)",
        "Synod: release 2 of shop has failed",
        "Synod: release 3 of shop was requested (rollback to 1, because release 2 failed)",
    ] {
        assert!(lines.iter().any(|line| line == expected), "{expected}: {lines:#?}");
    }
}

#[test]
fn superseded_release_keeps_the_credit_for_its_steps() {
    let mut world = deployed();
    as_user(&mut world, "bob", |world| world.deploy(&file(3)));
    run(&mut world, "eve", |world| set_variable(world, WORKER, "LEVEL", "1"));

    let history = history(&world);
    for (kind, name, user) in [
        (Kind::Service, WEB, "bob"),
        (Kind::Route, "v3.test", "bob"),
        (Kind::Service, WORKER, "eve"),
    ] {
        assert_eq!(history.last(kind, name, |_| true).unwrap().author.to_string(), user, "{name}");
    }
}

#[test]
fn plans_name_the_changes_by_hand_that_they_overwrite() {
    let mut world = deployed();
    run(&mut world, "bob", |world| set_variable(world, WEB, "LEVEL", "7"));
    let notices = world.plan(ROLLBACK).unwrap().0.notices.join("\n");
    assert!(notices.contains("shop-web: replaces a change by bob at "), "{notices}");

    run(&mut world, "eve", |world| scale(world, WEB, 2));
    run(&mut world, "bob", |world| world.submit(Intent::Stop(Some(vec![WORKER.into()]))));
    let notices = world.deploy(&file(1)).notices.join("\n");
    for expected in ["a change by eve", "(instances: 2 -> 1)", "although it was stopped by bob"] {
        assert!(notices.contains(expected), "{notices}");
    }
}

#[test]
fn entries_name_variables_and_have_no_values_or_secrets() {
    let mut world = deployed();
    for (name, value) in
        [("DB_PASSWORD", "hunter2"), ("DB", "postgres://u:hunter3@db"), ("MODE", "fast")]
    {
        run(&mut world, "bob", |world| set_variable(world, WEB, name, value));
    }
    set_route(&mut world, json!({ "basic_auth": ["guest:hunter4"] }));
    put(&mut world, TOKEN_KEY, "hunter5".into());

    let stored = json!(history(&world).0).to_string();
    assert!(!stored.contains("hunter") && !stored.contains("fast"), "{stored}");
    for expected in ["DB_PASSWORD", "MODE", "guest", "token"] {
        assert!(stored.contains(expected), "{expected}: {stored}");
    }
}

#[test]
fn only_the_newest_entries_are_kept() {
    let mut world = World::new();
    for number in 0..510 {
        as_user(&mut world, &number.to_string(), |world| put(world, TOKEN_KEY, number.to_string()));
    }

    let authors = history(&world).0.into_iter().map(|entry| entry.author.to_string());
    assert!(authors.eq((10..510).rev().map(|number| number.to_string())));
}

#[test]
fn neither_another_team_nor_the_next_owner_sees_a_history() {
    let seen = |world: &World, visibility: Visibility<'_>| {
        let page = world.with_cluster(|cluster| Query::default().answer(cluster.read, visibility));
        page.unwrap().entries
    };
    let is_shop = |name: &str| name == SHOP;

    let mut world = deployed();
    assert!(!seen(&world, Visibility::Applications(&is_shop)).is_empty());
    assert!(seen(&world, Visibility::Applications(&|name: &str| name == "sho")).is_empty());

    run(&mut world, "bob", |world| {
        world.submit(Intent::Remove { volumes: true, has_events: false })
    });
    assert!(seen(&world, Visibility::Applications(&is_shop)).is_empty());

    let left = seen(&world, Visibility::All);
    let [removal] = &left[..] else { panic!("{left:#?}") };
    assert_eq!((removal.verb, removal.author.user.as_deref()), (Verb::Removed, Some("bob")));
    let boundary = world.with_cluster(|cluster| removed_ms(cluster.read, SHOP)).unwrap();
    assert_eq!(boundary, Some(removal.at_ms));
}

/// Returns the users whose entries a reader sees.
fn authors(world: &World, visibility: Visibility<'_>) -> Vec<String> {
    let page = world.with_cluster(|cluster| Query::default().answer(cluster.read, visibility));
    let users = page.unwrap().entries.into_iter().filter_map(|entry| entry.author.user);
    Vec::from_iter(BTreeSet::from_iter(users))
}

fn authors_for_team(world: &World) -> Vec<String> {
    authors(world, Visibility::Applications(&|name: &str| name == SHOP))
}

/// Stores a job without a release.
fn put_job(world: &mut World, name: &str, application: &str) {
    let mut record = deployed().view.jobs[WEB].record.clone();
    record.job.name = name.into();
    record.job.isolation.as_mut().unwrap().application = application.into();
    put(world, &keys::job(name), json!(record).to_string());
}

fn delete_web(world: &mut World) {
    assert!(world.write(&[], vec![Change::Delete(keys::job(WEB))]));
}

/// Deletes a key as a full keyspace would, and returns whether that is accepted.
fn delete_without_space(world: &mut World, key: String) -> bool {
    let before = world.keys.entries[key.as_bytes()].value.clone();
    let writes = [(bytes::Bytes::from(key.clone()), [Some(before), None])];
    let mut changes = world.with_cluster(|cluster| {
        let commit = Commit {
            read: cluster.read,
            writes: &writes,
            author: Author::synod(),
            now_ms: cluster.now_ms,
            owner_of_name: &|_| None,
        };
        commit.record_without_space().unwrap()
    });

    changes.push(Change::Delete(key));
    world.author = None;
    !changes.iter().any(|change| matches!(change, Change::Put(..))) && world.write(&[], changes)
}

/// Checks that the next owner of the name sees nothing of an application that `end` does away with.
fn check_succession(end: fn(&mut World)) {
    // A creation may be unrecorded.
    for creator in [Some(Author::synod()), None] {
        let mut world = World::new();
        world.author = creator;
        put_job(&mut world, WEB, SHOP);
        as_user(&mut world, "ann", |world| put(world, TOKEN_KEY, "1".into()));
        assert_eq!(authors_for_team(&world), ["ann"]);

        end(&mut world);
        assert!(authors_for_team(&world).is_empty() && history(&world).0.is_empty());
        assert!(!world.with_cluster(|cluster| application_exists(cluster.read, SHOP)).unwrap());

        world.now += 1_000;
        as_user(&mut world, "eve", |world| put_job(world, WORKER, SHOP));
        assert_eq!(authors_for_team(&world), ["eve"]);
        assert_eq!(history(&world).0.len(), 1);

        let since_ms = world.with_cluster(|cluster| owned_since_ms(cluster.read, SHOP));
        assert_eq!(since_ms.unwrap(), world.now);
    }
}

#[test]
fn next_owner_inherits_nothing_from_a_discarded_job() {
    check_succession(|world| {
        put(world, &keys::job(WEB), "{".into());
        delete_web(world);
        assert_eq!(authors(world, Visibility::All), ["ann"]);
    });
}

#[test]
fn next_owner_inherits_nothing_while_another_job_is_unreadable() {
    check_succession(|world| {
        put(world, &keys::job("other"), "{".into());
        delete_web(world);
    });
}

#[test]
fn next_owner_inherits_nothing_from_a_job_that_was_taken_over() {
    check_succession(|world| put_job(world, WEB, "blog"));
}

#[test]
fn next_owner_inherits_nothing_from_an_unrecorded_removal() {
    check_succession(|world| {
        world.author = None;
        delete_web(world);
    });
}

#[test]
fn next_owner_inherits_nothing_from_a_removal_in_a_full_keyspace() {
    check_succession(|world| assert!(delete_without_space(world, keys::job(WEB))));

    // Its jobs would stay.
    assert!(!delete_without_space(&mut deployed(), keys::target(SHOP)));
}

/// Checks that a namesake which `create` sets up without a record sees nothing of the past.
fn check_unrecorded_succession(mut world: World, create: fn(&mut World)) {
    as_user(&mut world, "ann", |world| put(world, TOKEN_KEY, "1".into()));
    assert!(authors_for_team(&world).contains(&"ann".to_owned()));

    world.author = None;
    let is_own = |key: &&bytes::Bytes| {
        key.starts_with(keys::job(SHOP).as_bytes()) || **key == keys::target(SHOP)
    };
    let own_keys = world.keys.entries.keys().filter(is_own);
    let removal = own_keys.map(|key| Change::Delete(String::from_utf8_lossy(key).into_owned()));
    assert!(world.write(&[], removal.collect()));
    create(&mut world);

    let owned_since =
        |world: &World| world.with_cluster(|cluster| owned_since_ms(cluster.read, SHOP)).unwrap();
    assert!(world.with_cluster(|cluster| application_exists(cluster.read, SHOP)).unwrap());
    assert!(authors_for_team(&world).is_empty() && history(&world).0.is_empty());
    assert!(owned_since(&world) > world.now);

    world.now += 1_000;
    as_user(&mut world, "eve", |world| put(world, TOKEN_KEY, "2".into()));
    assert_eq!(authors_for_team(&world), ["eve"]);
    assert_eq!(owned_since(&world), world.now);
}

fn with_one_job() -> World {
    let mut world = World::new();
    as_user(&mut world, "ann", |world| put_job(world, WEB, SHOP));
    world
}

#[test]
fn namesake_that_is_created_without_a_record_inherits_nothing() {
    check_unrecorded_succession(with_one_job(), |world| put_job(world, WEB, SHOP));
    check_unrecorded_succession(with_one_job(), |world| put_job(world, WORKER, SHOP));

    check_unrecorded_succession(deployed(), |world| {
        let target = deployed().keys.entries[keys::target(SHOP).as_bytes()].value.clone();
        assert!(world.write(&[], vec![Change::Put(keys::target(SHOP), target, 0)]));
    });
}

#[test]
fn namesake_inherits_nothing_through_an_older_job_that_it_takes_over() {
    let mut world = World::new();
    put_job(&mut world, "blog-web", "blog");
    as_user(&mut world, "ann", |world| put_job(world, WEB, SHOP));

    check_unrecorded_succession(world, |world| put_job(world, "blog-web", SHOP));
}

#[test]
fn history_outlives_the_first_job_and_the_earlier_owner_stays_hidden() {
    let mut world = World::new();
    as_user(&mut world, "bob", |world| put_job(world, WEB, SHOP));
    world.author = None;
    delete_web(&mut world);

    as_user(&mut world, "ann", |world| put_job(world, WEB, SHOP));
    let created_ms = world.now;
    world.now += 1_000;
    as_user(&mut world, "eve", |world| put_job(world, WORKER, SHOP));
    as_user(&mut world, "eve", delete_web);

    assert_eq!(authors_for_team(&world), ["ann", "eve"]);
    let since_ms = world.with_cluster(|cluster| owned_since_ms(cluster.read, SHOP));
    assert_eq!(since_ms.unwrap(), created_ms);
}

#[test]
fn team_sees_who_has_prepared_its_first_deployment() {
    let mut world = World::new();
    as_user(&mut world, "bob", |world| put(world, TOKEN_KEY, "1".into()));
    run(&mut world, "ann", |world| world.deploy(&file(1)));

    assert_eq!(authors_for_team(&world), ["ann", "bob"]);
}

#[test]
fn damaged_records_can_be_repaired_or_discarded_and_the_history_stays() {
    let mut world = deployed();
    let oldest = history(&world).0.pop();

    for (key, stored) in world.keys.entries.clone() {
        if !crate::model::history::tracks(&key, &stored.value) {
            continue;
        }

        let key = String::from_utf8(key.to_vec()).unwrap();
        let repair = Change::Put(key.clone(), stored.value, 0);
        for damage in ["{", "7"] {
            for change in [Change::Delete(key.clone()), repair.clone()] {
                put(&mut world, &key, damage.into());
                assert!(world.write(&[], vec![change]));
            }
        }
        assert_eq!(history(&world).0.pop(), oldest, "{key}");
    }
}

/// Stores a volume of the shop, and returns its key.
fn place_volume(world: &mut World, node: &str) -> String {
    let key = format!("{}shop_data/0", keys::VOLUMES);
    let record =
        VolumeRecord { application: SHOP.into(), node: node.into(), ..VolumeRecord::default() };
    put(world, &key, json!(record).to_string());
    key
}

#[test]
fn recovery_of_a_node_names_its_requester_where_it_has_volumes() {
    let recover = |world: &mut World, node: &str| {
        let kind = operations::Kind::VolumeRecover;
        let request = json!({ "id": "1", "kind": kind, "options": { "node": node } });
        let request = serde_json::from_value(request).unwrap();
        let operation = Operation::new(request, Some("bob".into()), false, 1);

        place_volume(world, "lost");
        as_user(world, "bob", |world| {
            put(world, &operation.active_key(), json!(operation).to_string())
        });
        history(world).0.remove(0).author.to_string()
    };
    assert_ne!(recover(&mut deployed(), "other"), "bob");

    let mut world = deployed();
    assert_eq!(recover(&mut world, "lost"), "bob");

    place_volume(&mut world, "heir");
    let moved = history(&world).0.remove(0);
    assert_eq!(moved.reason.as_deref(), Some("during volume recover lost, for bob"));
}

#[test]
fn maintenance_and_restore_have_the_words_that_users_search_for() {
    let mut world = deployed();
    let has = |world: &World, summary: &str| {
        history(world).0.iter().any(|entry| entry.summary() == summary)
    };

    set_route(&mut world, json!({ "maintenance_s": 300 }));
    set_route(&mut world, json!({}));
    assert!(has(&world, "route shop.test was put into maintenance"));
    assert!(has(&world, "route shop.test was taken out of maintenance"));
    assert!(
        !history(&world).0.iter().any(|entry| entry.details().concat().contains("maintenance_s"))
    );

    let key = place_volume(&mut world, "lost");
    let restored = VolumeRecord {
        application: SHOP.into(),
        node: "heir".into(),
        replaced_ms: 5,
        ..VolumeRecord::default()
    };
    put(&mut world, &key, json!(restored).to_string());
    assert!(has(&world, "volume shop_data/0 was restored"));
}

#[test]
fn operation_has_its_outcome_but_not_its_error() {
    for (result, expected) in [(Ok(()), "has succeeded"), (Err("sesame".to_owned()), "has failed")]
    {
        let mut world = deployed();
        let request = json!({ "id": "1", "kind": operations::Kind::VolumeRecover, "options": { "node": "lost" } });
        let mut operation =
            Operation::new(serde_json::from_value(request).unwrap(), None, false, 1);
        place_volume(&mut world, "lost");
        put(&mut world, &operation.active_key(), json!(operation).to_string());
        place_volume(&mut world, "heir");

        operation.end(result, 2);
        put(&mut world, &operation.key(operations::ENDED), json!(operation).to_string());

        let summaries = Vec::from_iter(history(&world).0.iter().map(Entry::summary)).join("\n");
        assert!(summaries.contains(&format!("volume recover lost {expected}")), "{summaries}");
        assert!(!summaries.contains("sesame"));
    }
}

#[test]
fn volume_that_makes_way_for_a_load_is_not_listed_as_removed() {
    for (begins_load, expected) in [(true, Verb::Changed), (false, Verb::Removed)] {
        let mut world = deployed();
        let mut changes = vec![Change::Delete(place_volume(&mut world, "a"))];
        if begins_load {
            let mark = json!({ "backup": "1", "application": SHOP }).to_string();
            changes.push(Change::Put(keys::pending_load("shop_data", 0), mark.into(), 0));
        }
        assert!(world.write(&[], changes));

        let entries = history(&world).0.into_iter().filter(|entry| entry.kind == Kind::Volume);
        assert_eq!(Vec::from_iter(entries.map(|entry| entry.verb)), [expected]);
    }
}

const READING_METHODS: &str = "ping read get list output plan image applications releases operations \
    history remedies balancer-ports lagging-balancers probe-routes routes open-saved confirm";
/// An unreadable record names no application.
const CLUSTER_METHODS: &str =
    "drain forget-node set-queue set-licences discard-record pause-remedies";

/// Returns the methods that the job API dispatches, so that a new one needs a case below.
fn api_methods() -> BTreeSet<String> {
    let source = include_str!("../../../../../api-jobs/src/service.rs");
    let (_, arms) = source.split_once("match_method! {").unwrap();
    let (arms, _) = arms.split_once("\n        }").unwrap();

    let name = |method: &str| {
        let dashed = |c: char| if c.is_uppercase() { format!("-{c}") } else { c.to_string() };
        String::from_iter(method.chars().map(dashed))[1..].to_lowercase()
    };
    let types = arms.lines().filter_map(|line| Some(line.trim().split_once('(')?.0));
    types.map(name).chain(crate::api::methods::CHANGES.map(String::from)).collect()
}

/// Prepares what a method needs, and makes its write as bob.
fn call(world: &mut World, method: &str) {
    let change = |world: &mut World, request: Value| {
        let change: JobChange = serde_json::from_value(json!({ method: request })).unwrap();
        as_user(world, "bob", |world| world.change(change));
    };
    let store = |world: &mut World, key: String, value: Value| {
        as_user(world, "bob", |world| put(world, &key, value.to_string()));
    };

    let volume = |node: &str| {
        json!(VolumeRecord {
            application: SHOP.into(),
            node: node.into(),
            ..VolumeRecord::default()
        })
    };
    let volume_key = format!("{}shop_data/0", keys::VOLUMES);
    let request = json!({ "id": "1", "kind": operations::Kind::VolumeMove, "application": SHOP, "options": { "volume": "shop_data", "node": "b" } });
    let mut operation = Operation::new(serde_json::from_value(request).unwrap(), None, false, 1);

    match method {
        "submit" => {
            let job = Job {
                name: "shop-once".into(),
                ..world.view.jobs["shop-migrate"].record.job.clone()
            };
            change(world, json!({ "job": job, "anyway": true }));
        }
        "deploy" => as_user(world, "bob", |world| scale(world, WEB, 2)),
        "revert" => {
            run(world, "ann", |world| world.deploy(&file(3)));
            change(world, json!({ "name": WEB }));
        }
        "stop" => change(world, json!({ "name": WEB })),
        "restart-instance" => change(world, json!({ "name": WEB, "instance": 0 })),
        "set-application" => {
            let limits = crate::Application { link_local: true, ..Default::default() };
            change(world, json!({ "name": SHOP, "application": limits }));
        }
        "remove-volume" => {
            put(world, &volume_key, volume("lost").to_string());
            let created = world.keys.entries[volume_key.as_bytes()].created;
            change(
                world,
                json!({ "volume": "shop_data", "instance": 0, "created": created, "forget": true }),
            );
        }
        "cancel-load" => {
            let load = json!({ "backup": "1", "application": SHOP });
            put(world, &keys::pending_load("shop_data", 0), load.to_string());
            change(world, json!({ "volume": "shop_data", "instance": 0 }));
        }
        "release" => drop(run(world, "bob", |world| world.deploy(&file(3)))),
        "forget-releases" => {
            let write = forget_releases(&world.view, SHOP).unwrap().unwrap();
            assert!(as_user(world, "bob", |world| world.write(&write.conditions, write.changes)));
        }

        // These need a real node, so only the records that they store are written.
        "adopt-volume" => {
            put(world, &volume_key, volume("lost").to_string());
            store(world, volume_key, volume("other"));
        }
        "set-routes" => store(world, format!("{ROUTES}new.test"), json!({ "service": WEB })),
        "set-certificate" => {
            store(world, format!("{CERTIFICATES}{SITE}"), json!({ "generation": 1 }))
        }
        "operate" => store(world, operation.active_key(), json!(operation)),
        "cancel-operation" => {
            put(world, &operation.active_key(), json!(operation).to_string());
            operation.status.is_cancelled = true;
            store(world, operation.active_key(), json!(operation));
        }
        _ => panic!("add a case for the method {method}, or list it as changing no application"),
    }
}

#[test]
fn every_method_of_the_job_api_that_changes_an_application_leaves_an_entry() {
    let mut methods = api_methods();
    for exempt in READING_METHODS.split(' ').chain(CLUSTER_METHODS.split(' ')) {
        assert!(methods.remove(exempt), "{exempt} is no method");
    }

    for method in methods {
        let mut world = deployed();
        call(&mut world, &method);

        let page =
            world.with_cluster(|cluster| Query::default().answer(cluster.read, Visibility::All));
        let entries = page.unwrap().entries;
        assert!(entries.iter().any(|entry| entry.author.to_string() == "bob"), "{method}");
    }
}
