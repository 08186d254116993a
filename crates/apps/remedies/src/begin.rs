//! Finds the next fault to remedy, and the write that acts on it.

use crate::{Evidence, InstanceLoad, Ledger, Observations, Outcome, Remedy, Step};
use synod_client::{Change, Condition};
use synod_forecast::{Forecast, Resource};
use synod_jobs::model::history::{self, Author, Entry, Kind, Verb};
use synod_jobs::model::releases::verdict::worse_releases;
use synod_jobs::model::releases::{Cluster, Intent, ReleaseRequest};
use synod_jobs::model::state::keys;
use synod_jobs::model::state::records::encode;
use synod_jobs::{
    DEFAULT_APPLICATION, Fault, Grant, JobRecord, JobSnapshot, StopReason, Stored, TaskState,
};

const MINUTE_MS: u64 = 60_000;
/// Maximum running restarts in the cluster. More faults at once probably have a common cause.
const RESTARTS_MAX: usize = 3;
/// A younger run may still be starting.
const RUN_AGE_MS_MIN: u64 = 2 * InstanceLoad::SHORT_WINDOW_MS;
/// Beside instances that answer, one hangs if it is nearly idle, and lets this many requests time out.
const TIMEOUTS_MIN: f64 = 2.0;
const IDLE_CORES: f64 = 0.25;
/// An instance that hangs again within this time is left to a person.
const RECURRENCE_MS: u64 = 10 * MINUTE_MS;
/// Memory that fills again this soon is rather a warm-up than a leak, and restarts would never end.
const LEAK_RECURRENCE_MS: u64 = 5 * MINUTE_MS;
/// A leaking instance is restarted at either share of its limit, if it has no more than that time left.
const LEAK_THRESHOLDS: [(f64, u64); 2] = [(0.6, 5 * MINUTE_MS), (0.85, 24 * 60 * MINUTE_MS)];
/// A forecast whose growth was not seen for this long may be a heap that has reached its size.
const TREND_AGE_MS_MAX: u64 = MINUTE_MS;
const SERIES_MS: u64 = 60 * MINUTE_MS;

/// A running instance.
pub(crate) struct Instance<'a> {
    pub node: &'a str,
    pub number: u32,
    pub grant: &'a Stored<Grant>,
    pub since_ms: u64,
    pub is_healthy: bool,
}

impl<'a> Instance<'a> {
    pub fn find(jobs: &'a JobSnapshot, service: &str, number: u32) -> Option<Instance<'a>> {
        let task = jobs.task(service, number)?;
        let TaskState::Running { node, token, since_ms, .. } = &task.state else { return None };
        let grant = jobs.grants.get(&(node.clone(), service.to_owned(), number))?;

        let is_healthy = task.healthy_ms.is_some();
        (grant.created == *token).then_some(Instance {
            node,
            number,
            grant,
            since_ms: *since_ms,
            is_healthy,
        })
    }

    /// Returns the condition and the change that replace its grant.
    pub fn rewrite(&self, service: &str, grant: &Grant) -> (Condition, Change) {
        let key = keys::grant(self.node, service, self.number);
        let unchanged = Condition::Modified(key.clone(), self.grant.modified);
        (unchanged, Change::Put(key, encode(grant), self.grant.session))
    }
}

struct Planner<'a> {
    cluster: Cluster<'a>,
    ledger: &'a Ledger,
    seen: &'a Observations,
    has_operation: &'a dyn Fn(&str) -> bool,
}

impl<'a> Planner<'a> {
    /// Returns the services whose state matters to one. Jobs without an application are unrelated.
    fn family(&self, record: &'a JobRecord) -> impl Iterator<Item = &'a JobRecord> + use<'a> {
        let application = record.job.application_name();
        self.cluster.jobs.jobs_of(application).filter(move |other| {
            let is_related =
                application != DEFAULT_APPLICATION || other.job.name == record.job.name;
            is_related && other.job.is_service && !other.stopped
        })
    }

    /// Returns whether nobody else is changing a service's application, and Synod has not given up on it.
    fn is_free(&self, record: &'a JobRecord) -> bool {
        let jobs = self.cluster.jobs;
        let application = record.job.application_name();

        let is_releasing =
            jobs.targets.get(application).is_some_and(|target| target.record.needs_leader())
                || jobs.check_target_readable(application).is_err();
        let is_remedied =
            self.ledger.running().any(|(remedy, _)| remedy.application == application)
                || self.ledger.unhelped(jobs).any(|remedy| remedy.service == record.job.name);
        let restoring = jobs.jobs_with(jobs.volume_holds.keys().chain(jobs.pending_loads.keys()));
        let is_restoring = (self.has_operation)(application)
            || restoring.iter().any(|job| job.application_name() == application);

        let is_changing = |other: &JobRecord| {
            let mut grants = jobs.grants.iter().filter(|((_, job, _), _)| *job == other.job.name);
            other.rollout.in_progress
                || jobs.is_frozen(&other.job.name)
                || grants.any(|((node, ..), Stored { record: grant, .. })| {
                    jobs.drains.contains_key(node)
                        || grant.stop_reason.is_some()
                        || grant.should_move
                })
        };
        !is_releasing && !is_remedied && !is_restoring && !self.family(record).any(is_changing)
    }

