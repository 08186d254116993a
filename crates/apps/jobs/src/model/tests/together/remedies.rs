//! The faults that Synod remedies, the leader's loop around the real remedies, and the checks of their acts.

use super::application::{SHOP, WEB, WORKER, deployment_of, worker};
use super::bugs::Bug;
use super::clients::Started;
use super::machine::{Process, RunId};
use super::operations::require;
use super::world::World;
use super::{Checked, Rule, ensure};
use crate::model::releases::verdict::{Judgement, Measure, Regression, Subject, Verdict, watches};
use crate::model::releases::{Archive, Cluster, Unrestricted, submit};
use crate::model::scheduling::decide::Transaction;
use crate::{Job, JobError, JobRecord, JobSnapshot};
use std::collections::BTreeMap;
use synod_forecast::{Forecast, Trend};
use synod_remedies::{Evidence, InstanceLoad, Ledger, Observations, Outcome, Remedy, Step, Switch};

/// The remedies' clock is this far ahead, so that no run is too young for them.
const HEAD_START_MS: u64 = 90_000;
const MEMORY_LIMIT: f64 = 1_000.0;
/// The command of a version that is healthy, and answers with errors.
const WORSE: &str = "fail-requests";

/// What is wrong with a process that passes its health checks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Symptom {
    Hang,
    Leak,
}

/// The transactions of one step. Each is written only if the one before has held.
#[derive(Clone)]
pub struct RemedyWrite {
    remedy: Option<Remedy>,
    transactions: Vec<Transaction>,
}

#[derive(Clone, Default)]
pub struct Remedies {
    /// The rounds begin with the first fault, because most stories need none.
    has_fault: bool,
    judges_releases: bool,
    is_paused: bool,
    /// The run of the last automatic rollback, and the jobs of the release that it undoes.
    rollback: Option<(u64, BTreeMap<String, Job>)>,
}

fn is_worse(job: &Job) -> bool {
    job.command[0] == WORSE
}

impl World {
    /// Gives the serving processes of some services a symptom.
    pub fn afflict(&mut self, services: &[&str], symptom: Symptom) -> Started {
        let mut has_begun = false;
        for process in self.machines.values_mut().flat_map(|machine| machine.processes.values_mut())
        {
            if process.is_serving && services.contains(&&*process.job) {
                process.symptom = Some(symptom);
                has_begun = true;
            }
        }

        self.remedies.has_fault |= has_begun;
        require(has_begun)
    }

    /// Deploys a release that changes only `worker`, for the worse.
    pub fn deploy_worse(&mut self) -> Started {
        let mut job = worker(self.store.new_id().unsigned_abs());
        job.command[0] = WORSE.into();
        self.request(deployment_of(self.store.view.jobs[WEB].record.job.clone(), job))?;

        self.remedies.has_fault = true;
        self.remedies.judges_releases = true;
        Ok(())
    }

    pub fn pause_remedies(&mut self, is_paused: bool) -> Started {
        require(std::mem::replace(&mut self.remedies.is_paused, is_paused) != is_paused)?;
        self.store.write(&[], vec![Switch { is_paused, ..Switch::default() }.put()]);
        Ok(())
    }

    fn remedy_ledger(&self) -> Ledger {
        self.store.with_cluster(self.now_ms, |cluster| Ledger::read(cluster.read)).unwrap()
    }

    /// Returns the processes whose machines report, each with its node.
    fn measured(&self) -> impl Iterator<Item = (&String, &RunId, &Process)> {
        let up = self.machines.iter().filter(|(_, machine)| machine.is_up());
        up.flat_map(|(node, machine)| {
            let serving = machine.processes.iter().filter(|(_, process)| process.is_serving);
            serving.map(move |(run, process)| (node, run, process))
        })
    }

    fn observe(&self, at_ms: u64) -> Observations {
        let mut seen = Observations::default();
        for (node, (token, job, task), process) in self.measured() {
            let hangs = process.symptom == Some(Symptom::Hang);
            let leaks = process.symptom == Some(Symptom::Leak);
            let answered = if hangs { 0.0 } else { 30.0 };
            let used = MEMORY_LIMIT * if leaks { 0.9 } else { 0.1 };

            let load = InstanceLoad {
                answered,
                answered_earlier: answered,
                timeouts: 30.0 - answered,
                memory: Some(used),
                ..InstanceLoad::default()
            };
            seen.loads.insert((job.clone(), *task), load);
            seen.hung.extend(hangs.then(|| job.clone()));
            seen.forecasts.extend(leaks.then(|| Forecast {
                service: job.clone(),
                name: format!("{task}@{node}"),
                run: *token,
                used,
                limit: Some(MEMORY_LIMIT),
                trend: Trend { at_ms, used, per_second: 1.0, ..Trend::default() },
                ..Forecast::default()
            }));
        }
        seen
    }

