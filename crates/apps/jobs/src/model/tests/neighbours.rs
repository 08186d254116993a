//! One application's limits and failures stay its own.

use super::fake_keyspace::FakeKeyspace;
use crate::model::scheduling::decide::decide;
use crate::model::scheduling::incremental::Scheduler;
use crate::model::scheduling::stall::StallDetector;
use crate::model::state::keys;
use crate::model::state::records::encode;
use crate::{
    Application, Job, JobChange, JobConstraint, JobWrite, NodeOffer, QuotaKind, VolumeMount,
    VolumeRecord,
};

fn cluster() -> FakeKeyspace {
    let mut keys = FakeKeyspace::default();
    let offer = NodeOffer { cores_milli: 8_000, memory: 8 << 30, ..NodeOffer::default() };
    keys.put(keys::offer("n1"), encode(&offer), 7);
    keys
}

fn job(name: &str, count: u32) -> Job {
    let application = name.split('-').next().unwrap().into();
    Job {
        name: name.into(),
        application,
        command: vec!["true".into()],
        count,
        memory: 1 << 30,
        ..Job::default()
    }
}

fn submit(job: Job) -> JobChange {
    JobChange::Submit { job: Box::new(job), anyway: true, take_over: false }
}

fn prepare(keys: &FakeKeyspace, change: JobChange) -> Result<JobWrite, String> {
    keys.snapshot().prepare(&change, 1).map_err(|error| error.to_string())
}

fn apply(keys: &mut FakeKeyspace, change: JobChange) -> Result<(), String> {
    let write = prepare(keys, change)?;
    assert!(keys.write(&write.conditions, write.changes));
    Ok(())
}

fn set_quota(keys: &mut FakeKeyspace, kind: QuotaKind, amount: u64) {
    let application =
        Some(Application { quota: [(kind, amount)].into(), ..Application::default() });
    apply(keys, JobChange::SetApplication { name: "shop".into(), application, revision: None })
        .unwrap();
}

/// Runs a round in which the cluster refuses every write of the job `refused`.
fn round(scheduler: &mut Scheduler, keys: &mut FakeKeyspace, refused: &str, now_ms: u64) {
    let before = keys.entries.clone();
    for txn in scheduler.round(now_ms).transactions {
        if txn.job().as_deref() == Some(refused) {
            scheduler.record_refusal(&txn, now_ms);
        } else {
            keys.write(&txn.conditions, txn.changes);
        }
    }
    for key in before.keys().chain(keys.entries.keys()) {
        if before.get(key) != keys.entries.get(key) {
            scheduler.apply(key, keys.entries.get(key));
        }
    }
}

#[test]
fn refused_write_stops_no_other_job_and_is_reported_and_retried() {
    let mut keys = cluster();
    let mut scheduler = Scheduler::default();
    let mut stall = StallDetector::default();
    apply(&mut keys, submit(job("blog-a", 1))).unwrap();
    scheduler.load(&keys.entries);
    round(&mut scheduler, &mut keys, "", 1);
    apply(&mut keys, JobChange::Stop { name: "blog-a".into() }).unwrap();
    apply(&mut keys, submit(job("shop-a", 1))).unwrap();
    scheduler.load(&keys.entries);
    for now_ms in (10..40_000).step_by(500) {
        round(&mut scheduler, &mut keys, "blog-a", now_ms);
        stall.observe(&keys.snapshot(), now_ms);
        assert_eq!(
            stall.stalled(now_ms).map(|(job, _)| job),
            (now_ms > 30_000).then_some(Some("blog-a"))
        );
    }
    assert!(keys.snapshot().task("shop-a", 0).is_some());
    round(&mut scheduler, &mut keys, "", 50_000);
    stall.observe(&keys.snapshot(), 50_000);
    assert!(!stall.is_waiting());
}

#[test]
fn spec_that_the_scheduler_could_not_write_is_refused() {
    let constraint =
        JobConstraint { attribute: "a".into(), equals: false, value: "x".repeat(600 << 10) };
    let batch = Job { constraints: vec![constraint], ..job("shop-a", 1) };
    assert_eq!(batch.validate(), Ok(()));
    assert!(Job { is_service: true, ..batch }.validate().unwrap_err().contains("over the limit"));
}

#[test]
fn quota_refuses_growth_but_never_a_reduction() {
    let mut keys = cluster();
    set_quota(&mut keys, QuotaKind::Memory, 4 << 30);
    let deploy = |count| {
        let job = Box::new(Job { is_service: true, ..job("shop-web", count) });
        JobChange::Deploy { job, anyway: true, restart: false, revision: None, take_over: false }
    };
    apply(&mut keys, deploy(3)).unwrap();
    let error = apply(&mut keys, submit(job("shop-a", 2))).unwrap_err();
    assert!(
        error.contains("memory quota: it uses 3 GiB of 4 GiB, and this needs 2 GiB more"),
        "{error}"
    );
    apply(&mut keys, submit(job("blog-a", 9))).unwrap();
    set_quota(&mut keys, QuotaKind::Memory, 1 << 30);
    assert!(apply(&mut keys, deploy(4)).is_err());
    apply(&mut keys, deploy(2)).unwrap();
    apply(&mut keys, JobChange::Stop { name: "shop-web".into() }).unwrap();
    apply(&mut keys, submit(job("shop-a", 1))).unwrap();
}

