//! Inputs to the change timeline from components that the console does not depend on.

use crate::settings::Settings;
use std::collections::BTreeMap;
use synod_api_jobs::status;
use synod_diagnose::ChangeKind;
use synod_diagnose_collector::TrackedObjects;
use synod_diagnose_services::JobFacts;
use synod_jobs::state::keys;
use synod_jobs::{JobRecord, now_ms};
use synod_kv_coordination::prefix_range;
use synod_kv_coordination::txn::single_key;
use synod_kv_runtime::MemberHandle;
use synod_kv_state::RangeRequest;
use synod_proxy::RouteTarget;

/// Key prefix of the object store's buckets.
const BUCKETS: &str = "synod/s3/bucket/";
/// Maximum keys read per kind.
const KEYS_MAX: i64 = 5_000;
/// Maximum age of a tracked job since its submission, in ms. There may be many finished jobs.
const JOB_AGE_MS_MAX: u64 = 600_000;

/// Returns a node's settings in the form that is compared across restarts.
pub(crate) fn settings(settings: &Settings) -> BTreeMap<String, String> {
    let fields = serde_json::to_value(settings).unwrap_or_default();
    let fields = fields.as_object().into_iter().flatten();
    fields
        .map(|(name, value)| (name.clone(), synod_diagnose_collector::encode_setting(value)))
        .collect()
}

/// Returns this node's view of routes, buckets, deployments, jobs and drains, omitting kinds that cannot
/// be read.
pub(crate) fn tracked_objects(handle: &MemberHandle) -> TrackedObjects {
    let list_prefix = |prefix: &str| {
        let range = prefix_range(prefix.as_bytes());
        let keys_only = prefix == BUCKETS;
        let listing = RangeRequest { range, limit: KEYS_MAX, keys_only, ..RangeRequest::default() };
        let listing = handle.published().range(&listing).ok()?.ok()?.kvs.into_iter();
        let name = |key: &[u8]| String::from_utf8_lossy(&key[prefix.len()..]).into_owned();
        // Synod creates the log archive's bucket by itself.
        let listing = listing.filter(|kv| prefix != BUCKETS || name(&kv.key) != "synod-logs");
        // A release writes its routes again without a change.
        let state = |value: &[u8], version| match synod_facts::if_readable::<RouteTarget>(value) {
            Some(RouteTarget { service, strip, probe, options }) => {
                let strip = if strip { ", without its prefix" } else { "" };
                let probe = probe.map(|path| format!(", probe {path}")).unwrap_or_default();
                [vec![format!("to {service}{strip}{probe}")], options.describe()]
                    .concat()
                    .join(", ")
            }
            None => format!("revision {version}"),
        };
        Some(listing.map(|kv| (name(&kv.key), state(&kv.value, kv.version))).collect())
    };
    let kinds =
        [(ChangeKind::Route, synod_proxy::ROUTES), (ChangeKind::Bucket, BUCKETS)].into_iter();
    let mut objects: TrackedObjects =
        kinds.filter_map(|(kind, prefix)| Some((kind, list_prefix(prefix)?))).collect();
    if let Some(view) = status::read_production(handle) {
        let services = view.jobs.iter().filter(|(_, stored)| stored.record.job.is_service);
        let services = services.map(|(name, stored)| (name.clone(), deployment(&stored.record)));
        objects.push((ChangeKind::Deployment, services.collect()));
        let records = || view.jobs.iter().map(|(name, stored)| (name, &stored.record));
        let rollbacks =
            records().filter_map(|(name, record)| Some((name.clone(), rollback(record)?)));
        objects.push((ChangeKind::Rollback, rollbacks.collect()));
        let oldest_ms = now_ms().saturating_sub(JOB_AGE_MS_MAX);
        let jobs = records().filter(|(_, one)| !one.job.is_service && one.submitted_ms > oldest_ms);
        // Nobody submits the runs of a schedule.
        let is_run = |name: &str| {
            let runs = name.rsplit_once('.').map(|(schedule, _)| view.runs_of(schedule));
            runs.is_some_and(|runs| runs.iter().any(|run| run.record.job.name == name))
        };
        let jobs = jobs.filter(|(name, _)| !is_run(name));
        let jobs = jobs.map(|(name, record)| (name.clone(), record.submitted_ms.to_string()));
        objects.push((ChangeKind::Job, jobs.collect()));
        let drains = view.drains.keys().map(|node| (node.clone(), "it gets no tasks".to_owned()));
        objects.push((ChangeKind::Drain, drains.collect()));
    }
    objects
}

/// Returns what verdicts need to know about the jobs, or nothing if they cannot be read.
pub(crate) fn job_facts(handle: &MemberHandle) -> BTreeMap<String, JobFacts> {
    let Some(view) = status::read_production(handle) else { return BTreeMap::new() };
    synod_diagnose_services::job_facts(&view, now_ms())
}

/// Names a version that a service's instances have registered, if the service is a deployed one.
pub(crate) fn version_label(handle: &MemberHandle, service: &str, version: &str) -> Option<String> {
    let version = version.parse().ok()?;
    let key = single_key(keys::job(service));
    let stored = handle.published().page(&key, 1, usize::MAX).ok()?.pop()?;

    let record: JobRecord = synod_facts::if_readable(&stored.value)?;
    record.job.is_service.then(|| record.version_label(version))
}

/// Summarizes a deployment without its command, which requires permission to see jobs.
fn deployment(record: &JobRecord) -> String {
    let (version, count) = (record.rollout.version, record.job.count);
    match record.release_of(version) {
        _ if record.stopped => "stopped".into(),
        Some(release) => format!("release {release}, count {count}"),
        // The timeline has stored these words, and would take others for a change.
        None => format!("version {version}, count {count}"),
    }
}

/// Describes the rollback that led to a deployment's current version, if any.
fn rollback(record: &JobRecord) -> Option<String> {
    let current = record.rollout.version;
    let failed = record.rollout.failed.as_ref().filter(|failed| failed.version > current)?;
    let setback = match failed.release {
        // The timeline has stored these words too.
        0 => format!("was rolled back from version {} to {current}", failed.version),
        _ => record.describe_setback()?,
    };
    Some(format!("{setback}: {}", failed.reason))
}
