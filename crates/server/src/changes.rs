//! Inputs to the change timeline from components that the console does not depend on.

use crate::job_load;
use crate::settings::Settings;
use std::collections::BTreeMap;
use synod_console::Things;
use synod_coord::prefix_range;
use synod_diagnose::Kind;
use synod_host::Handle;
use synod_jobs::JobRecord;
use synod_mvcc::RangeRequest;

/// Key prefix of the object store's buckets.
const BUCKETS: &str = "synod/s3/bucket/";
/// Maximum keys read per kind.
const KEYS_MAX: i64 = 5_000;

/// Returns a node's settings in the form that is compared across restarts.
pub(crate) fn settings(settings: &Settings) -> BTreeMap<String, String> {
    let all = serde_json::to_value(settings).unwrap_or_default();
    let all = all.as_object().into_iter().flatten();
    all.map(|(name, value)| (name.clone(), synod_console::setting(value))).collect()
}

/// Returns this node's view of routes, buckets, deployments and drains, omitting kinds that cannot
/// be read.
pub(crate) fn things(handle: &Handle) -> Things {
    let below = |prefix: &str| {
        let range = prefix_range(prefix.as_bytes());
        let all =
            RangeRequest { range, limit: KEYS_MAX, keys_only: true, ..RangeRequest::default() };
        let all = handle.published().range(&all).ok()?.ok()?.kvs.into_iter();
        let name = |key: &[u8]| String::from_utf8_lossy(&key[prefix.len()..]).into_owned();
        Some(all.map(|kv| (name(&kv.key), format!("revision {}", kv.version))).collect())
    };
    let kinds = [(Kind::Route, synod_proxy::ROUTES), (Kind::Bucket, BUCKETS)].into_iter();
    let mut all: Things = kinds.filter_map(|(kind, prefix)| Some((kind, below(prefix)?))).collect();
    if let Some((view, _)) = job_load::read(handle) {
        let stay = view.jobs.iter().filter(|(_, known)| known.record.job.stays);
        let stay = stay.map(|(name, known)| (name.clone(), deployment(&known.record)));
        all.push((Kind::Deployment, stay.collect()));
        let drains = view.drains.keys().map(|node| (node.clone(), "it gets no tasks".to_owned()));
        all.push((Kind::Drain, drains.collect()));
    }
    all
}

/// Summarizes a deployment without its command, which requires permission to see jobs.
fn deployment(record: &JobRecord) -> String {
    match record.stopped {
        true => "stopped".into(),
        false => format!("version {}, count {}", record.rollout.version, record.job.count),
    }
}