#[test]
fn concurrent_jobs_cannot_share_the_rest_of_a_quota() {
    let mut keys = cluster();
    set_quota(&mut keys, QuotaKind::Jobs, 1);
    let writes = ["shop-a", "shop-b"].map(|name| prepare(&keys, submit(job(name, 1))).unwrap());
    assert_eq!(writes.map(|write| keys.write(&write.conditions, write.changes)), [true, false]);
    assert!(apply(&mut keys, submit(job("shop-b", 1))).unwrap_err().contains("jobs quota"));
}

fn settle(keys: &mut FakeKeyspace) {
    for now_ms in 1..4 {
        for txn in decide(&keys.snapshot(), now_ms) {
            keys.write(&txn.conditions, txn.changes);
        }
    }
}

/// Returns the jobs that have a task which is not asked to stop.
fn placed_jobs(keys: &FakeKeyspace) -> Vec<String> {
    let grants = keys.snapshot().grants.into_iter();
    grants.filter(|(_, grant)| grant.record.stop_reason.is_none()).map(|(key, _)| key.1).collect()
}

fn assert_unreadable(keys: &FakeKeyspace, change: JobChange) {
    let error = prepare(keys, change).unwrap_err();
    assert!(error.contains("cannot be read"), "{error}");
}

#[test]
fn unreadable_job_keeps_its_tasks_and_stops_no_other() {
    for key in [keys::job("shop-web"), keys::task("shop-web", 0)] {
        let mut keys = cluster();
        apply(&mut keys, submit(job("shop-web", 1))).unwrap();
        settle(&mut keys);
        assert_eq!(keys.snapshot().discard_unreadable(&key), None);
        keys.put(key.clone(), "{".into(), 0);
        apply(&mut keys, submit(job("blog-web", 1))).unwrap();
        settle(&mut keys);
        assert_eq!(placed_jobs(&keys), ["blog-web", "shop-web"], "{key}");
        assert_unreadable(&keys, submit(job("shop-web", 1)));

        let write = keys.snapshot().discard_unreadable(&key).unwrap();
        assert!(keys.write(&write.conditions, write.changes));
        settle(&mut keys);
        assert_eq!(placed_jobs(&keys), Vec::from_iter(keys.snapshot().jobs.into_keys()));
    }
}

#[test]
fn unreadable_drain_keeps_tasks_off_its_node() {
    let mut keys = cluster();
    apply(&mut keys, submit(job("shop-web", 1))).unwrap();
    for node in keys.snapshot().offers.into_keys() {
        keys.put(keys::drain(&node), "{".into(), 0);
    }

    settle(&mut keys);
    assert!(placed_jobs(&keys).is_empty());
}

#[test]
fn unreadable_record_frees_no_quota() {
    for key in [keys::application("shop"), keys::job("shop-old")] {
        let mut keys = cluster();
        set_quota(&mut keys, QuotaKind::Jobs, 1);
        keys.put(key, "{".into(), 0);
        assert_unreadable(&keys, submit(job("shop-web", 1)));
        apply(&mut keys, submit(job("blog-web", 1))).unwrap();
    }
}

#[test]
fn volume_of_an_unreadable_job_is_not_removed() {
    let mut keys = cluster();
    let volume = String::from("shop-data");
    let record =
        VolumeRecord { node: "n1".into(), application: "shop".into(), ..VolumeRecord::default() };
    keys.put(keys::volume(&volume, 0), encode(&record), 0);
    keys.put(keys::job("shop-db"), "{".into(), 0);
    let created = keys.snapshot().volumes[&(volume.clone(), 0)].created;
    assert_unreadable(
        &keys,
        JobChange::RemoveVolume { volume, instance: 0, created, forget: false },
    );
}

#[test]
fn unreadable_volume_is_not_replaced_by_an_empty_one() {
    let mut keys = cluster();
    let key = keys::volume("shop-data", 0);
    let volumes = vec![VolumeMount::new("shop-data", "data")];
    let db = Job { is_service: true, volumes, ..job("shop-db", 1) };
    keys.put(keys::job("shop-db"), encode(&crate::JobRecord::from_submission(&db, None, 0)), 0);
    keys.put(key.clone(), "{".into(), 0);
    apply(&mut keys, submit(job("blog-web", 1))).unwrap();
    settle(&mut keys);
    assert_eq!(placed_jobs(&keys), ["blog-web"]);
    assert_eq!(keys.entries[key.as_bytes()].value, "{");
}

#[test]
fn only_a_stopped_application_is_forgotten() {
    let mut keys = cluster();
    for name in ["blog-web", "shop-web"] {
        apply(&mut keys, submit(job(name, 1))).unwrap();
        assert!(keys.snapshot().forget_jobs(&name[..4]).unwrap_err().contains("has not ended"));
        apply(&mut keys, JobChange::Stop { name: name.into() }).unwrap();
    }
    for (_, write) in keys.snapshot().forget_jobs("shop").unwrap() {
        assert!(keys.write(&write.conditions, write.changes));
    }
    assert_eq!(Vec::from_iter(keys.snapshot().jobs.into_keys()), ["blog-web"]);
}
