//! The checks of progress: whatever does not happen has a reason, and that reason is true. The cluster gives
//! its reasons from its records, and the checks compare them with the machines.

use super::adoption::BLOG;
use super::application::{MAX_LOSS_MS, WEB, data, is_broken};
use super::clients::Client;
use super::leader::ROUND_MS;
use super::machine::{Machine, SESSION_TTL_MS};
use super::world::World;
use super::{Checked, Rule, ensure};
use crate::model::releases::{Action, Intent, StepState};
use crate::model::volumes::sequence_state::SequenceState;
use crate::model::volumes::standby::failover::Obstacle;
use crate::model::volumes::switch::volume_group;
use crate::{Job, JobChange, VolumeId, VolumeKey};
use synod_jobs_rules::standby::failover::{LEASE_MS, plan_failover};
use synod_operations::model::sequence::Wait;

/// How long the leader may take to confirm a fence.
const DOUBT_MS: u64 = 4 * ROUND_MS;

impl World {
    fn job(&self, name: &str) -> &Job {
        &self.store.view.jobs[name].record.job
    }

    fn machines_up(&self) -> impl Iterator<Item = &Machine> {
        self.machines.values().filter(|machine| machine.is_up())
    }

    fn is_drained(&self, node: &str) -> bool {
        self.store.view.drains.contains_key(node)
    }

    pub fn can_reach(&self, key: &VolumeKey) -> bool {
        let record = &self.store.view.volumes[key].record;
        let machine = &self.machines[&record.node];
        machine.is_up() && machine.disk.contains_key(&VolumeId::new(key, record))
    }

    pub fn is_serving(&self, job: &str, task: u32) -> bool {
        let mut processes = self.machines_up().flat_map(|machine| machine.processes.values());
        processes.any(|process| process.is_serving && process.task == task && process.job == job)
    }

    /// Returns whether no machine could start an instance.
    fn lacks_machine(&self, job: &Job, task: u32) -> bool {
        let Some(key) = job.mounted_keys(task).next() else {
            return self
                .machines_up()
                .all(|machine| machine.is_full || self.is_drained(&machine.name));
        };

        let node = &self.store.view.volumes[&key].record.node;
        !self.can_reach(&key)
            || self.store.view.drains.get(node).is_some_and(|drain| drain.leave_volumes)
    }

    /// Checks that the cluster says why a job does not get on, and that the job indeed lacks a machine.
    fn check_blocked(&self, name: &str) -> Checked {
        let view = &self.store.view;
        let is_explained = view.describe_lost_volume(name).is_some()
            || view.explain_pending_at(&view.jobs[name], self.now_ms).is_some()
            || view.explain_blocked_drain(name, self.now_ms).is_some()
            || view.explain_blocked_update(name, self.now_ms).is_some();
        ensure(is_explained, Rule::Progress, || {
            format!("a command waits for {name} without a reason")
        })?;

        let job = self.job(name);
        let is_true = (0..job.count).any(|task| self.lacks_machine(job, task));
        ensure(is_true, Rule::TrueReason, || format!("{name} is called pending, but could run"))
    }

    pub fn check_run(&self, id: u64) -> Checked {
        let mut targets = self.store.view.targets.iter();
        let found = targets.find(|(_, target)| target.record.runs().any(|run| run.id == id));
        let Some(((application, _), run)) = found.zip(self.run(id)) else { return Ok(()) };

        let is_open =
            |state: &StepState| matches!(state, StepState::Submitted | StepState::Healthy);
        let open = Vec::from_iter(run.steps.iter().filter(|step| is_open(&step.state)));
        ensure(!open.is_empty(), Rule::Progress, || format!("{} waits for nothing", run.kind))?;

        for step in open {
            self.check_blocked(&step.job)?;

            // A command needs the instances that it changes, and answers from the other services.
            let answers =
                (0..self.job(&step.job).count).any(|task| self.is_serving(&step.job, task));
            ensure(step.action != Action::Unchanged || !answers, Rule::TrueReason, || {
                format!("{} waits for {}, which has all that it needs", run.kind, step.job)
            })?;
        }

        let mut after = self.clone();
        let has_way_out = after.request_for(application, Intent::Cancel).is_ok()
            && after.store.view.targets[application]
                .record
                .runs()
                .all(|run| !run.state.is_active());
        ensure(has_way_out, Rule::Progress, || format!("{} cannot be cancelled", run.kind))
    }

    fn check_drain(&self, node: &str) -> Checked {
        let view = &self.store.view;
        let mut remaining = view.grants.keys().filter(|(place, ..)| place == node);
        remaining.try_for_each(|(_, job, _)| self.check_blocked(job))?;

        let way_out =
            view.prepare(&JobChange::Drain { node: node.into(), drain: None }, self.now_ms);
        ensure(way_out.is_ok(), Rule::Progress, || format!("the drain of {node} cannot be ended"))
    }

    pub fn check_sequence_wait(&self, state: &SequenceState, wait: &Wait) -> Checked {
        let task = state.volumes[0].1;
        let is_true = match wait {
            Wait::OtherCommand { .. } => !self.abandoned_sessions.is_empty(),
            Wait::Stopping { job } => self.machines.values().any(|machine| {
                let is_silent = !machine.is_up() && machine.session.is_some();
                is_silent || machine.processes.values().any(|process| process.job == *job)
            }),
            Wait::Unhealthy { job } => !self.is_serving(job, task),
            Wait::OutOfReach { .. } => !self.can_reach(&state.volumes[0]),
            Wait::Fence { node } => !self.machines[node].is_up(),
            Wait::Settling => true,
            _ => false,
        };
        ensure(is_true, Rule::TrueReason, || format!("an operation waits because {wait}"))
    }

