//! Selects the part of the job state that a request covers and its caller may see.
//!
//! A selection holds the keys of the selected jobs, and the keys that describe machines. Its size
//! does not depend on the number of other jobs.

use crate::state::keys::{self, Key};
use crate::state::records::{decode, encode};
use crate::volumes::standby::StandbyRecord;
use crate::{
    BalancerLoad, DEFAULT_APPLICATION, Job, JobError, JobRecord, JobSnapshot, NodeOffer,
    NodeRecord, PendingLoad, TaskRecord, TaskState, VolumeRecord, is_named_after, lone_application,
    lone_service, owner_of_releases,
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use synod_facts::Entry;
use synod_jobs_placement::Explanation;
use synod_kv_coordination::prefix_range;

/// Maximum jobs in one page.
pub const PAGE_JOBS_MAX: usize = 200;

/// Keys and their values.
pub type Entries = BTreeMap<Bytes, Entry>;

/// Reads a key range. The arguments are the start key, the end key and a limit (0 for no limit).
/// Every call sees the same revision.
pub type ReadRange<'a> = &'a dyn Fn(Bytes, Bytes, usize) -> Result<Entries, JobError>;

/// Returns all jobs at the revision of a [`ReadRange`]. A selection takes only names from it, so it
/// may have values that the caller must not see.
pub type JobIndex<'a> = &'a dyn Fn() -> Result<Arc<JobSnapshot>, JobError>;

/// The set of jobs that a request covers.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
#[serde(rename_all = "snake_case")]
pub enum Scope {
    /// Everything.
    #[default]
    All,
    /// One job, and the jobs that it starts, which are named `NAME.*`.
    Job(String),
    /// The jobs whose names start with this.
    Prefix(String),
    /// An application's jobs, and other jobs that use its name prefix or mount its volumes.
    Application(String),
    /// Up to [`PAGE_JOBS_MAX`] jobs, in the order of their names.
    Page {
        /// The last name of the previous page, or empty.
        after: String,
        /// The application, or `None` for all.
        application: Option<String>,
    },
    /// The jobs that have a task on this node.
    Node(String),
    /// All volumes, and the jobs that mount any.
    Volumes,
    /// No job, but all resources that are in use.
    Capacity,
}

/// The applications that a caller may see.
#[derive(Clone, Copy)]
pub enum Visibility<'a> {
    /// All of them.
    All,
    /// Those for which this returns `true`.
    Applications(&'a dyn Fn(&str) -> bool),
}

impl Visibility<'_> {
    /// Returns whether the caller may see an application.
    pub fn includes(&self, application: &str) -> bool {
        match self {
            Visibility::All => true,
            Visibility::Applications(includes) => includes(owner_of_releases(application)),
        }
    }
}

/// The reasons a job is blocked. Computing them requires the full job state.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug, Default)]
pub struct Obstacles {
    /// Why its tasks are pending.
    pub pending: Option<Explanation>,
    /// Why it stays on a drained node.
    pub drain: Option<Explanation>,
    /// Why its old version keeps running.
    pub update: Option<Explanation>,
}

/// Returns the specs whose volumes a job may mount: the current one, and the one to roll back to.
fn live_specs(record: &JobRecord) -> impl Iterator<Item = &Job> {
    std::iter::once(&record.job).chain(record.rollout.previous.iter().map(|version| &version.job))
}

fn mounts(record: &JobRecord) -> impl Iterator<Item = &str> {
    live_specs(record).flat_map(|job| &job.volumes).map(|mount| mount.name.as_str())
}

fn prefix_end(prefix: &str) -> Bytes {
    prefix_range(prefix.as_bytes()).end
}

/// Returns the first key after `key`.
fn key_after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

struct Selection<'a> {
    read: ReadRange<'a>,
    index: JobIndex<'a>,
    visibility: Visibility<'a>,
    entries: Entries,
    jobs: BTreeMap<String, JobRecord>,
}

