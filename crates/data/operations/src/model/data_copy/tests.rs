use super::*;
use serde_json::{from_value, json};
use synod_jobs_records::releases::{Environment, Target};
use synod_jobs_records::{
    Isolation, JobRecord, NodeOffer, PendingLoad, PinnedImage, Stored, TaskState,
};

const PRODUCTION: &str = "shop";
const STAGING: &str = "shop-staging";
const PGDATA: &str = "/var/lib/postgresql/data";

fn stored<T>(record: T) -> Stored<T> {
    Stored { record, created: 1, modified: 1, session: 0 }
}

/// Adds a running service with one volume.
fn add(view: &mut JobSnapshot, application: &str, service: &str, image: &str, path: &str) {
    let name = format!("{application}-{service}");
    let volume = format!("{application}_{service}");
    let job = Job {
        image: Some(PinnedImage { name: image.into(), digest: None }),
        volumes: vec![VolumeMount::new(&volume, path)],
        isolation: Some(Isolation { application: application.into(), ..Isolation::default() }),
        ..Job::service(&name)
    };
    let record = VolumeRecord {
        node: "n1".into(),
        application: application.into(),
        initialized: true,
        ..VolumeRecord::default()
    };
    let state =
        TaskState::Running { node: "n1".into(), address: String::new(), token: 1, since_ms: 0 };
    let task = from_value(json!({ "state": state })).unwrap();
    let grant = json!({ "cores_milli": 1, "memory": 1, "queue": "", "priority": 0, "since_ms": 0 });

    view.jobs.insert(name.clone(), stored(JobRecord { job, ..JobRecord::default() }));
    view.volumes.insert((volume, 0), stored(record));
    view.tasks.insert((name.clone(), 0), stored(task));
    view.grants.insert(("n1".into(), name, 0), stored(from_value(grant).unwrap()));
}

fn cluster(services: &[(&str, &str, &str)]) -> JobSnapshot {
    let mut view = JobSnapshot::default();
    view.offers.insert("n1".into(), stored(NodeOffer::default()));

    for (application, name) in [(PRODUCTION, "production"), (STAGING, "staging")] {
        let environment =
            Environment { project: PRODUCTION.into(), name: name.into(), ..Environment::default() };
        let target = Target { environment: Some(environment), ..Target::default() };
        view.targets.insert(application.into(), stored(target));
        for (service, image, path) in services {
            add(&mut view, application, service, image, path);
        }
    }
    view
}

fn shop() -> JobSnapshot {
    cluster(&[("db", "postgres:17", PGDATA), ("web", "web", "/uploads")])
}

fn request(source: &str, services: &[&str]) -> DataCopy {
    let services = services.iter().map(|name| ((*name).to_owned(), Scrub::Script("scrub".into())));
    DataCopy { source: source.into(), services: services.collect(), dry_run: false }
}

fn refusal(view: &JobSnapshot, services: &[&str]) -> String {
    plan_copy(view, STAGING, &request(PRODUCTION, services)).unwrap_err()
}

fn job<'a>(view: &'a mut JobSnapshot, name: &str) -> &'a mut Job {
    &mut view.jobs.get_mut(name).unwrap().record.job
}

fn staging(view: &mut JobSnapshot) -> &mut Option<Environment> {
    &mut view.targets.get_mut(STAGING).unwrap().record.environment
}

#[test]
fn only_the_named_services_are_copied() {
    let view = shop();
    let parts = plan_copy(&view, STAGING, &request(PRODUCTION, &["db"])).unwrap();

    let [part] = &parts[..] else { panic!("{parts:?}") };
    assert_eq!(part.method, Method::Postgresql);
    assert_eq!(part.inputs[PGDATA].id.name, "shop_db");
    assert_eq!(part.outputs[PGDATA], ("shop-staging_db".to_owned(), 0));
    assert_eq!(Vec::from_iter(kept_volumes(&view, STAGING, &parts)), ["shop-staging_web"]);
}

#[test]
fn only_an_unprotected_environment_other_than_production_gets_data() {
    let mut view = shop();
    let reason = plan_copy(&view, PRODUCTION, &request(STAGING, &["db"])).unwrap_err();
    assert!(reason.contains("is production"), "{reason}");

    let parts = plan_copy(&view, STAGING, &request(PRODUCTION, &["db"])).unwrap();
    staging(&mut view).as_mut().unwrap().is_protected = true;
    assert!(refusal(&view, &["db"]).contains("is protected"));
    assert!(parts[0].records(&view).is_err());

    *staging(&mut view) = None;
    assert!(refusal(&view, &["db"]).contains("not been deployed as an environment"));
}

#[test]
fn target_that_mounts_the_sources_volume_is_refused() {
    let mut view = shop();
    job(&mut view, "shop-staging-web").volumes[0].name = "shop_web".into();

    assert!(refusal(&view, &["web"]).contains("does not belong to shop-staging"));
}

