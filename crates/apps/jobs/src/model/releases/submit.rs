//! Turns a request into the writes that store it.

use super::advance::Round;
use super::archive::{BYTES_MAX, CHANGES_MAX};
use super::data_return::TRIAL_ID;
use super::environments::inherit_own_variables;
use super::probes::Verification;
use super::progress::has_completed;
use super::record::{fingerprint, guarded, put_target};
use super::route_plan::RouteSource;
use super::secrets::Versions;
use super::upgrades::{MajorChange, UpgradeStep};
use super::{
    Action, Archive, Authority, Cluster, Content, Intent, Outcome, Plan, ReadFile, Release,
    ReleaseKind, ReleaseRequest, Route, Run, RunKind, RunState, Service, Step, StepState,
    Submission, Target, source_key,
};
use crate::model::scheduling::decide::Transaction;
use crate::{Job, JobError, JobRecord, JobWrite, lone_service};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use synod_client::Change;
use synod_jobs_placement::validate_name;

/// The number of earlier releases that are kept. The last two that have succeeded always are.
const HISTORY_MAX: usize = 20;
/// Maximum size of a release's new specs, bytes.
const SPECS_BYTES_MAX: usize = 8 << 20;

/// A release that a request asks for.
pub(super) struct Wanted {
    pub kind: ReleaseKind,
    pub content: Content<Job>,
    /// The documents that are not stored yet, by key.
    pub new_documents: BTreeMap<String, Bytes>,
    pub route_source: RouteSource,
    /// The jobs that get a step. The others are only recorded.
    pub covered: BTreeSet<String>,
    /// Those of them that the user has named. They wait only for each other.
    pub selected: BTreeSet<String>,
    /// The jobs to stop first.
    pub stop: Vec<String>,
    /// [`super::Deployment::replaced_volumes`].
    pub replaced_volumes: Vec<String>,
    pub major_change: Option<MajorChange>,
    /// By job: the conversions that it needs, once they are planned.
    pub upgrades: BTreeMap<String, UpgradeStep>,
    pub commit: Option<String>,
    pub promoted_from: Option<synod_jobs_records::releases::Promotion>,
    /// The release that has its Compose files, unless they come with the request.
    pub source: Option<u64>,
    pub has_own_source: bool,
    pub undoes_failure: bool,
    pub checks_room: bool,
    pub takes_over: bool,
    /// The write of its only selected job, which is stored together with the release.
    pub first_write: Option<JobWrite>,
}

impl Wanted {
    pub fn is_rollback(&self) -> bool {
        matches!(self.kind, ReleaseKind::Rollback(_) | ReleaseKind::ServiceRollback { .. })
    }

    /// Returns whether it concerns only the selected services, and not the application's other pages.
    fn is_partial(&self) -> bool {
        matches!(self.kind, ReleaseKind::Update(_) | ReleaseKind::ServiceRollback { .. })
    }
}

/// A request that is being planned.
pub(super) struct Draft<'a> {
    pub cluster: Cluster<'a>,
    pub archive: Archive<'a>,
    pub authority: &'a dyn Authority,
    pub versions: Versions<'a>,
    pub id: u64,
    pub is_dry_run: bool,
    /// The target as the request leaves it.
    pub target: Target,
    /// The newest release before the request.
    pub latest: Option<Release<Job>>,
    pub submission: Submission,
    /// The transaction that writes the target.
    pub txn: Transaction,
}

