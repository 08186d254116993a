//! A model of Docker, and of the command that adopts its project `blog`. The steps, the plan of the copy
//! and the sequence that switches to it are real.

use super::application::{CRASH, is_broken, service};
use super::bugs::Bug;
use super::clients::Started;
use super::machine::{Data, SESSION_TTL_MS};
use super::operations::require;
use super::world::World;
use super::{Checked, Rule, ensure};
use crate::model::releases::{Deployment, Intent, PointSettings, RunState, Service};
use crate::model::volumes::sequence_state::{Directory, Health, Source};
use crate::{Job, JobError, JobWrite, VolumeKey};
use std::collections::BTreeSet;
use synod_adoption::{Cluster, Ending, Journal, Observation, Phase, Progress, Step, Tier, next};
use synod_operations::model::fill;
use synod_operations::model::sequence::{self, Effect, Outcome, Sequence};

pub const BLOG: &str = "blog";
const APP: &str = "blog-app";

/// Returns the volume of `app`.
pub fn posts() -> VolumeKey {
    ("posts".into(), 0)
}

/// The kind of a Compose file. In a broken one, `app` serves and `mailer` crashes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum File {
    Sound,
    Broken,
}

#[derive(Clone, Default)]
pub struct Docker {
    /// The node that the project prefers. A story has a project only from its first adoption on.
    node: Option<String>,
    is_running: bool,
    data: Data,
    journal: Option<Journal>,
    run: Option<Run>,
    /// A write of the switch, which arrives even if the command has died.
    write: Option<JobWrite>,
    ending: Option<Ending>,
    /// The creation times of the directories that have got Docker's last data.
    copies: BTreeSet<u64>,
    /// Whether the cluster has acknowledged a write.
    is_visited: bool,
    /// Whether a person has started or stopped either side, so that both may run, or none.
    is_meddled: bool,
    /// Since when Docker runs because a person has started it.
    stray_since_ms: Option<u64>,
    /// Docker's writes that a user has given up.
    waived: BTreeSet<u64>,
}

/// One run of the command.
#[derive(Clone)]
struct Run {
    file: File,
    progress: Progress,
    task: Option<Task>,
    sequence: Option<Sequence>,
    outcome: Option<Outcome>,
    session: Option<i64>,
    /// What was copied while Docker ran.
    first_pass: Data,
    /// Whether Docker starts again if the command vanishes.
    has_paused: bool,
}

#[derive(Clone)]
enum Task {
    /// It takes this step in the next tick.
    Take(Step),
    Switch,
    /// It waits for this release.
    Release(u64),
    /// It waits for this run, which stops the application.
    Stop(u64),
}

impl Docker {
    pub fn waive_since(&mut self, since_ms: u64) {
        self.waived.extend(self.data.iter().filter(|ms| **ms >= since_ms));
    }

    fn jobs(&self, file: File) -> [Job; 2] {
        let mut app = service(BLOG, "app", 0, &[&posts().0]);
        app.prefer_node(self.node.as_ref().unwrap());

        let mut mailer = service(BLOG, "mailer", 0, &[]);
        if file == File::Broken {
            mailer.command[0] = CRASH.into();
        }
        [app, mailer]
    }

    fn deployment(&self, file: File, starts_closed: bool) -> Intent {
        let services = self.jobs(file).map(|job| Service::new(job.name.clone(), Some(job))).into();
        let restore_points = PointSettings { is_off: true, ..PointSettings::default() };
        Intent::Deploy(
            Deployment { services, starts_closed, restore_points, ..Deployment::default() }.into(),
        )
    }

    fn resume(&mut self) {
        self.is_running = true;
        self.journal.as_mut().unwrap().phase = Phase::Resumed;
    }

    fn is_adopted(&self) -> bool {
        matches!(self.ending, Some(Ending::Adopted | Ending::AlreadyAdopted))
    }
}

impl World {
    pub fn adopt(&mut self, file: File) -> Started {
        require(self.docker.run.is_none())?;
        if self.docker.node.is_none() {
            // It shares the machine that most faults strike.
            self.docker.node = Some(self.home());
            self.docker.is_running = true;
        }

        self.is_busy = true;
        self.docker.ending = None;
        self.docker.run = Some(Run {
            file,
            progress: Progress::Begun,
            task: None,
            sequence: None,
            outcome: None,
            session: None,
            first_pass: Data::new(),
            has_paused: false,
        });
        Ok(())
    }