    fn hang(&self, record: &'a JobRecord, instance: &Instance<'_>) -> Option<Evidence> {
        let name = &record.job.name;
        let load = self.seen.load(name, instance.number)?;
        if load.answered > 0.0 || load.is_waiting {
            return None;
        }

        let others = (0..record.job.count).filter(|number| *number != instance.number);
        let others_answered: f64 = others
            .filter_map(|number| self.seen.load(name, number))
            .map(|load| load.answered)
            .sum();
        let age_ms = self.cluster.now_ms.saturating_sub(instance.since_ms);
        let hangs_alone = others_answered > 0.0
            && age_ms >= InstanceLoad::LONG_WINDOW_MS
            && load.answered_earlier == 0.0
            && load.timeouts >= TIMEOUTS_MIN
            && load.cores < IDLE_CORES;
        let all_hang = others_answered == 0.0 && self.seen.hung.contains(name);
        if !hangs_alone && !all_hang {
            return None;
        }

        // A program may sleep between its attempts to reach a dependency that is down.
        let jobs = self.cluster.jobs;
        let mut siblings = self.family(record).filter(|other| other.job.name != *name);
        if siblings
            .any(|other| jobs.healthy_count(other) == 0 && jobs.desired_count(&other.job) > 0)
        {
            return None;
        }

        let timeouts = load.timeouts.round() as u64;
        Some(Evidence::Hang { timeouts, others_answered: others_answered.round() as u64 })
    }

    fn leak(&self, record: &JobRecord, instance: &Instance<'_>) -> Option<Evidence> {
        let now_ms = self.cluster.now_ms;
        let is_due = |forecast: &&Forecast| {
            let is_own = forecast.resource == Resource::Memory
                && forecast.service == record.job.name
                && forecast.run == instance.grant.created
                // Instances that were placed together share a token.
                && forecast.name.split('@').next() == Some(&instance.number.to_string());
            let is_current =
                forecast.ended_ms.is_none() && now_ms < forecast.trend.at_ms + TREND_AGE_MS_MAX;
            let is_near = |(share, lead_ms): &(f64, u64)| {
                forecast.limit.is_some_and(|limit| forecast.used >= share * limit)
                    && forecast.left_ms(now_ms).is_some_and(|left_ms| left_ms <= *lead_ms)
            };
            is_own && is_current && LEAK_THRESHOLDS.iter().any(is_near)
        };
        self.seen
            .forecasts
            .iter()
            .find(is_due)
            .map(|forecast| Evidence::Leak { forecast: forecast.clone() })
    }

    /// Returns a new remedy, and the step that stores it while the service and its release are unchanged.
    fn open(
        &self,
        stored: &Stored<JobRecord>,
        instance: Option<&Instance<'_>>,
        evidence: Evidence,
    ) -> (Remedy, Step) {
        let Cluster { jobs, now_ms, .. } = self.cluster;
        let job = &stored.record.job;
        let mut remedy = Remedy {
            application: job.application_name().to_owned(),
            service: job.name.clone(),
            service_created: stored.created,
            version: stored.record.rollout.version,
            instance: instance.map_or(0, |instance| instance.number),
            run: instance.map_or(0, |instance| instance.grant.created),
            evidence,
            outcome: Outcome::Running,
            began_ms: now_ms,
            ended_ms: None,
            series_ms: now_ms,
        };

        let fault = remedy.fault();
        let mut alike = self
            .ledger
            .remedies(jobs)
            .filter(|old| old.service == job.name && old.fault() == fault);
        let within_ms = match fault {
            Fault::Hang => RECURRENCE_MS,
            Fault::Leak => LEAK_RECURRENCE_MS,
            Fault::WorseRelease => 0,
        };
        let has_recurred = alike.clone().any(|old| {
            (old.instance, old.version) == (remedy.instance, remedy.version)
                && old.outcome != Outcome::Cancelled
                && now_ms < old.began_ms + within_ms
        });
        if has_recurred {
            remedy.outcome = Outcome::Recurred;
            remedy.ended_ms = Some(now_ms);
        }
        if let Some(last) = alike
            .next_back()
            .filter(|last| instance.is_some() && now_ms < last.series_ms + SERIES_MS)
        {
            remedy.series_ms = last.series_ms;
        }

        let mut transaction = self.ledger.insert(&remedy);
        let target_revision =
            jobs.targets.get(&remedy.application).map_or(0, |target| target.modified);
        transaction.conditions.push(Condition::Modified(keys::job(&job.name), stored.modified));
        transaction
            .conditions
            .push(Condition::Modified(keys::target(&remedy.application), target_revision));
        (remedy.clone(), Step { remedy: Some(remedy), transaction, rollback: None })
    }