impl Selection<'_> {
    fn read_prefix(&self, prefix: &str) -> Result<Entries, JobError> {
        (self.read)(prefix.to_owned().into(), prefix_end(prefix), 0)
    }

    fn add_job(&mut self, name: &str) -> Result<(), JobError> {
        let key = Bytes::from(keys::job(name));
        let found = (self.read)(key.clone(), key_after(&key), 0)?;
        self.add_jobs(found)
    }

    /// Adds the first `max` visible jobs that are named after `after` and match `is_wanted`, and the
    /// unreadable ones, which might.
    fn add_matching(
        &mut self,
        after: &str,
        max: usize,
        is_wanted: impl Fn(&JobRecord) -> bool,
    ) -> Result<(), JobError> {
        let index = (self.index)()?;
        let visibility = self.visibility;

        let later = index.jobs.iter().skip_while(|(name, _)| name.as_str() <= after);
        let matching = later.filter(|(_, stored)| {
            is_wanted(&stored.record) && visibility.includes(stored.record.job.application_name())
        });
        let unreadable = index.unreadable.keys().filter_map(|key| key.strip_prefix(keys::JOBS));

        let names = matching.take(max).map(|(name, _)| name.as_str());
        names.chain(unreadable.filter(|name| *name > after)).try_for_each(|name| self.add_job(name))
    }

    /// Adds the visible ones among some job records, with their tasks and grants.
    fn add_jobs(&mut self, records: Entries) -> Result<(), JobError> {
        for (key, entry) in records {
            let Some(Key::Job(name)) = keys::parse(&key) else { continue };
            let Some(record) = decode::<JobRecord>(&entry.value) else {
                // Its owner is a guess, so the caller learns only that it cannot be read.
                let mut owners = name.match_indices(['-', '_']).map(|(end, _)| &name[..end]);
                if matches!(self.visibility, Visibility::All)
                    || owners.any(|owner| self.visibility.includes(owner))
                {
                    self.entries.insert(key, Entry { value: Bytes::new(), ..entry });
                }
                continue;
            };
            if self.visibility.includes(record.job.application_name()) {
                self.add_tasks(&name)?;
                self.entries.insert(key, entry);
                self.jobs.insert(name, record);
            }
        }
        Ok(())
    }

    fn add_tasks(&mut self, job: &str) -> Result<(), JobError> {
        let tasks = self.read_prefix(&keys::tasks(job))?;
        let node = |entry: &Entry| match decode::<TaskRecord>(&entry.value)?.state {
            TaskState::Granted { node } | TaskState::Running { node, .. } => Some(node),
            _ => None,
        };
        for node in tasks.values().filter_map(node).collect::<BTreeSet<String>>() {
            let mut grants = self.read_prefix(&format!("{}{job}/", keys::grants(&node)))?;
            // Node names may contain slashes, so the prefix can match another node's grants.
            grants.retain(
                |key, _| matches!(keys::parse(key), Some(Key::Grant(_, grant_job, _)) if grant_job == job),
            );
            self.entries.extend(grants);
        }
        self.entries.extend(tasks);
        Ok(())
    }

    /// Reads the targets of the applications that a scope is about.
    fn read_targets(&self, scope: &Scope) -> Result<Entries, JobError> {
        let read_one = |application: &str| {
            let key = Bytes::from(keys::target(application));
            (self.read)(key.clone(), key_after(&key), 0)
        };

        let mut targets = match scope {
            Scope::Application(name) | Scope::Page { application: Some(name), .. } => {
                read_one(name)?
            }
            Scope::Page { application: None, .. } => {
                let lone = keys::target(&lone_application(""));
                let mut named = (self.read)(keys::TARGETS.into(), lone.clone().into(), 0)?;
                named.extend((self.read)(prefix_end(&lone), prefix_end(keys::TARGETS), 0)?);
                named
            }
            Scope::Job(name) => return read_one(&lone_application(name)),
            _ => return Ok(Entries::new()),
        };

        let services = self.jobs.values().map(|record| &record.job).filter(|job| job.is_service);
        for job in services.filter(|job| job.application_name() == DEFAULT_APPLICATION) {
            targets.extend(read_one(&job.released_as())?);
        }
        Ok(targets)
    }

    /// Adds the records that belong to no job: nodes, settings, volumes and the services' load.
    fn add_context(&mut self, scope: &Scope) -> Result<(), JobError> {
        let mut context = Entries::new();
        let mut from = Bytes::from(keys::ROOT);
        let skipped =
            [keys::GRANTS, keys::JOBS, synod_jobs_network::PREFIX, keys::TARGETS, keys::TASKS];
        for skipped in skipped {
            context.extend((self.read)(from, skipped.into(), 0)?);
            from = prefix_end(skipped);
        }
        context.extend((self.read)(from, prefix_end(keys::ROOT), 0)?);
        context.extend(self.read_targets(scope)?);

        let is_node_scope = matches!(scope, Scope::Node(_) | Scope::Capacity);
        let mounted: BTreeSet<&str> = self.jobs.values().flat_map(mounts).collect();
        let is_selected = |service: &String| self.jobs.contains_key(service);
        let visibility = self.visibility;
        let sees_all = matches!(visibility, Visibility::All);
        let wants_volume = |name: &str, owner: &str| {
            let is_wanted = match scope {
                Scope::Volumes => true,
                Scope::Application(application) if application == owner => true,
                _ => is_node_scope || mounted.contains(name),
            };
            is_wanted && visibility.includes(owner)
        };
        for (key, mut entry) in context {
            let is_wanted = match keys::parse(&key) {
                // Orphans have no owner, and their names may be those of any application.
                Some(Key::Offer(_)) if !matches!(self.visibility, Visibility::All) => {
                    // What cannot be read cannot be filtered.
                    let Some(mut offer) = decode::<NodeOffer>(&entry.value) else { continue };
                    let has_usage = !std::mem::take(&mut offer.volume_bytes).is_empty()
                        || !offer.standbys.is_empty()
                        || !offer.restore_points.is_empty()
                        || !offer.volume_sizes.is_empty();
                    offer.restore_points.retain(|report| visibility.includes(&report.application));
                    offer.standbys.retain(|report| visibility.includes(&report.application));
                    offer.volume_sizes.retain(|size| visibility.includes(&size.application));
                    let missing = offer.missing_volumes.iter().flatten();
                    if has_usage || offer.orphaned_volumes.iter().chain(missing).next().is_some() {
                        let orphaned_volumes = Vec::new();
                        let missing_volumes = None;
                        entry.value =
                            encode(&NodeOffer { orphaned_volumes, missing_volumes, ..offer });
                    }
                    true
                }
                // It lists the containers of all applications.
                Some(Key::Node(_)) => {
                    let Some(node) = decode::<NodeRecord>(&entry.value) else { continue };
                    if node.network.is_some() {
                        entry.value = encode(&NodeRecord { network: None, ..node });
                    }
                    true
                }
                Some(Key::Offer(_) | Key::Drain(_)) => true,
                Some(Key::Application(name)) => visibility.includes(&name),
                Some(Key::Target(name)) => visibility.includes(&name),
                Some(Key::Licences(_) | Key::Queue(_)) => true,
                Some(Key::Volume(name, _)) => decode::<VolumeRecord>(&entry.value)
                    .map_or(sees_all, |volume| wants_volume(&name, volume.application_name())),
                Some(Key::PendingLoad(name, _)) => decode::<PendingLoad>(&entry.value)
                    .map_or(sees_all, |load| wants_volume(&name, &load.application)),
                Some(Key::VolumeHold(name, _)) => sees_all || mounted.contains(&*name),
                Some(Key::Standby(_)) => {
                    decode::<StandbyRecord>(&entry.value).map_or(sees_all, |standby| {
                        standby
                            .volumes
                            .iter()
                            .any(|id| wants_volume(&id.name, &standby.application))
                    })
                }
                Some(Key::Load(_)) => {
                    let mut load: BalancerLoad = decode(&entry.value).unwrap_or_default();
                    load.in_flight.retain(|service, _| is_selected(service));
                    load.latency.retain(|service, _| is_selected(service));
                    load.responses.retain(|service, _| is_selected(service));
                    load.failing.retain(|service, _| is_selected(service));
                    entry.value = encode(&load);
                    self.jobs.values().any(|record| record.job.is_service)
                }
                Some(Key::QueryResults) => {
                    let mut values: BTreeMap<String, f64> =
                        decode(&entry.value).unwrap_or_default();
                    values.retain(|service, _| is_selected(service));
                    entry.value = encode(&values);
                    !values.is_empty()
                }
                Some(_) => is_node_scope,
                None => false,
            };
            if is_wanted {
                self.entries.insert(key, entry);
            }
        }
        Ok(())
    }
}

