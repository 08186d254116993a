use super::*;
use crate::model::postgres_major::{
    check_postgres_archive, check_postgres_copy, major_changes, upgraded_since,
};
use std::collections::BTreeSet;
use synod_jobs_records::volumes::postgres_major::{
    FormerMajor, HOME, MAJOR_VARIABLE, check_postgres_major, check_postgres_orphan,
};
use synod_jobs_records::volumes::postgres_upgrade::upgrade_before;
use synod_jobs_records::volumes::sequence_state::Directory;
use synod_jobs_records::{
    Job, JobRecord, JobSnapshot, PinnedImage, Stored, VolumeId, VolumeMount, VolumeRecord,
};

const OLD_PATH: &str = "/var/lib/postgresql/data";

fn stored<T>(record: T) -> Stored<T> {
    Stored { record, created: 1, modified: 1, session: 0 }
}

fn database(image: &str, path: &str) -> Job {
    Job {
        image: Some(PinnedImage { name: image.into(), digest: None }),
        volumes: vec![VolumeMount::new("rows", path)],
        ..Job::service("db")
    }
}

fn running(image: &str) -> JobSnapshot {
    let job = JobRecord { job: database(image, OLD_PATH), ..JobRecord::default() };
    let volume = VolumeRecord { initialized: true, ..VolumeRecord::default() };
    JobSnapshot {
        jobs: [("db".into(), stored(job))].into(),
        volumes: [(("rows".into(), 0), stored(volume))].into(),
        ..JobSnapshot::default()
    }
}

fn refusal(view: &JobSnapshot, image: &str) -> String {
    check_postgres_major(view, &database(image, OLD_PATH)).err().unwrap_or_default()
}

#[test]
fn tags_name_the_major_version() {
    let major = |image: &str| database(image, OLD_PATH).postgres_major();

    assert_eq!(major("postgres:17"), Some(17));
    assert_eq!(major("docker.io/library/postgres:16.4-alpine3.20"), Some(16));
    assert_eq!(major("postgis/postgis:17-3.5"), Some(17));
    assert_eq!(major("pgvector/pgvector:0.8.0-pg16"), Some(16));
    assert_eq!(major("shop/postgres:1"), None);
    assert_eq!(major("postgres"), None);
    assert_eq!(major("node:18"), None);
}

#[test]
fn another_version_is_refused_while_the_data_exists() {
    let mut view = running("postgres:17");
    assert_eq!(refusal(&view, "postgres:17.6"), "");
    assert!(refusal(&view, "postgres:18").contains("--upgrade-database"));
    assert!(refusal(&view, "postgres:16").contains("16 cannot read"));
    assert!(refusal(&view, "postgres").contains("any major version"));

    let mut unchecked = database("postgres:18", OLD_PATH);
    unchecked.env.insert(MAJOR_VARIABLE.into(), "off".into());
    assert_eq!(check_postgres_major(&view, &unchecked), Ok(()));

    view.volumes.clear();
    assert_eq!(refusal(&view, "postgres:18"), "");
}

#[test]
fn tag_that_never_became_healthy_says_nothing_about_the_data() {
    let mut view = running("postgres:17");
    let stuck = view.jobs["db"].record.with_update(&database("postgres:18", OLD_PATH), false, 1);
    view.jobs.insert("db".into(), stored(stuck));

    assert_eq!(refusal(&view, "postgres:17"), "");
}

#[test]
fn version_18_needs_its_own_mount_point() {
    let view = running("postgres:17");
    let request = |path: &str| upgrade_before(&view, &database("postgres:18", path), false);

    assert!(request(OLD_PATH).unwrap_err().contains("mount that at /var/lib/postgresql,"));
    assert_eq!(request(HOME).unwrap().unwrap().path, HOME);
}

#[test]
fn data_from_before_an_upgrade_is_refused() {
    let id = VolumeId { name: "rows".into(), instance: 0, created_ms: 5 };
    let directory = Directory { node: "a".into(), id: id.clone() };
    let mut view = running("postgres:17");
    view.volumes.get_mut(&id.key()).unwrap().record.former_major =
        Some(Box::new(FormerMajor { major: 16, directory, left_ms: 9, image: None }));

    let job = database("postgres:17", OLD_PATH);
    let saved = running("postgres:16");
    let volumes = ["rows".to_owned()];
    assert!(refusal(&view, "postgres:16").contains("--undo-database-upgrade"));
    assert!(check_postgres_orphan(&view, &id).is_err());
    assert!(check_postgres_archive(&view, &job, 16).is_err());
    assert!(check_postgres_copy(&view, &job, &saved, &volumes).is_err());
    assert!(
        upgraded_since(&view, &saved, "db").is_some()
            && upgraded_since(&saved, &view, "db").is_none()
    );

    // An undo needs the old data's machine.
    let lost = JobSnapshot { offers: Default::default(), ..view.clone() };
    let advice = check_postgres_copy(&lost, &job, &saved, &volumes).unwrap_err();
    assert!(advice.contains("=off") && !advice.contains("--undo"), "{advice}");

    assert!(check_postgres_copy(&view, &saved.jobs["db"].record.job, &saved, &volumes).is_err());

    assert_eq!(major_changes(&view.volumes), BTreeSet::from([("rows".to_owned(), 9)]));
    assert_eq!(check_postgres_archive(&view, &job, 17), Ok(()));
    assert_eq!(check_postgres_copy(&view, &job, &view, &volumes), Ok(()));
}

#[test]
fn server_must_fit_its_spec_and_hold_nothing_that_a_dump_loses() {
    let server = Server::parse("17|42|900|f|/var/lib/postgresql/data\n").unwrap();

    assert_eq!(server.check(&database("postgres:17", OLD_PATH)), Ok(()));
    assert!(server.check(&database("postgres:16", OLD_PATH)).is_err());
    assert!(server.check(&database("postgres:17", "/elsewhere")).is_err());
    assert_eq!(server.check_idle(), Ok(()));
    assert!(Server::parse("17|42|900|t|/data").unwrap().check_idle().is_err());
    assert_eq!(Server::parse("17|42|900|f|/data\nfirst\nsecond\n"), Err("first; second".into()));
}

#[test]
fn one_missing_row_fails_the_comparison() {
    let old = "table|shop|public.a|3\ntable|shop|public.b|4\nsequence|shop|public.s|9\n";

    assert_eq!(compare_inventories(old, old), Ok((2, 7)));
    assert!(compare_inventories(old, &old.replace("|4", "|3")).unwrap_err().contains("public.b"));
    assert!(compare_inventories("", "").is_err());
}

#[test]
fn longest_scripts_fit_in_a_request_and_keep_what_they_call() {
    for (task, called) in [
        (super::Task::Describe, "connect() {"),
        (super::Task::Load, "drop_all() {"),
        (super::Task::Inventory, "in_each_database() {"),
    ] {
        let command = task.script(&Job::default()).command;
        assert!(command.len() < 6 << 10, "{task:?} has {} bytes", command.len());
        assert!(command.contains(called), "{command}");
    }
}