    fn restart(&self, stored: &'a Stored<JobRecord>) -> Option<Step> {
        let Cluster { jobs, read, now_ms } = self.cluster;
        let record = &stored.record;
        let job = &record.job;

        let instances = (0..job.count).filter_map(|number| Instance::find(jobs, &job.name, number));
        let mut settled = instances.filter(|instance| now_ms >= instance.since_ms + RUN_AGE_MS_MIN);
        let (instance, evidence) = settled.find_map(|instance| {
            let hang =
                job.remedies.contains(&Fault::Hang).then(|| self.hang(record, &instance)).flatten();
            let leak = || {
                job.remedies.contains(&Fault::Leak).then(|| self.leak(record, &instance)).flatten()
            };
            let evidence = hang.or_else(leak)?;
            Some((instance, evidence))
        })?;
        if job.restart_risk().is_some() || !self.is_free(record) {
            return None;
        }

        let (remedy, mut step) = self.open(stored, Some(&instance), evidence);
        if remedy.outcome != Outcome::Running {
            return Some(step);
        }

        // A leaking instance still serves, so the scheduler replaces it as it would in an update.
        let old = instance.grant.record.clone();
        let (grant, reason) = match remedy.fault() {
            Fault::Hang => {
                (Grant { stop_reason: Some(StopReason::hang()), ..old }, "remedy: it hung")
            }
            _ => {
                (Grant { should_restart: true, ..old }, "remedy: it was about to run out of memory")
            }
        };
        let (unchanged, put) = instance.rewrite(&job.name, &grant);
        step.transaction
            .conditions
            .extend([unchanged, Condition::Modified(keys::drain(instance.node), 0)]);
        step.transaction.changes.push(put);

        step.transaction.changes.extend(
            history::append(read, history_entry(&remedy, Verb::Restarted, reason, now_ms)).ok()?,
        );
        Some(step)
    }

    fn rollback(&self) -> Option<Step> {
        let Cluster { jobs, now_ms, .. } = self.cluster;

        worse_releases(self.cluster).into_iter().find_map(|worse| {
            let stored = jobs.jobs.get(&worse.assessment.regressions.first()?.subject.job)?;
            let was_tried = self.ledger.remedies(jobs).any(|old| {
                old.application == worse.application
                    && matches!(&old.evidence, Evidence::WorseRelease { assessment } if assessment.since_ms == worse.assessment.since_ms)
            });
            let is_due = worse.is_news(now_ms)
                && !was_tried
                && self.is_free(&stored.record)
                && worse.may_roll_back(self.cluster).is_ok_and(|may| may);
            if !is_due {
                return None;
            }

            let request = ReleaseRequest {
                id: jobs.targets.get(&worse.application)?.record.release.as_ref()?.undo_id(),
                application: worse.application,
                dry_run: false,
                // A secret that was changed may have been revoked.
                intent: Intent::Rollback { to: Some(worse.assessment.compared_with), widen_access: false },
                seen: Some(worse.assessment.release),
            };
            let (_, step) = self.open(stored, None, Evidence::WorseRelease { assessment: worse.assessment });
            Some(Step { rollback: Some(request), ..step })
        })
    }
}

/// Returns the entry that tells an application's history of a restart.
pub(crate) fn history_entry(remedy: &Remedy, verb: Verb, reason: &str, now_ms: u64) -> Entry {
    let name = format!("{}/{}", remedy.service, remedy.instance);
    let mut entry = Entry::new(&remedy.application, Kind::Instance, &name, verb);
    entry.at_ms = now_ms;
    entry.author = Author::synod();
    entry.job = Some(remedy.service.clone());
    entry.reason = Some(reason.into());
    entry
}

/// Returns the write that begins a remedy, if one is due.
pub(crate) fn step<'a>(
    cluster: Cluster<'a>,
    ledger: &'a Ledger,
    seen: &'a Observations,
    has_operation: &'a dyn Fn(&str) -> bool,
) -> Option<Step> {
    let services = cluster.jobs.jobs.values().filter(|stored| {
        stored.record.job.is_service
            && !stored.record.stopped
            && !stored.record.job.remedies.is_empty()
    });
    if !ledger.allows_new() || services.clone().next().is_none() {
        return None;
    }

    let planner = Planner { cluster, ledger, seen, has_operation };
    let restarts = ledger.running().filter(|(remedy, _)| remedy.fault() != Fault::WorseRelease);
    let has_room = restarts.count() < RESTARTS_MAX;
    services
        .filter(|_| has_room)
        .find_map(|stored| planner.restart(stored))
        .or_else(|| planner.rollback())
}