    /// Judges each release at once, by the code that it has given `worker`.
    fn judge_releases(&self, cluster: Cluster<'_>) -> Vec<Transaction> {
        let judge = |number| {
            let mut judgement =
                Judgement { verdict: Verdict::NoWorse, regressions: Vec::new(), is_final: true };
            if self.jobs_of_release(number).values().any(is_worse) {
                let measure = Measure::ServerErrors;
                let subject = Subject { measure, part: String::new(), job: WORKER.into() };
                judgement.verdict = Verdict::Worse;
                judgement.regressions.push(Regression { subject, before: 0.0, after: 0.5 });
            }
            judgement
        };

        let mut txns = Vec::new();
        for watch in watches(cluster, SHOP).unwrap() {
            let judgement = judge(watch.assessment.release);
            txns.extend(watch.conclude(cluster, Some(judgement)));
        }
        txns
    }

    fn jobs_of_release(&self, number: u64) -> BTreeMap<String, Job> {
        let release = self.store.with_cluster(self.now_ms, |cluster| {
            Archive { read: cluster.read, application: SHOP }.whole_release(number)
        });
        let services = release.unwrap().content.services.into_iter();
        services.map(|service| (service.job, service.spec)).collect()
    }

    pub fn tend_remedies(&mut self) {
        if !self.remedies.has_fault || !self.leader.remedies.is_empty() {
            return;
        }

        if self.remedies.judges_releases {
            let txns = self.store.with_cluster(self.now_ms, |cluster| self.judge_releases(cluster));
            self.leader.in_flight.extend(txns);
        }

        let now_ms = self.now_ms + HEAD_START_MS;
        let has_operation = |_: &str| self.queue.is_changing_volumes();
        self.leader.remedies = self.store.with_cluster(self.now_ms, |cluster| {
            let distorted = (self.bug == Some(Bug::OverlooksChanges)).then(|| self.as_released());

            // The remedies link the build of this crate that has no tests, whose types are distinct.
            let jobs = distorted.as_ref().unwrap_or(cluster.jobs);
            let theirs = synod_remedies::Cluster { jobs, read: cluster.read, now_ms };

            let seen = self.observe(now_ms);
            let steps =
                synod_remedies::advance(theirs, &self.remedy_ledger(), &seen, &has_operation);
            steps.into_iter().filter_map(|step| prepare(cluster, step)).collect()
        });
    }

    /// Returns a view in which nobody has changed a job since the newest release.
    fn as_released(&self) -> JobSnapshot {
        let mut view = self.store.view.clone();
        let newest = self.target().release.as_ref().unwrap().number();
        for (name, job) in self.jobs_of_release(newest) {
            let record = &mut view.jobs.get_mut(&name).unwrap().record;
            record.job = job;
            record.rollout.origin = None;
        }
        view
    }

    pub fn commit_remedies(&mut self) -> Checked {
        if self.now_ms < self.leader.late_until_ms {
            return Ok(());
        }

        for RemedyWrite { remedy, transactions } in std::mem::take(&mut self.leader.remedies) {
            let begun = remedy.as_ref().filter(|remedy| remedy.outcome == Outcome::Running);
            let objection = begun.and_then(|remedy| self.objection(remedy));

            let has_held = transactions.into_iter().all(|mut txn| {
                txn.conditions.retain(|_| self.bug != Some(Bug::UnconditionalRemedies));
                self.store.write(&txn.conditions, txn.changes)
            });
            let Some(remedy) = remedy.filter(|_| has_held) else { continue };

            self.is_busy = true;
            self.trace(format_args!("{}", remedy.summary()));
            ensure(objection.is_none(), Rule::NoMeddling, || {
                format!("{}, although {}", remedy.summary(), objection.unwrap_or_default())
            })?;

            if let (Evidence::WorseRelease { assessment }, Outcome::Running) =
                (&remedy.evidence, remedy.outcome)
            {
                let run = self.target().release.as_ref().unwrap().id;
                self.remedies.rollback = Some((run, self.jobs_of_release(assessment.release)));
            }
        }
        Ok(())
    }