    pub fn kill_adoption(&mut self) -> Started {
        let run = self.docker.run.take().ok_or("no adoption is running")?;
        if self.bug == Some(Bug::AlwaysResumesDocker) {
            self.docker.is_running = true;
        }

        self.end_adoption(run, Some("it was killed".into()));
        Ok(())
    }

    /// Ends the command together with its cluster.
    pub fn cut_off_adoption(&mut self) {
        self.docker.write = None;
        let _ = self.kill_adoption();
    }

    pub fn start_docker(&mut self) -> Started {
        require(self.docker.node.is_some() && !self.docker.is_running)?;
        self.docker.is_running = true;
        self.docker.stray_since_ms = Some(self.now_ms);
        self.docker.is_meddled = true;
        Ok(())
    }

    /// Deploys the file without `--adopt`.
    pub fn deploy_blog(&mut self) -> Started {
        require(self.docker.node.is_some())?;
        self.request_for(BLOG, self.docker.deployment(File::Sound, false))?;
        self.docker.is_meddled = true;
        Ok(())
    }

    pub fn stop_blog(&mut self) -> Started {
        require(self.store.view.targets.contains_key(BLOG))?;
        self.request_for(BLOG, Intent::Stop(None))?;
        self.docker.is_meddled = true;
        Ok(())
    }

    fn end_adoption(&mut self, run: Run, error: Option<String>) {
        self.trace(format_args!("the adoption ends: {error:?}"));
        self.errors.extend(error);
        self.is_busy = true;

        let end_ms = self.now_ms + SESSION_TTL_MS;
        self.abandoned_sessions.extend(run.session.map(|session| (session, end_ms)));
        if run.has_paused {
            self.docker.resume();
        }
    }

    fn blog(&self) -> Cluster {
        Cluster::new(&self.store.view, BLOG, &[&posts().0].into())
    }

    pub fn decide_adoption_step(&mut self) -> Checked {
        let Some(mut run) = self.docker.run.take() else { return Ok(()) };

        let state = |id| self.run(id).map_or(RunState::Superseded, |found| found.state);
        let progress = match run.task {
            None | Some(Task::Take(_)) => None,
            Some(Task::Release(id)) => match state(id) {
                RunState::Succeeded => Some(Progress::Healthy),
                state if state.is_active() && self.blog().lost_node.is_none() => None,
                _ => Some(Progress::Unhealthy),
            },
            Some(Task::Stop(id)) => (!state(id).is_active()).then_some(Progress::ClusterStopped),
            Some(Task::Switch) => self.advance_switch(&mut run),
        };
        if let Some(progress) = progress {
            run.progress = progress;
            run.task = None;
        }

        if run.task.is_none() {
            let tier = Tier::from([("app".into(), "always".into())]);
            let seen = Observation {
                journal: self.docker.journal.clone(),
                running: Vec::from_iter(self.docker.is_running.then_some(tier)),
                dormant: Tier::new(),
                calls_outside: false,
                cluster: self.blog(),
            };
            let step = next(&run.progress, &seen);
            self.trace(format_args!("adoption, {:?}: {step:?}", run.progress));

            if let Step::End(ending) = step {
                self.docker.ending = Some(ending);
                self.end_adoption(run, (!self.docker.is_adopted()).then(|| format!("{ending:?}")));
                return self.check_ending(ending);
            }
            run.task = Some(Task::Take(step));
            self.is_busy = true;
        }

        self.docker.run = Some(run);
        Ok(())
    }

    /// Returns the progress, once the sequence has ended.
    fn advance_switch(&mut self, run: &mut Run) -> Option<Progress> {
        let switch = run.sequence.as_mut().expect("a switch follows a copy");
        self.is_busy = true;

        let progress = loop {
            match switch.next(&self.store.view, self.now_ms, run.outcome.take()) {
                sequence::Step::Run(Effect::OpenSession) => {
                    run.session = Some(self.store.new_id());
                    run.outcome = run.session.map(Outcome::Session);
                }
                sequence::Step::Run(_) => run.outcome = Some(Outcome::Succeeded),
                sequence::Step::Commit(write) => {
                    self.docker.write = Some(*write);
                    return None;
                }
                sequence::Step::Wait { .. } => return None,
                sequence::Step::Done => break Progress::Switched,
                _ => break Progress::Failed,
            }
        };

        if let Some(session) = run.session.take() {
            self.store.end_session(session);
        }
        Some(progress)
    }

