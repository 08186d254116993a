//! Compares a release with what the cluster runs, and makes the checks that its steps will make.

use super::advance::{change_of, prepare_step};
use super::first_start::changes_only_login;
use super::progress::serves;
use super::record::{Baseline, FailurePolicy, fingerprint, size_of, sized};
use super::reruns::must_rerun;
use super::room::{check_room, store, vacate};
use super::route_plan::RouteSource;
use super::submit::{Draft, Wanted};
use super::turns::describe_waits;
use super::{Action, Content, FailureAction, PlannedStep, ReleaseKind, Service, Step, StepState};
use crate::model::state::records::encode;
use crate::{Job, JobChange, JobError, JobRecord, JobSnapshot};
use std::collections::{BTreeMap, BTreeSet};
use synod_jobs_rules::changed_settings::of_jobs as changed_settings;

/// Maximum routes of a release.
const ROUTES_MAX: usize = 1_000;

/// By job: the jobs that it waits for, each with whether that has to be healthy.
pub(super) type Order<'a> = BTreeMap<&'a str, BTreeMap<&'a str, bool>>;

/// Returns the dependencies among some services. They pass through those that are left out.
pub(super) fn order<Spec>(
    services: &[Service<Spec>],
    is_included: impl Fn(&str) -> bool,
) -> Order<'_> {
    let mut order = Order::new();
    for service in services {
        let mut after = BTreeMap::<&str, bool>::new();
        for dependency in &service.depends_on {
            if is_included(&dependency.job) {
                *after.entry(dependency.job.as_str()).or_default() |= dependency.needs_health;
            } else {
                for (job, needs_health) in order.get(&*dependency.job).into_iter().flatten() {
                    *after.entry(*job).or_default() |= *needs_health;
                }
            }
        }
        order.insert(&service.job, after);
    }
    order
}

/// The steps of a run that is being planned.
#[derive(Default)]
pub(super) struct Steps {
    pub all: Vec<Step>,
    indices: BTreeMap<String, usize>,
}

impl Steps {
    /// Adds a step that waits for those of `after` that were added earlier.
    pub fn push(
        &mut self,
        view: &JobSnapshot,
        job: &str,
        action: Action,
        after: Option<&BTreeMap<&str, bool>>,
    ) -> &mut Step {
        let index_of =
            |(job, needs_health): (&&str, &bool)| Some((*self.indices.get(*job)?, *needs_health));
        let after = after.into_iter().flatten().filter_map(index_of).collect();
        let baseline = view.record(job).map(Baseline::of);
        let active = baseline.as_ref().filter(|found| !found.is_stopped);
        let settled = active.map(|found| found.fingerprint.clone());
        let job = job.to_owned();
        let state = StepState::Waiting;
        let index = self.all.len();
        self.indices.insert(job.clone(), index);
        self.all.push(Step {
            job,
            action,
            state,
            version: 0,
            spec: None,
            after,
            baseline,
            settled,
            ready_before: None,
            policy: FailurePolicy::default(),
            upgrade: None,
        });
        &mut self.all[index]
    }

    pub fn action_of(&self, job: &str) -> Option<Action> {
        self.indices.get(job).map(|index| self.all[*index].action)
    }
}

fn compare(
    view: &JobSnapshot,
    spec: &Job,
    record: &JobRecord,
    now_ms: u64,
) -> (Action, Vec<String>) {
    if record.stopped {
        return (Action::Start, Vec::new());
    }
    let changes = record.changed_fields(spec);
    let has_failed = || match spec.is_service {
        true => view.needs_retry(record, now_ms),
        false => matches!(view.task_counts(record), [0, 0, _, failed] if failed > 0),
    };
    match changes.is_empty() {
        false => (Action::Update, changes),
        true if has_failed() => (Action::Retry, changes),
        true => (Action::Unchanged, changes),
    }
}

fn about(job: &str, error: JobError) -> JobError {
    match error {
        JobError::Denied(reason) => JobError::Denied(format!("{job}: {reason}")),
        JobError::Invalid(reason) => JobError::Invalid(format!("{job}: {reason}")),
        other => other,
    }
}