/// Plans a request. Fails with [`JobError::Contended`] while a run is finishing, which takes moments.
/// `attempt` counts the plans for this request that could not be stored.
pub fn submit(
    cluster: Cluster<'_>,
    (request, attempt): (&ReleaseRequest, u64),
    authority: &dyn Authority,
    read_file: ReadFile<'_>,
) -> Result<Submission, JobError> {
    let view = cluster.jobs;
    let application = request.application.as_str();
    let validity = match lone_service(application) {
        Some(job) => validate_name("job", job),
        None => validate_name("application", application),
    };
    validity.map_err(JobError::Invalid)?;
    view.check_target_readable(application).map_err(JobError::Invalid)?;
    let stored = view.targets.get(application);
    let target = stored.map(|stored| stored.record.clone()).unwrap_or_default();
    let number = target.release.as_ref().map(Run::number);
    let plan = Plan { release: number, ..Plan::default() };
    if let Some(run) = target.runs().find(|run| run.id == request.id && run.id != TRIAL_ID) {
        let version = match request.named_jobs()[..] {
            [job] => run.step(job).map(|step| step.version),
            _ => None,
        };
        let plan = Plan { run: Some(run.to_id()), version, ..plan };
        return Ok(Submission { plan, ..Submission::default() });
    }
    if let Some(seen) = request.seen.filter(|seen| *seen != number.unwrap_or(0)) {
        return Err(JobError::Invalid(format!(
            "nothing was changed, because {application} has moved on from release {seen}: look at its releases first"
        )));
    }
    let is_finishing = target.runs().any(|run| run.state == RunState::Finishing);
    let is_returning = target.pending_return().is_some_and(|returned| returned.id != request.id);
    if (is_finishing || is_returning || target.is_restored) && !request.dry_run {
        return Err(JobError::Contended(application.to_owned()));
    }
    let archive = Archive { read: cluster.read, application };
    // JSON readers keep 53 bits.
    let next =
        -((synod_base::hash64(&[&request.id.to_le_bytes(), &attempt.to_le_bytes()]) >> 12) as i64);
    let mut draft = Draft {
        cluster,
        archive,
        authority,
        versions: Versions { read: read_file, next, writes: Vec::new() },
        id: request.id,
        is_dry_run: request.dry_run,
        latest: number.map(|number| archive.whole_release(number)).transpose()?,
        target,
        submission: Submission { plan, ..Submission::default() },
        txn: guarded(application, stored),
    };
    draft.plan(&request.intent)?;
    draft.queue_upgrades(stored.map(|stored| &stored.record), &request.intent)?;
    if let Some(returned) = &mut draft.target.points.returned {
        returned.is_pending = false;
    }

    let Draft { mut submission, mut txn, target, versions, .. } = draft;
    versions.writes.iter().try_for_each(|(file, _)| authority.check_file(file))?;
    submission.files = versions.writes;
    if stored.map_or(target != Target::default(), |stored| stored.record != target) {
        txn.changes.push(put_target(application, &target));
    }
    if !txn.changes.is_empty() {
        submission.transactions.push(txn);
    }
    Ok(submission)
}

impl<'a> Draft<'a> {
    fn plan(&mut self, intent: &Intent) -> Result<(), JobError> {
        let wanted = match intent {
            Intent::Deploy(deployment) => Some(self.deployment(deployment)?),
            Intent::Update(update) => self.update(update)?,
            Intent::RollbackService { job, to, widen_access } => {
                self.service_rollback(job, *to, *widen_access)?
            }
            Intent::SetVariables { job, variables } => Some(self.variables(job, variables)?),
            Intent::ResetVariables { job, names } => Some(self.reset_variables(job, names)?),
            Intent::Rollback { to, widen_access } => {
                let wanted = self.rollback(*to, *widen_access)?;
                if let Some(Wanted { kind: ReleaseKind::Rollback(goal), .. }) = &wanted {
                    self.submission.plan.destination = Some(self.destination(*goal, to.is_some()));
                }
                wanted
            }
            Intent::Cancel => return self.cancel(),
            Intent::Start(jobs) => return self.start(RunKind::Start, jobs),
            Intent::Restart(jobs) => return self.start(RunKind::Restart, jobs),
            Intent::Stop(jobs) => return self.stop(jobs.as_deref()),
            Intent::Remove { volumes, has_events } => return self.remove(*volumes, *has_events),
        };
        wanted.map_or(Ok(()), |wanted| self.release(wanted))
    }

    /// The leader completes a rollback with data on its user's behalf.
    fn author(&self) -> Option<String> {
        self.authority.user().or_else(|| self.target.pending_return()?.user.clone())
    }

    pub fn notice(&mut self, text: String) {
        self.submission.plan.notices.push(text);
    }