    /// Returns why `web` does not fail over, or would not.
    pub fn obstacle(&self) -> Option<Obstacle> {
        let view = &self.store.view;
        plan_failover(view, &volume_group(&view.jobs, &view.volumes, &data()), self.now_ms).err()
    }

    fn check_obstacle(&self, obstacle: Obstacle) -> Checked {
        let view = &self.store.view;
        let current = VolumeId::new(&data(), &view.volumes[&data()].record);
        let mut copies = self.machines_up().flat_map(|machine| {
            let own = machine.copies.values().filter(|copy| copy.data.contains_key(&current));
            own.filter_map(move |copy| Some((machine, copy.report.copied_ms?)))
        });

        // The old instance may write until its session, the leader's next rounds and its lease have ended.
        let heard_ms = self.machines[&self.home()].heard_ms.max(self.leader.late_until_ms);
        let fenced_ms = heard_ms + SESSION_TTL_MS + 2 * ROUND_MS + LEASE_MS;
        let is_true = match obstacle {
            Obstacle::NoCopy => copies.next().is_none(),
            Obstacle::NotFenced | Obstacle::Unconfirmed => self.doubt_ms > 0,
            Obstacle::TooOld { .. } => copies.all(|(machine, copied_ms)| {
                copied_ms + MAX_LOSS_MS < fenced_ms || self.is_drained(&machine.name)
            }),
            Obstacle::Maintenance => self.is_drained(&self.home()),
            Obstacle::Busy => !self.queue.is_empty(),
            Obstacle::CannotRun => copies.all(|(machine, _)| self.is_drained(&machine.name)),
            _ => false,
        };
        ensure(is_true, Rule::TrueReason, || format!("there is no failover, because {obstacle}"))
    }

    /// Checks the reason as soon as a standby is not armed, because the machine may die at any moment.
    pub fn watch_protection(&mut self, passed_ms: u64) -> Checked {
        let view = &self.store.view;
        let Some(volume) = view.volumes.get(&data()).filter(|_| view.jobs.contains_key(WEB)) else {
            return Ok(());
        };
        let home = &self.machines[&volume.record.node];

        let mut instances = home.processes.values().filter(|process| process.job == WEB);
        if instances.any(|process| process.lease_ms.is_none())
            || !self.job(WEB).has_failover()
            || home.session.is_some() && home.session == volume.record.stray_session
        {
            self.doubt_ms = DOUBT_MS;
        } else if home.is_up() && self.now_ms >= self.leader.late_until_ms {
            self.doubt_ms = self.doubt_ms.saturating_sub(passed_ms);
        }

        let is_armed = view.standbys.values().all(|stored| stored.record.armed.is_some());
        match (!is_armed).then(|| self.obstacle()).flatten() {
            Some(obstacle @ (Obstacle::NotFenced | Obstacle::Unconfirmed)) => {
                self.check_obstacle(obstacle)
            }
            _ => Ok(()),
        }
    }

    /// Checks a world in which faults may last.
    pub fn check_waits(&self) -> Checked {
        for client in &self.clients {
            match client {
                Client::Release(id) => self.check_run(*id)?,
                Client::Drain(node) => self.check_drain(node)?,
                _ => ensure(false, Rule::Progress, || format!("{client:?} does not end"))?,
            }
        }

        self.check_adoption_wait()?;
        self.check_instances(|job, task| is_broken(job) || self.lacks_machine(job, task))?;
        match self.obstacle() {
            Some(obstacle) => self.check_obstacle(obstacle),
            None => ensure(self.machines[&self.home()].is_up(), Rule::Progress, || {
                "nothing prevents a failover, but there is none".into()
            }),
        }
    }

    fn check_instances(&self, is_excused: impl Fn(&Job, u32) -> bool) -> Checked {
        let records = self.store.view.jobs.values().map(|stored| &stored.record);
        for job in records.filter(|record| !record.stopped).map(|record| &record.job) {
            for task in 0..job.count {
                let is_fine = self.is_serving(&job.name, task) || is_excused(job, task);
                ensure(is_fine, Rule::Progress, || format!("{}/{task} does not serve", job.name))?;
            }
        }
        Ok(())
    }

    /// Checks that all commands have ended, and that the application serves and is protected.
    pub fn check_whole(&self) -> Checked {
        ensure(self.clients.is_empty(), Rule::Progress, || format!("{:?} go on", self.clients))?;
        self.check_remedied()?;

        // The volume of an adoption may be destroyed before its first backup.
        let is_excused = |job: &Job| job.application_name() == BLOG && self.is_blog_destroyed();
        self.check_instances(|job, _| is_excused(job))?;

        let view = &self.store.view;
        let is_rolling = view.jobs.values().map(|stored| &stored.record).any(|record| {
            record.rollout.in_progress && !record.stopped && !is_excused(&record.job)
        });
        ensure(!is_rolling, Rule::Progress, || "a rollout does not end".into())?;

        let mut copies = self.machines.values().flat_map(|machine| machine.copies.values());
        let is_followed = view.standbys.len() == 1 && copies.all(|copy| !copy.report.is_sealed);
        ensure(is_followed && self.obstacle().is_none(), Rule::Progress, || {
            format!("web is not protected: {:?}, with {:?}", self.obstacle(), view.standbys)
        })
    }
}
