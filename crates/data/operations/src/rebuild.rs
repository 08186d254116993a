//! Keeps backups in step with releases, and a rebuilt cluster in step with its original.

use crate::cluster::{Jobs, with_retries};
use crate::model::backup::DumpTarget;
use crate::model::postgres_major::major_changes;
use crate::{Context, OpResult};
use std::collections::{BTreeMap, BTreeSet};
use synod_backup::lineage::{DISMISSED_KEY, ORIGIN_KEY, Origin, SUCCESSORS_KEY, Successors};
use synod_backup::release_notes::saved_releases_key;
use synod_backup::{InstanceVolumes, Manifest, Repository};
use synod_facts::Record;
use synod_formats::format_timestamp_ms;
use synod_jobs_client::now_ms;
use synod_jobs_records::releases::ReleaseStandings;
use synod_jobs_records::{VOLUME_COPIES_KEY, VolumeCopies};

/// For this long, each extra backup tries to give a volume its first copy.
const NEW_VOLUME_MS: u64 = 86_400_000;

/// Notices the releases that run during a backup. It saves the volumes before the keys, so it could have
/// a release's code without its migration.
pub(crate) struct ReleaseWatch {
    at_start: ReleaseStandings,
    /// Each application's last successful release at the start.
    successes: BTreeMap<String, u64>,
    major_changes: BTreeSet<(String, u64)>,
    /// Whether the backup is made only because of a release.
    pub is_extra: bool,
    /// For an extra backup: the applications whose releases it saves, and the earlier copies of volumes.
    released: Vec<String>,
    copies: VolumeCopies,
}

/// Reads a record whose absence only makes a backup save more.
fn read_or_default<T: serde::de::DeserializeOwned + Default>(
    context: &Context,
    key: &str,
) -> OpResult<T> {
    let stored = with_retries(|| {
        let jobs = Jobs::connect(context)?;
        jobs.call(jobs.client.client().get(key))
    })?;
    Ok(synod_facts::if_readable(stored.as_deref().unwrap_or_default()).unwrap_or_default())
}

impl ReleaseWatch {
    /// `target` is the fingerprint of the backup's target.
    pub fn begin(context: &Context, target: u64, is_extra: bool) -> OpResult<ReleaseWatch> {
        let view = with_retries(|| Jobs::connect(context)?.view())?;
        let at_start = ReleaseStandings::of(&view);
        let targets = view.targets.iter();
        let successes = targets
            .filter_map(|(name, stored)| Some((name.clone(), stored.record.last_success()?)));
        let mut watch = ReleaseWatch {
            at_start,
            successes: successes.collect(),
            major_changes: major_changes(&view.volumes),
            is_extra,
            released: Vec::new(),
            copies: VolumeCopies::new(),
        };

        if is_extra {
            let saved: ReleaseStandings = read_or_default(context, &saved_releases_key(target))?;
            watch.released = watch.at_start.ended_since(&saved);
            watch.copies = read_or_default(context, VOLUME_COPIES_KEY)?;
        }
        Ok(watch)
    }

    /// Returns whether the backup saves these volumes. An extra one pauses no other application, unless
    /// that has a new volume, without which a rebuild would fail.
    pub fn wants(&self, target: &DumpTarget) -> bool {
        let is_new = |(name, created_ms): (&String, &u64)| {
            let copied_ms = self.copies.get(&format!("{name}/{}", target.instance));
            copied_ms < Some(created_ms) && now_ms().abs_diff(*created_ms) < NEW_VOLUME_MS
        };

        !self.is_extra
            || self.released.contains(&target.application)
            || target.volumes.iter().any(is_new)
    }

    /// Marks the copies that may not fit their code.
    pub fn check(&self, context: &Context, volumes: &mut [InstanceVolumes]) -> OpResult {
        let view = with_retries(|| Jobs::connect(context)?.view())?;
        let mut overlapping = ReleaseStandings::of(&view).run_since(&self.at_start);
        overlapping.retain(|application, _| {
            let known = view.targets.get(application).zip(self.successes.get(application));
            known.is_none_or(|(target, since)| target.record.may_have_migrated_since(*since))
        });

        for copy in volumes.iter_mut().filter(|copy| copy.dump().is_some()) {
            let Some(stored) = view.jobs.get(&copy.service) else { continue };
            let Some(number) = overlapping.get(stored.record.job.application_name()) else {
                continue;
            };
            copy.may_lack_migrations = true;
            let earlier = copy.remark.take().map(|text| text + "; ").unwrap_or_default();
            copy.remark = Some(format!(
                "{earlier}release {number} ran during the backup, so this copy may lack its migrations"
            ));
        }
        Ok(())
    }

    /// Fails if the specs may name another major version of PostgreSQL than the copied files have.
    pub fn check_majors(&self, context: &Context) -> OpResult {
        let changes = major_changes(&with_retries(|| Jobs::connect(context)?.view())?.volumes);
        match changes.difference(&self.major_changes).next() {
            Some((volume, _)) => Err(format!(
                "volume {volume} has changed its version of PostgreSQL during the backup: run it again"
            )),
            None => Ok(()),
        }
    }

    /// Tells the cluster which releases the target with this fingerprint has now.
    pub fn record(&self, context: &Context, target: u64) -> OpResult {
        if self.at_start.0.is_empty() {
            return Ok(());
        }

        let json = serde_json::to_vec(&self.at_start).map_err(|e| e.to_string())?;
        with_retries(|| {
            let jobs = Jobs::connect(context)?;
            let key = saved_releases_key(target);
            jobs.call(jobs.client.client().put(&key, json.clone(), 0))
        })
    }
}

/// Describes the first release of each application that has begun after a backup.
pub fn missing_releases(
    repository: &Repository,
    backup: &Manifest,
) -> OpResult<BTreeMap<String, String>> {
    let mut missing = BTreeMap::new();
    for note in repository.releases_after(backup).map_err(|e| e.to_string())? {
        let text = format!(
            "the backup lacks release {} of {}, which began at {}",
            note.number,
            note.application,
            format_timestamp_ms(note.began_ms)
        );
        missing.entry(note.application).or_insert(text);
    }
    Ok(missing)
}

/// Tells the target whose place the cluster has taken, if it was rebuilt.
pub(crate) fn announce_succession(
    context: &Context,
    repository: &Repository,
    cluster: &str,
) -> OpResult {
    let stored = with_retries(|| {
        let jobs = Jobs::connect(context)?;
        jobs.call(jobs.client.client().get(ORIGIN_KEY))
    })?;

    match Record::<Origin>::read(ORIGIN_KEY, stored.as_deref()).known()? {
        Some(origin) => repository.record_succession(cluster, origin).map_err(|e| e.to_string()),
        None => Ok(()),
    }
}

/// Lets a superseded cluster ignore the successors that it has found so far.
pub fn dismiss_successors(context: &Context) -> OpResult {
    let jobs = Jobs::connect(context)?;
    let client = jobs.client.client();

    let stored = jobs.call(client.get(SUCCESSORS_KEY))?;
    let found = Record::<Successors>::read(SUCCESSORS_KEY, stored.as_deref()).known()?;
    let found = found.ok_or("nothing was changed: this cluster is not superseded")?;
    jobs.call(client.put(DISMISSED_KEY, serde_json::json!(found).to_string(), 0))?;

    let lines = found.iter().map(|id| format!("cluster {id} no longer supersedes this one"));
    context.report(serde_json::json!({ "dismissed": found }), lines.collect());
    Ok(())
}