    pub fn take_adoption_step(&mut self) -> Checked {
        if let Some(write) = self.docker.write.take() {
            let has_held = self.store.write(&write.conditions, write.changes);
            let waiting = self.docker.run.as_mut();
            if let Some(run) = waiting.filter(|run| matches!(run.task, Some(Task::Switch))) {
                run.outcome = has_held.then_some(Outcome::Committed);
            }
            self.check_volumes()?;
        }

        let Some(mut run) = self.docker.run.take() else { return Ok(()) };
        if let Some(Task::Take(step)) = run.task.take_if(|task| matches!(task, Task::Take(_)))
            && let Err(error) = self.take(&mut run, step)
        {
            self.end_adoption(run, Some(error));
            return Ok(());
        }

        self.docker.run = Some(run);
        Ok(())
    }

    /// An error ends the command.
    fn take(&mut self, run: &mut Run, step: Step) -> Result<(), String> {
        match step {
            Step::Copy => run.progress = self.copy(run)?,
            Step::Record(journal) => {
                run.has_paused = journal.may_resume();
                self.docker.journal = Some(journal);
            }
            Step::StopDocker(_) | Step::StopStrays(_) => {
                let stray_since_ms = self.docker.stray_since_ms.take();
                if let (Step::StopStrays(_), Some(since_ms)) = (step, stray_since_ms) {
                    self.docker.waive_since(since_ms);
                }
                self.docker.is_running = false;
                run.progress = Progress::DockerStopped;
            }
            Step::CopyRest => run.progress = self.copy_rest(run).unwrap_or(Progress::Failed),
            Step::Switch => run.task = Some(Task::Switch),
            Step::Release { starts_closed } => {
                match self.start_run(BLOG, self.docker.deployment(run.file, starts_closed)) {
                    Ok(Some(id)) => run.task = Some(Task::Release(id)),
                    Ok(None) => run.progress = Progress::Healthy,
                    Err(JobError::Contended(_)) => run.task = Some(Task::Take(step)),
                    Err(_) => run.progress = Progress::Unhealthy,
                }
            }
            Step::StopCluster => match self.start_run(BLOG, Intent::Stop(None)) {
                Ok(Some(id)) => run.task = Some(Task::Stop(id)),
                Ok(None) => run.progress = Progress::ClusterStopped,
                Err(JobError::Contended(_)) => run.task = Some(Task::Take(step)),
                Err(error) => return Err(error.to_string()),
            },
            Step::ResumeDocker => {
                run.has_paused = false;
                self.docker.resume();
            }
            Step::End(_) => unreachable!("an end is no task"),
        }
        Ok(())
    }

    fn check_writable(&self, node: &str) -> Result<(), String> {
        let machine = &self.machines[node];
        match machine.is_up() && !machine.is_full {
            true => Ok(()),
            false => Err(format!("cannot write to {node}")),
        }
    }

    fn copy(&mut self, run: &mut Run) -> Result<Progress, String> {
        let id = self.store.new_id().unsigned_abs();
        let view = &self.store.view;
        let jobs = self.docker.jobs(run.file);
        let mut switches =
            fill::plan(view, BLOG, &[posts()].into(), &jobs.each_ref(), self.now_ms)?;

        let switch = switches.remove(0);
        self.check_writable(&switch.node)?;
        let copies = switch.copies().into_iter().map(|id| (id.name, id.created_ms)).collect();

        run.first_pass.clone_from(&self.docker.data);
        run.sequence = Some(Sequence::switch(id, view, switch, Source::Files, Health::Deferred));
        Ok(Progress::Copied(copies))
    }

    fn copy_rest(&mut self, run: &Run) -> Result<Progress, String> {
        let switch = run.sequence.as_ref().ok_or("nothing has been copied")?;
        let Directory { node, id } = &switch.state().new[0];
        self.check_writable(node)?;

        let data = match self.bug {
            Some(Bug::SkipsLastPass) => run.first_pass.clone(),
            _ => self.docker.data.clone(),
        };
        self.machine(node).disk.insert(id.clone(), data);
        self.docker.copies.insert(id.created_ms);
        Ok(Progress::Staged)
    }