impl Scope {
    /// Reads the keys of this scope that the caller may see.
    pub fn select(
        &self,
        read: ReadRange<'_>,
        index: JobIndex<'_>,
        visibility: Visibility<'_>,
    ) -> Result<Entries, JobError> {
        let is_cluster_wide = matches!(self, Scope::All | Scope::Node(_) | Scope::Capacity);
        if is_cluster_wide && !matches!(visibility, Visibility::All) {
            let reason =
                format!("this request requires READ permission on the prefix {}", keys::ROOT);
            return Err(JobError::Denied(reason));
        }
        if let Scope::Application(application) = self
            && let Some(job) = lone_service(application)
        {
            return Scope::Job(job.to_owned()).select(read, index, visibility);
        }

        let mut selection =
            Selection { read, index, visibility, entries: Entries::new(), jobs: BTreeMap::new() };
        match self {
            Scope::All => return selection.read_prefix(keys::ROOT),
            Scope::Job(name) => {
                selection.add_job(name)?;
                let child_jobs = selection.read_prefix(&keys::job(&format!("{name}.")))?;
                selection.add_jobs(child_jobs)?;
            }
            Scope::Prefix(prefix) => {
                let records = selection.read_prefix(&keys::job(prefix))?;
                selection.add_jobs(records)?;
            }
            Scope::Application(application) => {
                selection.add_matching("", usize::MAX, |record| {
                    record.job.application_name() == application
                        || is_named_after(application, &record.job.name)
                        || mounts(record).any(|volume| is_named_after(application, volume))
                })?;
            }
            Scope::Page { after, application } => {
                selection.add_matching(after, PAGE_JOBS_MAX, |record| {
                    application.as_ref().is_none_or(|name| record.job.application_name() == name)
                })?;
            }
            Scope::Node(node) => {
                let grants = selection.read_prefix(&keys::grants(node))?;
                let job = |key: &Bytes| match keys::parse(key)? {
                    Key::Grant(_, job, _) => Some(job),
                    _ => None,
                };
                for name in grants.keys().filter_map(job).collect::<BTreeSet<String>>() {
                    selection.add_job(&name)?;
                }
                selection.entries.extend(grants);
            }
            Scope::Volumes => {
                selection.add_matching("", usize::MAX, |record| mounts(record).next().is_some())?;
            }
            Scope::Capacity => selection.entries = selection.read_prefix(keys::GRANTS)?,
        }
        selection.add_context(self)?;
        Ok(selection.entries)
    }
}