    /// Returns what speaks against beginning a remedy now.
    fn objection(&self, remedy: &Remedy) -> Option<&'static str> {
        let view = &self.store.view;
        let ledger = self.remedy_ledger();
        if self.remedies.is_paused {
            return Some("the remedies are paused");
        }
        if self.target().is_active() {
            return Some("somebody's release is running");
        }
        if ledger.remedies(view).any(|other| other.outcome == Outcome::Running) {
            return Some("another remedy is running");
        }

        if let Evidence::WorseRelease { .. } = remedy.evidence {
            let newest = self.jobs_of_release(self.target().release.as_ref()?.number());
            return (!newest.values().any(is_worse)).then_some("the newest release is good");
        }

        let run = (remedy.run, remedy.service.clone(), remedy.instance);
        let machine =
            self.machines.values().find(|machine| machine.processes.contains_key(&run))?;
        if view.drains.contains_key(&machine.name) {
            return Some("its machine is being drained");
        }
        machine.processes[&run].symptom.is_none().then_some("the instance is well")
    }

    /// Checks what some writes of the leader do to the jobs while an automatic rollback runs.
    pub fn watch_rollback(&mut self, write: fn(&mut World)) -> Checked {
        let is_running = |id: u64| self.run(id).is_some_and(|run| run.state.is_active());
        let running = self.remedies.rollback.as_ref().filter(|(id, _)| is_running(*id));
        let watched = running.map(|(_, released)| (released.clone(), self.store.view.jobs.clone()));

        write(self);

        let Some((released, before)) = watched else { return Ok(()) };
        for (name, spec) in released {
            let JobRecord { job: old, stopped, .. } = &before[&name].record;
            let new = &self.store.view.jobs[&name].record;

            let keeps_code = new.job.has_code_of(old);
            let keeps_changes = (new.stopped || !stopped)
                && (keeps_code || old.has_code_of(&spec))
                && (new.job.count == old.count || old.count == spec.count);
            ensure(keeps_changes, Rule::NoMeddling, || {
                format!("a rollback undoes what somebody has done to {name}")
            })?;
            ensure(keeps_code || old.volumes.is_empty(), Rule::NoMeddling, || {
                format!("a rollback gives the data of {name} other code")
            })?;
        }
        Ok(())
    }

    /// Checks that all remedies have ended, and that a symptom lasts only if a person has been called.
    pub fn check_remedied(&self) -> Checked {
        if !self.remedies.has_fault {
            return Ok(());
        }

        let view = &self.store.view;
        let ledger = self.remedy_ledger();
        let running = ledger.remedies(view).find(|remedy| remedy.outcome == Outcome::Running);
        ensure(running.is_none(), Rule::Progress, || format!("{running:?} does not end"))?;

        self.measured().try_for_each(|(.., Process { job, symptom, .. })| {
            let has_paged = ledger.unhelped(view).any(|remedy| remedy.service == *job);
            ensure(symptom.is_none() || has_paged, Rule::Progress, || {
                format!("{job} gets no remedy for {symptom:?}")
            })
        })
    }
}

/// Makes a step's transaction a part of its release. If that is refused, the record alone is stored.
fn prepare(cluster: Cluster<'_>, step: Step) -> Option<RemedyWrite> {
    let Step { remedy, transaction, rollback } = step;

    let planned = rollback.map(|it| submit(cluster, (&it, 0), &Unrestricted, &|_| Ok(None)));
    let mut transactions = match planned {
        Some(Ok(submission)) => submission.transactions,
        Some(Err(JobError::Contended(_))) => return None,
        Some(Err(_)) | None => Vec::new(),
    };

    match transactions.last_mut() {
        Some(last) => {
            last.conditions.extend(transaction.conditions);
            last.changes.extend(transaction.changes);
        }
        None => transactions.push(transaction),
    }
    Some(RemedyWrite { remedy, transactions })
}

/// A leader that never acted would pass the searches.
#[test]
fn each_remedy_helps_alone() {
    let beginning = World::new();
    for (fault, count) in [("hang", 1), ("leak", 2), ("worse-release", 1)] {
        let mut world = beginning.clone();
        world.play_to_end(fault).expect(fault);

        let view = &world.store.view;
        let ledger = world.remedy_ledger();
        let outcomes = Vec::from_iter(ledger.remedies(view).map(|remedy| remedy.outcome));
        assert_eq!(outcomes, vec![Outcome::Helped; count], "{fault}");
        assert!(view.jobs[WORKER].record.job.has_code_of(&worker(0)), "{fault}");
    }
}
