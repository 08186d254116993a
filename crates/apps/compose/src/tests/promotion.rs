//! Promotions, and the scrubbing steps of copies.

use super::{paths, read};
use crate::{Project, promotable_release};
use serde_json::json;
use synod_jobs_records::api::ReleaseStatus;
use synod_jobs_records::volumes::operations::Scrub;
use synod_jobs_records::{Digest, Job, JobRecord, JobSnapshot, PinnedImage, Stored};

const FILE: &str = "services: { web: { build: . }, cache: { image: 'redis:7' } }";
const STAGING: &str = "myshop-staging";

fn stored<T>(record: T) -> Stored<T> {
    Stored { record, created: 1, modified: 1, session: 0 }
}

fn service(name: &str, image: &str, content: u8) -> Job {
    let digest = Some(Digest::from_sha256(&[content; 32]));
    Job { image: Some(PinnedImage { name: image.into(), digest }), ..Job::service(name) }
}

fn running(jobs: &[Job]) -> JobSnapshot {
    let record = |job: &Job| stored(JobRecord { job: job.clone(), ..JobRecord::default() });
    let jobs = jobs.iter().map(|job| (job.name.clone(), record(job))).collect();
    JobSnapshot { jobs, ..JobSnapshot::default() }
}

fn staging() -> Vec<Job> {
    vec![
        service("myshop-staging-web", "myshop-staging-web", 1),
        service("myshop-staging-cache", "redis:8", 2),
    ]
}

/// Returns the project with the images of a release, and the remarks.
fn promote(released: &[Job], views: [&JobSnapshot; 2]) -> (Project, Vec<String>) {
    let services =
        Vec::from_iter(released.iter().map(|job| json!({ "job": job.name, "spec": job })));
    let status = json!({
        "release": {
            "number": 7, "kind": "deployment", "at_ms": 0,
            "content": { "services": services, "routes": {}, "secrets": {} },
        },
        "outcome": { "number": 7, "state": "succeeded" },
    });
    let status: ReleaseStatus = serde_json::from_value(status).unwrap();

    let mut project = read(FILE);
    let remarks = project.take_images(STAGING, &status, views);
    (project, remarks)
}

fn image_of<'a>(project: &'a Project, name: &str) -> &'a Option<PinnedImage> {
    &project.services.iter().find(|service| service.name == name).unwrap().job.image
}

#[test]
fn services_get_the_digests_of_their_namesakes() {
    let jobs = staging();
    let (project, remarks) = promote(&jobs, [&running(&jobs), &running(&[])]);

    assert!(project.findings.refused.is_empty(), "{:?}", project.findings);
    assert_eq!(image_of(&project, "web"), &jobs[0].image);
    assert_eq!(image_of(&project, "cache"), &jobs[1].image);
    assert_eq!(remarks, ["cache: gets redis:8, although the file names redis:7"]);
}

#[test]
fn another_name_for_the_running_image_causes_no_update() {
    let jobs = staging();
    let own = [service("myshop-web", "myshop-web", 1)];
    let (project, _) = promote(&jobs, [&running(&jobs), &running(&own)]);

    assert_eq!(image_of(&project, "web"), &own[0].image);
}

#[test]
fn service_that_is_missing_changed_or_stopped_is_refused() {
    let jobs = staging();
    let changed = running(&[jobs[0].clone(), service("myshop-staging-cache", "redis:8", 3)]);
    let mut stopped = running(&jobs);
    stopped.jobs.get_mut("myshop-staging-cache").unwrap().record.stopped = true;

    for (released, view) in
        [(&jobs[..1], &running(&jobs)), (&jobs[..], &changed), (&jobs[..], &stopped)]
    {
        let (project, _) = promote(released, [view, &running(&[])]);
        assert_eq!(paths(&project.findings.refused), ["services.cache"]);
    }
}

#[test]
fn only_a_newest_release_that_has_succeeded_is_promoted() {
    let in_state = |state: &str| {
        let target = json!({
            "release": { "id": 1, "kind": { "release": 7 }, "state": state, "steps": [] },
            "earlier": [{ "number": 6, "state": "succeeded" }],
        });
        let targets =
            [(STAGING.to_owned(), stored(serde_json::from_value(target).unwrap()))].into();
        promotable_release(&JobSnapshot { targets, ..JobSnapshot::default() }, STAGING)
    };

    assert_eq!(in_state("succeeded"), Ok(7));
    for state in ["running", "failed", "cancelled"] {
        assert!(in_state(state).unwrap_err().contains(state));
    }
    assert!(promotable_release(&JobSnapshot::default(), STAGING).is_err());
}

#[test]
fn files_of_the_environments_may_differ() {
    let changed = |files: &[(&str, &str)]| {
        let files =
            Vec::from_iter(files.iter().map(|(name, text)| ((*name).into(), (*text).into())));
        read(FILE).changed_files(&files, ["staging", "production"])
    };

    assert!(changed(&[("/ci/compose.yaml", FILE), ("compose.staging.yaml", "")]).is_empty());
    assert_eq!(changed(&[("compose.yaml", "")]), ["compose.yaml"]);
    assert_eq!(changed(&[("compose.yaml", FILE), ("extra.yaml", "")]), ["extra.yaml"]);
}

#[test]
fn scrubbing_step_is_a_script_or_false() {
    let with = |value: &str| {
        read(&format!("services: {{ db: {{ image: db, x-synod: {{ scrub: {value} }} }} }}"))
    };

    assert_eq!(with("rm /data/*").services[0].scrub, Some(Scrub::Script("rm /data/*".into())));
    assert_eq!(with("false").services[0].scrub, Some(Scrub::Unneeded));
    for value in ["true", "'false'", "' '", "'# TODO'", "[rm, a]"] {
        assert_eq!(paths(&with(value).findings.refused), ["services.db.x-synod.scrub"], "{value}");
    }
}