impl JobSnapshot {
    /// Returns whether a job may be blocked (see [`Obstacles`]). This needs only the job's own
    /// keys.
    pub fn may_be_blocked(&self, record: &JobRecord) -> bool {
        let may_move = record.job.is_service && !self.drains.is_empty();
        let Job { name, count, .. } = &record.job;
        let is_extra_pending = || {
            self.is_pending(record, *count)
                && self.service_task_counts().get(name.as_str()).is_some_and(|total| total > count)
        };
        let may_update =
            record.rollout.in_progress && (self.stops_first(record) || is_extra_pending());
        !record.stopped && (self.task_counts(record)[0] > 0 || may_update || may_move)
    }

    /// Computes why a job is blocked from the full state, without naming jobs that the caller may
    /// not see.
    pub fn blocked_reasons_of(
        &self,
        name: &str,
        visibility: Visibility<'_>,
        now_ms: u64,
    ) -> Obstacles {
        let redact = |explanation: Explanation| self.redact(explanation, visibility);
        let pending = self.jobs.get(name).and_then(|job| self.explain_pending_at(job, now_ms));
        Obstacles {
            pending: pending.map(redact),
            drain: self.explain_blocked_drain(name, now_ms).map(redact),
            update: self.explain_blocked_update(name, now_ms).map(redact),
        }
    }

    /// Returns whether the caller may see a job.
    pub fn is_visible(&self, job: &str, visibility: Visibility<'_>) -> bool {
        let includes = |job: &Job| visibility.includes(job.application_name());
        matches!(visibility, Visibility::All)
            || self.jobs.get(job).is_some_and(|stored| includes(&stored.record.job))
    }