impl Draft<'_> {
    /// Returns the steps of a release, if the submitter may take them and the cluster can.
    pub fn plan_steps(
        &mut self,
        wanted: &Wanted,
        stored: &Content<String>,
    ) -> Result<Vec<Step>, JobError> {
        let view = self.cluster.jobs;
        let now_ms = self.cluster.now_ms;
        let mut steps = self.stop_steps(&wanted.stop)?;
        let services = &wanted.content.services;
        let among_covered = order(services, |job| wanted.covered.contains(job));
        let among_selected = order(services, |job| wanted.selected.contains(job));
        let is_deployment = wanted.kind == ReleaseKind::Deployment;
        let migrations = self.migrations(wanted)?;

        // A rollback keeps the current passwords, or returns those that fit its data.
        let is_rollback = wanted.is_rollback();
        let covered =
            services.iter().filter(|one| !is_rollback && wanted.covered.contains(&one.job));
        let ignored = Vec::from_iter(covered.flat_map(|one| view.ignored_changes(&one.spec)));
        ignored.iter().for_each(|change| self.notice(format!("warning: {change}")));

        let mut specs = Vec::new();
        for (service, stored) in services
            .iter()
            .zip(&stored.services)
            .filter(|(one, _)| wanted.covered.contains(&one.job))
        {
            let job = &service.job;
            let live = view.record(&service.job);
            let spec = live.map_or(service.spec.clone(), |live| {
                sized(&service.spec, &live.job, size_of(&live.job))
            });
            let (mut action, mut changes) =
                live.map_or((Action::Start, Vec::new()), |live| compare(view, &spec, live, now_ms));
            // A restart for the sake of one replica would hold up the services that the others can serve.
            if action == Action::Retry
                && among_covered.values().any(|after| after.contains_key(&**job))
                && live.is_some_and(|live| {
                    serves(view, live)
                        && (0..live.job.count).all(|number| view.final_end(live, number).is_none())
                })
            {
                action = Action::Unchanged;
            }

            if action == Action::Unchanged {
                action = self.target.action_if_unchanged(view, &spec);
            }

            let is_done =
                live.is_some_and(|live| view.has_ended(live) || view.is_finished(&live.job));
            if is_deployment
                && action == Action::Unchanged
                && is_done
                && must_rerun(view, service, wanted, &steps)
            {
                action = Action::Start;
            } else if is_deployment
                && matches!(action, Action::Unchanged | Action::Retry)
                && live.is_some_and(|live| self.must_migrate_again(service, live, wanted))
            {
                action = Action::Restart;
                self.notice(format!("{job}: restarts to migrate the data that was replaced"));
            }
            if let Some(live) = live.filter(|live| live.stopped && !self.may_start(job, wanted)) {
                changes = live.changed_fields(&spec);
                if changes.is_empty() {
                    continue;
                }
                action = Action::Replace;
            }

            // A variable is set on top of the running release's spec, which may need its migration.
            let keeps_place = matches!(wanted.kind, ReleaseKind::Variables(_))
                && self.pending_change(job).is_some();
            let order = match wanted.selected.contains(job) && !keeps_place {
                true => &among_selected,
                false => &among_covered,
            };
            let step = steps.push(view, job, action, order.get(&**job));
            step.spec = Some(stored.spec.clone());
            step.upgrade = wanted.upgrades.get(job).cloned().map(Box::new);
            if step.upgrade.as_ref().is_some_and(|upgrade| !upgrade.has_switched) {
                changes.push("data".into());
            }
            step.policy = FailurePolicy::of(service, live, &migrations);
            self.announce_policy(step, &spec, wanted);

            // A service that cannot log in would otherwise count as migrating, and wait for ever.
            if !step.policy.follows_migration
                && live.is_some_and(|live| {
                    !live.rollout.in_progress && changes_only_login(&live.job, &spec, &ignored)
                })
            {
                step.policy.action.get_or_insert(FailureAction::Rollback);
            }

            let settings = match live.filter(|live| live.stopped || !changes.is_empty()) {
                Some(live) if self.live(job).is_some() => changed_settings(&live.job, &spec),
                _ => Vec::new(),
            };
            let planned = PlannedStep { job: job.clone(), action, changes, settings };
            self.submission.plan.steps.push(planned);
            specs.extend((action != Action::Unchanged).then_some((action, spec)));
        }
        let records = self.check_steps(wanted, &specs)?;
        if wanted.checks_room {
            check_room(view, &steps.all, records, now_ms)?;
        } else if self.is_dry_run
            && matches!(wanted.kind, ReleaseKind::Update(_))
            && let Err(lack) = check_room(view, &steps.all, records, now_ms)
        {
            self.notice(format!("warning: the deployment would wait: {lack}"));
        }

        describe_waits(view, &steps.all).into_iter().for_each(|wait| self.notice(wait));
        self.report_untouched_failures(wanted);
        Ok(steps.all)
    }

    /// Names the failing services that a release leaves out, because it succeeds in spite of them.
    fn report_untouched_failures(&mut self, wanted: &Wanted) {
        let jobs = wanted.content.services.iter().map(|service| &service.job);
        for job in jobs.filter(|job| !wanted.covered.contains(*job)) {
            let live = self.live(job).filter(|live| live.job.is_service && !live.stopped);
            if live.is_some_and(|live| self.cluster.jobs.needs_retry(live, self.cluster.now_ms)) {
                self.notice(format!(
                    "warning: {job} is failing, and this release leaves it as it is; {} says why",
                    synod_advice::explain_job(job)
                ));
            }
        }
    }

    /// Returns whether a release starts a job that is stopped. Only a deployment overrules `synod stop`.
    fn may_start(&self, job: &str, wanted: &Wanted) -> bool {
        let is_dropped =
            self.latest.as_ref().is_some_and(|latest| latest.content.service(job).is_none());
        let step = self.running().and_then(|run| run.step(job));
        is_dropped
            || self.target.has_dropped(job)
            || step.is_some_and(|step| {
                step.action == Action::Start && step.state == StepState::Waiting
            })
            || matches!(wanted.kind, ReleaseKind::Deployment | ReleaseKind::Update(_))
                && wanted.selected.contains(job)
    }

    /// Takes the steps on a copy of the cluster's state. Returns the records of the services and
    /// schedules, as they are after their rollouts.
    fn check_steps(
        &self,
        wanted: &Wanted,
        specs: &[(Action, Job)],
    ) -> Result<Vec<JobRecord>, JobError> {
        let view = self.cluster.jobs;
        let now_ms = self.cluster.now_ms;
        let mut future = view.clone();
        let mut records = Vec::new();
        super::upgrades::convert(&mut future, wanted);
        wanted.stop.iter().for_each(|job| vacate(&mut future, job));
        let is_rollback = matches!(wanted.kind, ReleaseKind::Rollback(_));
        for (action, spec) in specs {
            let name = spec.name.as_str();
            let live = view.record(&spec.name);
            // The other errors reveal details of the job.
            let change = change_of(spec.clone(), false, wanted.takes_over);
            self.authority.check_change(view, &change).map_err(|error| about(name, error))?;
            if live.is_some_and(|live| live.stopped || !live.job.is_lasting()) {
                vacate(&mut future, name);
            }
            let write = prepare_step(
                &future,
                *action,
                spec.clone(),
                (is_rollback, wanted.takes_over),
                now_ms,
            );
            let record = write.map_err(|error| about(name, error))?.record;
            let Some(mut record) = record.filter(|record| record.job.is_lasting()) else {
                continue;
            };

            record.rollout.in_progress = false;
            record.rollout.release = None;
            record.rollout.previous = None;
            store(&mut future, record.clone());
            records.push(record);
        }
        Ok(records)
    }

    /// Plans to stop jobs, each after those that depend on it.
    pub fn stop_steps(&mut self, jobs: &[String]) -> Result<Steps, JobError> {
        let view = self.cluster.jobs;
        let mut steps = Steps::default();
        let services = self.latest.as_ref().map_or(&[][..], |latest| &latest.content.services);
        let names: BTreeSet<&str> = jobs.iter().map(String::as_str).collect();
        let mut dependents = Order::new();
        for (job, after) in order(services, |job| names.contains(job)) {
            for other in after.keys() {
                dependents.entry(other).or_default().insert(job, false);
            }
        }
        let mut sorted = Vec::from_iter(names);
        sorted.sort_by_cached_key(|job| services.iter().rev().position(|one| one.job == *job));
        for job in sorted {
            self.live(job).ok_or_else(|| JobError::NotFound(job.to_owned()))?;
            self.authority.check_change(view, &JobChange::Stop { name: job.to_owned() })?;
            steps.push(view, job, Action::Stop, dependents.get(job));
            self.submission.plan.steps.push(PlannedStep::new(job, Action::Stop));
        }
        Ok(steps)
    }

    /// Fits a release's routes to those that are stored, and adds the effects to the plan.
    pub fn resolve_routes(&mut self, wanted: &mut Wanted) -> Result<(), JobError> {
        let (notes, has_withheld) = self.cluster.resolve_routes(
            self.archive.application,
            &mut self.target,
            &mut wanted.content,
            &wanted.route_source,
        )?;

        // A host that was removed by hand loses its certificate once it has left the file too.
        for (name, claim) in std::mem::take(&mut self.target.withdrawn_claims) {
            if wanted.kind != ReleaseKind::Deployment || !wanted.selected.contains(&claim.service) {
                self.target.withdrawn_claims.insert(name, claim);
            } else if !wanted.content.routes.contains_key(&name) {
                self.target.routes.insert(name, claim);
            }
        }

        if has_withheld {
            let remedy = match wanted.kind {
                ReleaseKind::Rollback(Some(to)) => {
                    synod_advice::rollback_to(self.archive.application, to)
                        .flag("--widen-access")
                        .to_string()
                }
                _ => "a deployment".to_owned(),
            };
            self.notice(format!(
                "the rollback keeps the narrower access; {remedy} brings back the rest"
            ));
        }

        let plan = &mut self.submission.plan;
        plan.withholds_access = has_withheld;
        plan.widenings.extend(notes.iter().filter(|note| note.widens).map(ToString::to_string));
        plan.notices.splice(..0, notes.iter().map(ToString::to_string));
        Ok(())
    }

    /// Checks a release's routes. Returns whether any has to change.
    pub fn plan_routes(&mut self, wanted: &Wanted) -> Result<bool, JobError> {
        let content = &wanted.content;
        if content.routes.len() > ROUTES_MAX {
            return Err(JobError::Invalid(format!(
                "an application can have at most {ROUTES_MAX} routes"
            )));
        }
        let changes =
            self.cluster.route_changes(self.archive.application, &self.target, content)?;
        for change in &changes {
            self.authority.check_route(&change.route)?;
            self.check_route_change(change, content)?;
            self.submission.routes.push((change.route.clone(), change.to.as_ref().map(encode)));
            self.submission
                .plan
                .deletions
                .extend(change.to.is_none().then(|| format!("route {}", change.route)));
        }

        // A certificate that was deleted by hand returns only with a file that asks for it.
        let is_asked = |name: &String| match &wanted.route_source {
            RouteSource::Declared(names) => names.contains(name),
            RouteSource::Rollback { .. } => {
                self.target.routes.get(name).is_none_or(|own| !own.certificate)
            }
        };
        let certified =
            content.routes.iter().filter(|(name, route)| route.certificate && is_asked(name));
        self.submission.certificates = certified.map(|(route, _)| route.clone()).collect();
        Ok(!changes.is_empty())
    }
}

/// Returns whether two releases run the same services and schedules, at the same hosts, and have
/// the same rules and dashboards.
pub(super) fn runs_the_same(one: &Content<Job>, other: &Content<Job>) -> bool {
    let lasting = |content: &Content<Job>| -> BTreeSet<_> {
        let specs = content.services.iter().map(|service| &service.spec);
        specs
            .filter(|spec| spec.is_lasting())
            .map(|spec| (fingerprint(spec), size_of(spec)))
            .collect()
    };
    one.routes == other.routes
        && one.monitoring.documents == other.monitoring.documents
        && lasting(one) == lasting(other)
}