    /// Lets Docker acknowledge a write, and checks that only the side with all earlier ones takes any.
    pub fn serve_docker(&mut self) -> Checked {
        if self.docker.node.is_none() {
            return Ok(());
        }

        let docker = &mut self.docker;
        let has_written = self.ledger.acknowledged(&posts()).last() == Some(&self.now_ms);
        docker.is_visited |= has_written;

        // Its time tells the write from one that the cluster takes in the same tick.
        docker.data.extend(docker.is_running.then_some(self.now_ms - 1));
        if docker.is_meddled {
            return Ok(());
        }

        ensure(!(docker.is_running && has_written), Rule::OneWriter, || {
            "both Docker and the cluster take writes".into()
        })?;
        ensure(!(docker.is_running && docker.is_visited), Rule::NoLoss, || {
            "Docker serves without the writes that the cluster has taken".into()
        })?;
        if has_written { self.check_copy() } else { Ok(()) }
    }

    fn check_copy(&self) -> Checked {
        let copied = self.ledger.acknowledged(&posts());
        let mut lost = self.docker.data.clone();
        lost.retain(|ms| copied.binary_search(ms).is_err() && !self.docker.waived.contains(ms));
        ensure(lost.is_empty(), Rule::NoLoss, || format!("the cluster lacks Docker's {lost:?}"))
    }

    /// Checks what the command says about its end.
    fn check_ending(&self, ending: Ending) -> Checked {
        let is_running = self.docker.is_running;
        let is_true = match ending {
            Ending::Adopted | Ending::AlreadyAdopted => {
                self.check_copy()?;
                !is_running
            }
            Ending::Returned => is_running && !self.is_serving(APP, 0),
            // A release may open the application just before the command stops it for a lost node.
            Ending::Undecided | Ending::Stopped => self.docker.is_meddled || !self.blog().is_closed,
            Ending::Elsewhere => self.docker.is_meddled,
            Ending::Occupied => self.docker.is_meddled || self.is_copy_replaced(),
            Ending::NodeDown => !self.store.view.offers.contains_key(&self.posts_node()),
            Ending::Unfinished => self.store.view.targets[BLOG].record.is_active(),
        };
        ensure(is_true, Rule::TrueReason, || format!("an adoption ends with {ending:?}"))
    }

    fn posts_node(&self) -> String {
        self.store.view.volumes[&posts()].record.node.clone()
    }

    /// Returns whether a move or a recovery has given the volume another directory.
    fn is_copy_replaced(&self) -> bool {
        let volume = self.store.view.volumes.get(&posts());
        volume.is_some_and(|stored| !self.docker.copies.contains(&stored.record.created_ms))
    }

    pub fn is_blog_destroyed(&self) -> bool {
        self.store.view.volumes.contains_key(&posts()) && !self.can_reach(&posts())
    }

    /// Checks that the command has ended, or waits for a release that has a reason.
    pub fn check_adoption_wait(&self) -> Checked {
        match self.docker.run.as_ref().map(|run| &run.task) {
            None => Ok(()),
            Some(Some(Task::Release(id))) => self.check_run(*id),
            Some(_) => ensure(false, Rule::Progress, || "the adoption does not end".into()),
        }
    }

    /// Runs the command again unless it has succeeded, and checks that the site is up.
    pub fn finish_adoption(&mut self) -> Checked {
        if self.docker.node.is_none() {
            return Ok(());
        }
        if !self.docker.is_adopted() && self.adopt(File::Sound).is_ok() {
            self.run_until(World::check_waits)?;
        }

        let docker = &self.docker;
        if docker.is_meddled || self.is_blog_destroyed() {
            // The operator ends a crash loop that the command has left to a person.
            let jobs = self.store.view.jobs_of(BLOG);
            if jobs.filter(|live| !live.stopped).any(|live| is_broken(&live.job)) {
                self.request_for(BLOG, Intent::Stop(None)).unwrap();
            }
            return Ok(());
        }

        let is_settled = docker.is_adopted() || docker.is_running && self.is_copy_replaced();
        ensure(is_settled, Rule::Progress, || {
            format!("without faults, an adoption ends with {:?}", self.errors.last())
        })
    }
}

#[test]
fn adoption_succeeds_or_returns_to_docker() {
    let beginning = World::new();
    for (story, ending) in [("adopt", Ending::Adopted), ("failed-adoption", Ending::Returned)] {
        let mut world = beginning.clone();
        world.play(story).unwrap();
        world.run_until(World::check_waits).unwrap();
        assert_eq!(world.docker.ending, Some(ending));
        assert_eq!(world.posts_node(), world.home());

        world.conclude().unwrap();
        assert!(world.docker.is_visited && !world.docker.data.is_empty());
    }
}