    /// Removes the resource holders that the caller may not see from an explanation.
    pub fn redact(&self, mut explanation: Explanation, visibility: Visibility<'_>) -> Explanation {
        explanation.licence_holders.retain(|holder| self.is_visible(&holder.job, visibility));
        if let Some(nearest) = &mut explanation.nearest {
            nearest.holders.retain(|holder| self.is_visible(&holder.job, visibility));
        }
        explanation
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keyspace(others: usize) -> Entries {
        let entry = |value| Entry { value, created: 1, modified: 1, session: 0 };
        let mut entries = Entries::new();
        let names = (0..others).map(|number| ("blog", format!("blog-{number:04}")));
        for (application, name) in names.chain([("shop", "shop-web".to_owned())]) {
            let job = Job { name: name.clone(), application: application.into(), ..Job::default() };
            let task = TaskRecord::transition(None, TaskState::Granted { node: "n".into() });
            let record = JobRecord::from_submission(&job, None, 0);
            entries.insert(keys::job(&name).into(), entry(encode(&record)));
            entries.insert(keys::task(&name, 0).into(), entry(encode(&task)));
            entries.insert(keys::grant("n", &name, 0).into(), entry(Bytes::new()));
        }
        entries.insert(keys::offer("n").into(), entry(encode(&NodeOffer::default())));
        entries
    }

    fn select(
        entries: &Entries,
        scope: Scope,
        sees: Visibility<'_>,
    ) -> Result<Vec<String>, JobError> {
        let read = |from: Bytes, to: Bytes, limit: usize| -> Result<Entries, JobError> {
            let found = entries.range(from..to).take(if limit == 0 { usize::MAX } else { limit });
            Ok(found.map(|(key, entry)| (key.clone(), entry.clone())).collect())
        };
        let name = |key: &Bytes| String::from_utf8_lossy(&key[keys::ROOT.len()..]).into_owned();
        let index = || Ok(Arc::new(JobSnapshot::from_entries(entries)));
        Ok(scope.select(&read, &index, sees)?.keys().map(name).collect())
    }

    const SHOP: [&str; 4] = ["grant/n/shop-web/0", "job/shop-web", "offer/n", "task/shop-web/0"];

    #[test]
    fn one_job_is_selected_without_the_others() {
        let found = select(&keyspace(500), Scope::Job("shop-web".into()), Visibility::All);
        assert_eq!(found.unwrap(), SHOP);
    }

    #[test]
    fn pages_cover_every_job_once() {
        let entries = keyspace(PAGE_JOBS_MAX + 9);
        let jobs = |after: &str| {
            let page = Scope::Page { after: after.into(), application: None };
            let keys = select(&entries, page, Visibility::All).unwrap();
            keys.iter().filter(|key| key.starts_with("job/")).count()
        };
        assert_eq!([jobs(""), jobs("blog-0199"), jobs("shop-web")], [PAGE_JOBS_MAX, 10, 0]);
    }

    #[test]
    fn no_scope_shows_another_application() {
        let entries = keyspace(450);
        let is_shop = |application: &str| application == "shop";
        let shop = Visibility::Applications(&is_shop);
        for scope in
            [Scope::Prefix(String::new()), Scope::Page { after: "".into(), application: None }]
        {
            assert_eq!(select(&entries, scope, shop).unwrap(), SHOP);
        }
        for scope in [Scope::Job("blog-0001".into()), Scope::Application("blog".into())] {
            assert_eq!(select(&entries, scope, shop).unwrap(), ["offer/n"]);
        }
        for scope in [Scope::All, Scope::Capacity, Scope::Node("n".into())] {
            assert!(matches!(select(&entries, scope, shop), Err(JobError::Denied(_))));
        }
    }

    #[test]
    fn unreadable_job_is_selected_for_those_who_may_own_it() {
        let mut entries = keyspace(1);
        let is_shop = |application: &str| application == "shop";
        entries.values_mut().for_each(|entry| entry.value = "{".into());
        let all = |sees| select(&entries, Scope::Prefix(String::new()), sees).unwrap();
        assert_eq!(all(Visibility::All), ["job/blog-0000", "job/shop-web", "offer/n"]);
        assert_eq!(all(Visibility::Applications(&is_shop)), ["job/shop-web"]);
    }
}