    /// Returns the record of one of the application's jobs.
    pub fn live(&self, job: &str) -> Option<&'a JobRecord> {
        let record = self.cluster.jobs.record(job);
        record.filter(|record| record.job.belongs_to(self.archive.application))
    }

    /// Returns the record of one of the application's jobs, unless a release has stopped it.
    pub fn member(&self, job: &str) -> Option<&'a JobRecord> {
        self.live(job).filter(|live| !(live.stopped && self.target.has_dropped(job)))
    }

    /// Returns the application's services and schedules that have not been stopped.
    pub fn lasting_jobs(&self) -> impl Iterator<Item = &'a JobRecord> + use<'a> {
        self.cluster.jobs.jobs_of(self.archive.application).filter(|record| {
            record.job.is_lasting() && !record.stopped && !record.job.is_temporary()
        })
    }

    pub fn next_number(&self) -> u64 {
        self.latest.as_ref().map_or(1, |latest| latest.number + 1)
    }

    /// Returns the run of the newest release, while it is active.
    pub fn running(&self) -> Option<&Run> {
        self.target.release.as_ref().filter(|run| run.state.is_active())
    }

    /// Returns the number of the running release, if that has yet to give a job a new spec.
    pub fn pending_change(&self, job: &str) -> Option<u64> {
        let run = self.running()?;
        let step = run.step(job)?;
        (step.action == Action::Update && step.state == StepState::Waiting).then(|| run.number())
    }

    /// Returns the routes and secrets of the last release that has succeeded.
    pub fn settled_content(&self) -> Result<Content<String>, JobError> {
        let last = self.target.last_success().map(|number| self.archive.release(number));
        Ok(last.transpose()?.map(|release| release.content).unwrap_or_default())
    }

    /// Returns what the application runs, or will run when the running release has succeeded.
    pub fn current_content(&self) -> Result<Content<Job>, JobError> {
        let mut content = self.latest.as_ref().map(|one| one.content.clone()).unwrap_or_default();
        let step = |job: &str| self.running().and_then(|run| run.step(job));
        content.services.retain_mut(|service| {
            let live = self.member(&service.job).filter(|_| step(&service.job).is_none());
            live.inspect(|live| service.spec = live.job.clone()).is_some()
                || step(&service.job).is_some()
        });
        for JobRecord { job, .. } in self.lasting_jobs() {
            if content.service(&job.name).is_none() && step(&job.name).is_none() {
                let service = Service::new(job.name.clone(), job.clone());
                content.services.push(service);
            }
        }
        if self.running().is_none() {
            let settled = self.settled_content()?;
            // Visitors may rely on the hosts that a failed release has added.
            (content.routes, content.secrets) = (self.target.routes.clone(), settled.secrets);
            for (name, route) in settled.routes {
                if content.service(&route.service).is_some() {
                    content.routes.entry(name).or_insert(route);
                }
            }

            content.monitoring = settled.monitoring;

            // The service of a failed release may have returned to the file's value.
            content.own_variables = settled.own_variables;
            if let Some(latest) = &self.latest {
                inherit_own_variables(&mut content, &latest.content);
            }
        }
        Ok(content)
    }

    /// Returns the services that run to completion with the specs that they have in a release.
    pub fn completed_in(&self, number: u64) -> BTreeSet<String> {
        let recorded = |number: u64| {
            let outcome = self.target.outcomes().find(|outcome| outcome.number == number);
            outcome.map(|outcome| outcome.completed).unwrap_or_default()
        };
        let mut completed = recorded(number);
        let newest = self.latest.as_ref().zip(self.target.release.as_ref());
        let Some((latest, run)) = newest.filter(|(latest, _)| latest.number == number) else {
            return completed;
        };
        let base = if let ReleaseKind::Rollback(Some(to)) = latest.kind { to } else { number - 1 };
        completed.extend(recorded(base).into_iter().filter(|job| run.step(job).is_none()));
        // A service may exit long after its step is done.
        for Service { job, spec, .. } in &latest.content.services {
            let live = self.live(job).filter(|live| has_completed(self.cluster.jobs, live));
            if live.is_some_and(|live| fingerprint(&live.job) == fingerprint(spec)) {
                completed.insert(job.clone());
            }
        }
        completed
    }

    /// Returns whether a job has a spec that no release since the last whole one accounts for.
    pub fn has_drifted(&self) -> Result<bool, JobError> {
        if self.running().is_some() || self.target.pending_return().is_some() {
            return Ok(false);
        }
        let view = self.cluster.jobs;
        let lasting = self.lasting_jobs().filter(|record| !has_completed(view, record));
        let mut unknown: BTreeSet<String> =
            lasting.map(|record| fingerprint(&record.job)).collect();
        for Outcome { number, state, .. } in self.target.outcomes() {
            for service in self.archive.whole_release(number)?.content.services {
                unknown.remove(&fingerprint(&service.spec));
            }
            if unknown.is_empty() || state == RunState::Succeeded {
                break;
            }
        }
        Ok(!unknown.is_empty())
    }

    /// Replaces the application's operation. One that is doing the same goes on.
    pub fn operate(&mut self, kind: RunKind, steps: Vec<Step>) {
        let work = |steps: &[Step]| {
            Vec::from_iter(steps.iter().map(|step| (step.job.clone(), step.action)))
        };
        if let Some(run) = self.target.operation.as_mut().filter(|run| run.state.is_active()) {
            if run.kind == kind && kind != RunKind::Restart && work(&run.steps) == work(&steps) {
                self.submission.plan.run = Some(run.to_id());
                return;
            }
            self.txn.events.push(run.enter(
                self.archive.application,
                RunState::Superseded,
                &format!("by {kind}"),
            ));
        }
        let run = self.new_run(kind, steps);
        self.target.last_operation = self.target.operation.replace(run);
    }

    fn new_run(&mut self, kind: RunKind, steps: Vec<Step>) -> Run {
        let mut run = Run {
            id: self.id,
            kind,
            user: self.author(),
            state: RunState::Running,
            error: String::new(),
            undoes_failure: false,
            resumes_until_ms: None,
            is_confined: self.authority.is_confined()
                || self.target.pending_return().is_some_and(|returned| returned.is_confined),
            takes_over: false,
            returns_to: None,
            carried: BTreeMap::new(),
            verification: Verification::default(),
            steps,
        };
        self.txn.events.push(run.enter(self.archive.application, RunState::Running, ""));
        self.submission.plan.run = Some(run.to_id());
        run
    }

    /// Gives steps the last whole release as their origin. Returns [`Run::carried`].
    fn carry_over(
        &self,
        steps: &mut [Step],
        has_drifted: bool,
    ) -> BTreeMap<String, Option<String>> {
        let is_unfinished = |run: &&Run| run.state != RunState::Succeeded && !has_drifted;
        let settled = self.target.release.iter().filter(is_unfinished).flat_map(Run::settled);
        let mut carried = BTreeMap::from_iter(settled.map(|(job, one)| (job.clone(), one.clone())));
        for step in steps {
            step.settled = carried.remove(&step.job).unwrap_or(step.settled.take());
        }
        carried
    }

    fn release(&mut self, mut wanted: Wanted) -> Result<(), JobError> {
        self.resolve_routes(&mut wanted)?;
        self.plan_upgrades(&mut wanted)?;

        let skips_point = std::mem::take(&mut self.target.points.settings.is_skipped);
        let ends_wait = (skips_point || self.target.points.settings.is_off)
            && self.target.pending_point().is_some_and(|point| !point.names.is_empty());

        let has_drifted = self.has_drifted()?;
        self.report_documents(&wanted.content.monitoring)?;

        let mut specs = std::mem::take(&mut wanted.new_documents);
        let content = self.archive.store_specs(&wanted.content, &mut specs)?;
        let mut steps = self.plan_steps(&wanted, &content)?;
        self.report_overwrites(&wanted, &steps)?;
        let carried = self.carry_over(&mut steps, has_drifted);
        let has_route_changes = self.plan_routes(&wanted)?;
        // Single services may share a port, and then run on different machines.
        if !wanted.is_partial() {
            self.check_fixed_ports(&wanted)?;
        }
        let is_idle =
            steps.iter().all(|step| step.action == Action::Unchanged) && !has_route_changes;
        let latest =
            self.latest.as_ref().map(|one| self.archive.release(one.number)).transpose()?;
        let is_same = latest.is_some_and(|latest| latest.content == content)
            && self.versions.writes.is_empty();
        let is_covered = |run: &Run| {
            steps.iter().all(|step| {
                // With `--no-deps`, the user wants to get past what the running step waits for.
                let is_enough = |old: &Step| {
                    step.action == Action::Unchanged
                        || (old.action, &old.state) == (step.action, &StepState::Waiting)
                            && old.after.len() <= step.after.len()
                };
                run.step(&step.job).is_some_and(is_enough)
            })
        };
        match &self.target.release {
            _ if wanted.first_write.is_some() => {}
            Some(run)
                if is_same
                    && run.state.is_active()
                    && !ends_wait
                    && is_covered(run)
                    && run.failures().count() == 0 =>
            {
                let number = run.number();
                self.submission.plan.run = Some(run.to_id());
                self.notice(format!("release {number} is the same, and is running already"));
                return Ok(());
            }
            // Its client still waits until all services are healthy, and learns of a broken page.
            Some(run) if is_same && is_idle && run.state == RunState::Succeeded => {
                self.operate(RunKind::Start, steps);
                if self.cluster.has_doubtful_route(self.archive.application)?
                    && let Some(own) =
                        self.target.operation.as_mut().filter(|own| own.id == self.id)
                {
                    own.verification = Verification::advisory();
                }
                return Ok(());
            }
            _ => {}
        }
        for route in self.cluster.routes_to(self.archive.application)?.into_keys() {
            if content.routes.contains_key(&route) && !self.target.routes.contains_key(&route) {
                self.target.adopted_routes.insert(route);
            }
        }
        let verification = self.verification(&wanted)?;
        let mut number = self.next_number();
        let observed = (has_drifted && !is_idle)
            .then(|| self.observe(number, &wanted, &mut specs))
            .transpose()?;
        number += u64::from(observed.is_some());

        let risk = self.risk(&wanted, &steps)?;
        let spared = self.spared_volumes(&wanted, &steps)?;
        self.announce_remedy(&wanted, risk.is_some())?;
        self.retire_runs(number, observed);
        if let Some(risk) = risk {
            self.plan_point(number, risk, skips_point, spared);
        }
        if !wanted.upgrades.is_empty() {
            self.defer_point();
        }

        let view = self.cluster.jobs;
        self.target.dropped.retain(|job| {
            view.record(job).is_some_and(|live| live.stopped || content.service(job).is_none())
        });
        self.target.dropped.extend(wanted.stop.iter().cloned());
        let Wanted { kind, commit, promoted_from, has_own_source, takes_over, first_write, .. } =
            wanted;
        let returns_to = if let ReleaseKind::Rollback(to) = kind { to } else { None };
        let source = if has_own_source { Some(number) } else { wanted.source };
        self.submission.source_key =
            has_own_source.then(|| source_key(self.archive.application, number));
        let user = self.author();
        let at_ms = self.cluster.now_ms;
        self.txn.changes.push(self.archive.put(&Release {
            number,
            kind,
            user,
            at_ms,
            commit,
            source,
            promoted_from,
            content,
        }));
        let undoes_failure = wanted.undoes_failure && self.target.last_success().is_some();
        let run = self.new_run(RunKind::Release(number), steps);
        let mut run = Run {
            undoes_failure,
            returns_to,
            carried,
            verification,
            takes_over: takes_over && !run.is_confined,
            ..run
        };
        if let Some(write) = first_write {
            self.take_first_step(&mut run, write);
        }
        self.target.release = Some(run);
        self.submission.plan.release = Some(number);
        self.store(specs)
    }

    fn take_first_step(&mut self, run: &mut Run, mut write: JobWrite) {
        let job = write.record.as_ref().map(|record| record.job.name.clone());
        let Some(index) = run.steps.iter().position(|step| Some(&step.job) == job.as_ref()) else {
            return;
        };

        let policy = &run.steps[index].policy;
        write.edit_record(|JobRecord { rollout, .. }| {
            if rollout.previous.is_some() && !rollout.has_returned() {
                rollout.caution = policy.caution(rollout.caution);
            }
        });
        self.submission.plan.version = Some(write.version());

        let mut round = Round { cluster: self.cluster, archive: self.archive, txn: &mut self.txn };
        round.write_step(run, index, write);
        round.log(&run.kind, &run.steps[index]);
        self.target.dropped.remove(&run.steps[index].job);
    }

    fn verification(&self, wanted: &Wanted) -> Result<Verification, JobError> {
        // Nothing may keep a rollback from restoring its routes and secrets.
        if wanted.is_rollback() {
            return Ok(Verification::advisory());
        }

        let unfinished =
            self.target.release.as_ref().filter(|run| run.state != RunState::Succeeded);
        let is_checked = |job: &str| !wanted.is_partial() || wanted.covered.contains(job);
        self.cluster.verification(self.archive.application, unfinished, is_checked)
    }

    /// Records what is running as a release, so that a rollback can return to it.
    fn observe(
        &mut self,
        number: u64,
        wanted: &Wanted,
        specs: &mut BTreeMap<String, Bytes>,
    ) -> Result<Outcome, JobError> {
        let mut content = self.current_content()?;
        let view = self.cluster.jobs;
        let files = BTreeSet::from_iter(
            content.secrets.keys().chain(wanted.content.secrets.keys()).cloned(),
        );
        for file in files {
            let known = Vec::from_iter(content.secrets.remove(&file));
            if let Some(own) = (self.versions.read)(&file)? {
                let generation = self.versions.find_or_add(&file, &own.value, &known)?;
                content.secrets.insert(file, generation);
            }
        }
        for (name, service) in self.cluster.routes_to(self.archive.application)? {
            if let Some(Route { certificate, .. }) = wanted.content.routes.get(&name) {
                let options =
                    content.routes.remove(&name).map(|own| own.options).unwrap_or_default();
                content.routes.insert(name, Route { service, certificate: *certificate, options });
            }
        }
        let completed = self.lasting_jobs().filter(|record| has_completed(view, record));
        let completed = completed.map(|record| record.job.name.clone()).collect();
        let content = self.archive.store_specs(&content, specs)?;
        let at_ms = self.cluster.now_ms;
        let kind = ReleaseKind::Observed;
        let release = Release {
            number,
            kind,
            user: None,
            at_ms,
            commit: None,
            source: None,
            promoted_from: None,
            content,
        };
        self.txn.changes.push(self.archive.put(&release));
        Ok(Outcome { number, state: RunState::Succeeded, error: String::new(), completed })
    }

    /// Makes room for the run of release `number`, and trims the history.
    fn retire_runs(&mut self, number: u64, observed: Option<Outcome>) {
        let by = self.authority.user().map_or(String::new(), |user| format!(" of {user}"));
        self.end_runs(RunState::Superseded, &format!("by release {number}{by}"));
        let completed = self.completed_in(self.next_number() - 1);
        let target = &mut self.target;
        let mut successes = 0;
        let last = target.release.take();
        let outcome = last.as_ref().map(|run| Outcome { completed, ..run.outcome() });
        target.earlier.splice(..0, observed.into_iter().chain(outcome));
        target.failed = last.filter(|run| run.state == RunState::Failed);
        let mut kept = 0;
        target.earlier.retain(|outcome| {
            let has_succeeded = outcome.state == RunState::Succeeded;
            (kept, successes) = (kept + 1, successes + usize::from(has_succeeded));
            kept <= HISTORY_MAX || has_succeeded && successes <= 2
        });
        target.points.pending = None;
        target
            .points
            .taken
            .retain(|point| target.earlier.iter().any(|outcome| outcome.number == point.release));
        target.needs_sweep = kept > target.earlier.len();
    }

    /// Ends the runs that are active. Returns whether there were any.
    pub fn end_runs(&mut self, state: RunState, reason: &str) -> bool {
        let (Target { release, operation, .. }, before) = (&mut self.target, self.txn.events.len());
        for run in release.iter_mut().chain(operation).filter(|run| run.state.is_active()) {
            self.txn.events.push(run.enter(self.archive.application, state, reason));
        }
        self.txn.events.len() > before
    }

    /// Adds the transactions that store the new specs.
    fn store(&mut self, specs: BTreeMap<String, Bytes>) -> Result<(), JobError> {
        if specs.values().map(Bytes::len).sum::<usize>() > SPECS_BYTES_MAX {
            let limit = SPECS_BYTES_MAX >> 20;
            return Err(JobError::Invalid(format!(
                "the services' settings, rules and dashboards are larger than {limit} MiB"
            )));
        }
        let transactions = &mut self.submission.transactions;
        let mut bytes = 0;
        for (key, spec) in specs {
            bytes += spec.len();
            if transactions.last().is_none_or(|txn| txn.changes.len() == CHANGES_MAX)
                || bytes > BYTES_MAX
            {
                let conditions = self.txn.conditions.clone();
                transactions.push(Transaction {
                    events: Vec::new(),
                    conditions,
                    changes: Vec::new(),
                });
                bytes = spec.len();
            }
            if let Some(txn) = transactions.last_mut() {
                txn.changes.push(Change::Put(key, spec, 0));
            }
        }
        Ok(())
    }
}