#[test]
fn files_with_passwords_are_refused() {
    for (image, path) in [
        ("mongo:8", "/data/db"),
        ("rabbitmq:4", "/var/lib/rabbitmq"),
        ("bitnami/postgresql", "/bitnami/postgresql"),
        ("mcr.microsoft.com/mssql/server", "/var/opt/mssql"),
    ] {
        let reason = refusal(&cluster(&[("db", image, path)]), &["db"]);
        assert!(reason.contains("may have the passwords"), "{image}: {reason}");
    }

    // Nor does a database's volume pass as the files of another service.
    let mut view = shop();
    job(&mut view, "shop-web").volumes[0].name = "shop_db".into();
    assert!(refusal(&view, &["web"]).contains("the passwords of shop-db"));
}

#[test]
fn step_that_could_not_reach_all_data_is_refused() {
    assert!(refusal(&cluster(&[("cache", "redis:8", "/data")]), &["cache"]).contains("Redis"));

    let mut view = shop();
    for name in ["shop-web", "shop-staging-web"] {
        job(&mut view, name).volumes[0].subpath = "avatars".into();
    }
    assert!(refusal(&view, &["web"]).contains("only a part"));
}

#[test]
fn environments_must_fit_each_other() {
    let mut view = shop();
    job(&mut view, "shop-staging-db").env.insert("POSTGRES_DB".into(), "other".into());
    job(&mut view, "shop-staging-web").volumes[0].path = "/media".into();

    assert!(refusal(&view, &["db"]).contains("POSTGRES_DB differs"));
    assert!(refusal(&view, &["web"]).contains("no volume of this kind at /uploads"));
    assert!(refusal(&view, &["mail"]).contains("no such service"));
}

#[test]
fn database_that_has_changed_since_the_plan_gets_no_data() {
    let mut view = shop();
    let parts = plan_copy(&view, STAGING, &request(PRODUCTION, &["db"])).unwrap();
    job(&mut view, "shop-staging-db").env.insert("POSTGRES_PASSWORD".into(), "new".into());

    assert!(parts[0].records(&view).unwrap_err().contains("changed meanwhile"));
}

#[test]
fn scripts_fit_a_command_and_leave_out_the_users_text() {
    let database = Job::service("db");
    let scrubs =
        [Method::Postgresql, Method::Mysql, Method::Files].map(|of| Task::Scrub(of, "s3cret"));
    let others = [Task::PostgresDump, Task::PostgresRoles, Task::MysqlDump, Task::MysqlAccounts];

    for task in scrubs.into_iter().chain(others) {
        let script = task.script(&database);
        assert!(json!(script.command).to_string().len() < 7 << 10, "{task:?}");
        assert!(!script.command.contains("s3cret"));
        assert_eq!(script.input.ends_with("s3cret"), matches!(task, Task::Scrub(..)));
    }
}

#[test]
fn database_that_the_step_does_not_mention_is_not_copied() {
    let view = cluster(&[("db", "postgres:17", PGDATA)]);
    let part = plan_copy(&view, STAGING, &request(PRODUCTION, &["db"])).unwrap().remove(0);
    let inventory = "role|app\ntable|postgres|public.people|5\ntable|shop|public.people|10\n\
                     table|empty|public.people|0\nlarge objects|empty|0\n";
    let check = |scrub| Part { scrub, ..part.clone() }.check_covers(filled_databases(inventory));
    let script = |text: &str| Scrub::Script(text.into());

    for text in [
        "psql -c 'TRUNCATE people'",
        "psql -c 'TRUNCATE shop'",
        "dropdb shop_old",
        "dropdb my-shop",
    ] {
        assert!(check(script(text)).unwrap_err().contains("as they are: shop."), "{text}");
    }
    for text in [
        "psql -d shop -c 'TRUNCATE people'",
        "psql --dbname=shop -f scrub.sql",
        "psql <<'END'\n\\c shop\nTRUNCATE people;\nEND",
        "psql -c 'DROP DATABASE IF EXISTS \"shop\"'",
        "true\n  # shop has only prices",
    ] {
        assert_eq!(check(script(text)), Ok(()), "{text}");
    }
    assert_eq!(check(Scrub::Unneeded), Ok(()));
}

#[test]
fn copy_on_a_node_that_is_down_does_not_count_as_deleted() {
    let mut view = JobSnapshot::default();
    view.pending_loads.insert(("rows".into(), 0), stored(PendingLoad::default()));
    assert_eq!(check_deleted(&view), Ok(()));

    let mark = PendingLoad { is_trial: true, ..PendingLoad::default() };
    view.pending_loads.insert(("copy".into(), 0), stored(mark));
    assert!(check_deleted(&view).is_err());
}
