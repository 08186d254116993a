//! Runs the steps against a model of Docker and a cluster, in which a visitor writes all the time.

use super::*;

/// More than any run has.
const MOMENTS_MAX: usize = 46;

#[derive(Clone, Debug, Default)]
struct World {
    journal: Option<Journal>,
    is_docker_running: bool,
    docker_data: Vec<u32>,
    cluster: Cluster,
    cluster_data: Vec<u32>,
    /// Whether a release succeeds. Its web server takes writes in any case, unless it is closed.
    is_sound: bool,
    /// Whether it has a way in that the cluster cannot close.
    has_side_door: bool,
    /// Whether a service fetches writes from outside, which it also does while it is closed.
    calls_outside: bool,
    acknowledged: Vec<u32>,
    now_ms: u64,
    /// The number of moments after which the command is killed.
    lifetime: usize,
    /// The number of the step that fails.
    failing_step: Option<usize>,
}

impl World {
    fn new(is_sound: bool) -> World {
        World { is_docker_running: true, is_sound, ..World::default() }
    }

    /// Lets a moment pass. Returns `None` if the command is killed in it.
    fn moment(&mut self) -> Option<()> {
        assert!(!(self.is_docker_running && self.cluster.is_active()), "both run: {self:?}");
        self.now_ms += 1_000;

        let write = self.acknowledged.len() as u32;
        if self.is_docker_running {
            self.docker_data.push(write);
            self.acknowledged.push(write);
        } else if self.cluster.has_jobs && (!self.cluster.is_closed || self.calls_outside) {
            self.cluster_data.push(write);
            self.acknowledged.push(write);
        }

        self.lifetime = self.lifetime.checked_sub(1)?;
        Some(())
    }

    fn observe(&self) -> Observation {
        let tier = Tier::from([("web".into(), "always".into())]);
        Observation {
            journal: self.journal.clone(),
            running: Vec::from_iter(self.is_docker_running.then_some(tier)),
            dormant: Tier::new(),
            calls_outside: self.calls_outside && self.is_docker_running,
            cluster: self.cluster.clone(),
        }
    }

    /// The cluster ends a release without the command.
    fn finish_release(&mut self) {
        if std::mem::take(&mut self.cluster.is_releasing) && self.is_sound {
            self.cluster.healthy_release += 1;
            self.cluster.is_closed = false;
        }
    }

    /// Returns `None` if the command is killed.
    fn run(&mut self, lifetime: usize) -> Option<Ending> {
        self.lifetime = lifetime;
        let mut progress = Progress::Begun;
        let mut copies = BTreeSet::new();

        for number in 0..MOMENTS_MAX {
            let step = next(&progress, &self.observe());
            self.moment()?;

            let may_fail = matches!(step, Step::StopDocker(_) | Step::CopyRest | Step::Switch);
            if may_fail && self.failing_step == Some(number) {
                progress = Progress::Failed;
                continue;
            }
            match step {
                Step::Copy => {
                    copies = BTreeSet::from([("data".into(), self.now_ms)]);
                    progress = Progress::Copied(copies.clone());
                }
                Step::Record(journal) => self.journal = Some(journal),
                Step::StopDocker(_) | Step::StopStrays(_) => {
                    self.is_docker_running = false;
                    progress = Progress::DockerStopped;
                }
                Step::CopyRest => progress = Progress::Staged,
                Step::Switch => {
                    self.cluster_data = self.docker_data.clone();
                    self.cluster.volumes = copies.clone();
                    progress = Progress::Switched;
                }
                Step::Release { starts_closed } => {
                    self.cluster.is_closed = starts_closed && !self.has_side_door;
                    self.cluster.is_releasing = true;
                    self.moment()?;
                    self.cluster.has_jobs = true;
                    self.cluster.revision += 1;
                    self.moment()?;
                    self.finish_release();

                    progress = if self.is_sound { Progress::Healthy } else { Progress::Unhealthy };
                }
                Step::StopCluster => {
                    self.cluster.has_jobs = false;
                    self.cluster.is_releasing = false;
                    self.cluster.revision += 1;
                    progress = Progress::ClusterStopped;
                }
                Step::ResumeDocker => {
                    self.is_docker_running = true;
                    self.moment()?;
                    self.journal.as_mut().unwrap().phase = Phase::Resumed;
                }
                Step::End(ending) => return Some(ending),
            }
            self.moment()?;
        }
        panic!("the run does not end: {self:?}");
    }

    fn complete(&mut self) -> Ending {
        self.run(usize::MAX).unwrap()
    }

    fn assert_adopted(&self) {
        assert!(self.cluster.has_jobs && !self.is_docker_running, "{self:?}");
        assert_eq!(self.cluster_data, self.acknowledged);
    }

    fn assert_returned(&self) {
        assert!(self.is_docker_running && !self.cluster.is_active(), "{self:?}");
        assert_eq!(self.docker_data, self.acknowledged);
    }
}

/// Returns the worlds after two runs, each of which is killed at any moment.
fn after_two_kills(is_sound: bool) -> Vec<World> {
    let mut worlds = vec![World::new(is_sound)];
    for _ in 0..2 {
        for world in std::mem::take(&mut worlds) {
            for lifetime in 0..MOMENTS_MAX {
                let mut killed = world.clone();
                killed.run(lifetime);
                worlds.push(killed.clone());

                if killed.cluster.has_jobs && killed.cluster.is_releasing {
                    killed.finish_release();
                    worlds.push(killed);
                }
            }
        }
    }
    worlds
}

#[test]
fn killed_runs_are_finished_by_the_next_and_a_further_run_changes_nothing() {
    for mut world in after_two_kills(true) {
        let ending = world.complete();
        assert!(matches!(ending, Ending::Adopted | Ending::AlreadyAdopted), "{ending:?}");
        world.assert_adopted();

        assert_eq!(world.complete(), Ending::AlreadyAdopted);
        world.assert_adopted();
    }
}

#[test]
fn unhealthy_copy_returns_to_docker_and_a_repaired_one_gets_the_newer_data() {
    for mut world in after_two_kills(false) {
        assert_eq!(world.complete(), Ending::Returned, "{world:?}");
        world.assert_returned();

        world.is_sound = true;
        assert_eq!(world.complete(), Ending::Adopted);
        world.assert_adopted();
    }
}

#[test]
fn failure_while_docker_is_stopped_starts_it_again() {
    for failing_step in [2, 3, 5] {
        let mut world = World { failing_step: Some(failing_step), ..World::new(true) };
        assert_eq!(world.complete(), Ending::Returned);
        world.assert_returned();
    }
}

#[test]
fn data_that_others_have_put_into_the_cluster_is_never_replaced() {
    let mut imported = World::new(true);
    imported.cluster.volumes.insert(("data".into(), 1));
    assert_eq!(imported.complete(), Ending::Occupied);

    // Someone has run the application on the leftover of a failed adoption, and stopped it.
    let mut used = World::new(false);
    used.complete();
    used.cluster.revision += 2;
    assert_eq!(used.complete(), Ending::Occupied);

    let mut restored = World::new(false);
    restored.complete();
    restored.cluster.volumes = BTreeSet::from([("data".into(), 1)]);
    assert_eq!(restored.complete(), Ending::Occupied);
}

#[test]
fn docker_that_is_started_after_the_adoption_is_stopped_and_not_copied() {
    let mut world = World::new(true);
    world.complete();
    world.is_docker_running = true;
    assert!(matches!(next(&Progress::Begun, &world.observe()), Step::StopStrays(_)));

    world.cluster.has_jobs = false;
    assert_eq!(world.complete(), Ending::Occupied);

    world.cluster = Cluster::default();
    assert_eq!(world.complete(), Ending::Adopted);
}

fn killed_while_starting(is_sound: bool) -> World {
    let is_started = |world: &World| world.cluster.is_releasing && world.cluster.has_jobs;
    after_two_kills(is_sound).into_iter().find(is_started).unwrap()
}

#[test]
fn copy_that_visitors_may_have_reached_is_not_abandoned() {
    let with_side_door = World { has_side_door: true, ..World::new(false) };
    let with_tunnel = World { calls_outside: true, ..World::new(false) };

    // Someone has deployed the file without `--adopt`, and perhaps stopped it again.
    let mut opened = killed_while_starting(false);
    opened.cluster.is_closed = false;
    let mut stopped = opened.clone();
    stopped.cluster.has_jobs = false;

    for mut world in [with_side_door, with_tunnel, opened, stopped] {
        for _ in 0..2 {
            assert_eq!(world.complete(), Ending::Undecided);
            world.assert_adopted();
        }

        // `synod application remove` keeps the volumes, and nothing else.
        world.cluster = Cluster { volumes: world.cluster.volumes, ..Cluster::default() };
        assert_eq!(world.complete(), Ending::Undecided);
        world.assert_adopted();
    }
}

#[test]
fn agent_does_not_resume_once_a_volume_has_dockers_data() {
    for lifetime in 0..MOMENTS_MAX {
        let mut world = World::new(true);
        world.run(lifetime);

        let may_resume = world.journal.as_ref().is_some_and(Journal::may_resume);
        assert!(!may_resume || world.cluster.volumes.is_empty(), "{world:?}");
    }
}

#[test]
fn release_that_succeeds_just_before_its_stop_has_committed() {
    let mut world = killed_while_starting(true);
    world.finish_release();
    world.cluster.has_jobs = false;

    let Step::Record(journal) = next(&Progress::ClusterStopped, &world.observe()) else {
        panic!("the adoption is not recorded");
    };
    assert!(!journal.may_resume());
    assert_eq!(world.complete(), Ending::Stopped);
}

#[test]
fn running_release_is_given_up_only_for_a_lost_node() {
    let mut seen = killed_while_starting(true).observe();
    assert_eq!(next(&Progress::Unhealthy, &seen), Step::End(Ending::Unfinished));

    seen.cluster.lost_node = Some("n1".into());
    assert_eq!(next(&Progress::Unhealthy, &seen), Step::StopCluster);
}

#[test]
fn cluster_without_the_volumes_starts_nothing() {
    let mut world = World { cluster: Cluster::default(), ..killed_while_starting(true) };
    assert_eq!(world.complete(), Ending::Elsewhere);
}

#[test]
fn deployment_by_someone_else_counts_only_if_the_cluster_has_dockers_data() {
    let mut seen = killed_while_starting(true).observe();
    seen.journal.as_mut().unwrap().phase = Phase::Switching;
    seen.cluster.is_closed = false;

    let Step::Record(journal) = next(&Progress::Switched, &seen) else {
        panic!("the switch is not recorded");
    };
    assert!(!journal.may_resume());
    assert_eq!(next(&Progress::Begun, &seen), Step::End(Ending::Occupied));

    assert_eq!(next(&Progress::Failed, &seen), Step::End(Ending::Occupied));

    // Before the switch, the site comes back with its data, and the user learns that it runs twice.
    seen.journal.as_mut().unwrap().phase = Phase::Paused;
    assert_eq!(next(&Progress::DockerStopped, &seen), Step::ResumeDocker);
    seen.journal.as_mut().unwrap().phase = Phase::Resumed;
    seen.running = vec![Tier::new()];
    assert_eq!(next(&Progress::DockerStopped, &seen), Step::End(Ending::Undecided));
}

#[test]
fn container_that_restarts_during_the_switch_cancels_it() {
    let mut seen = killed_while_starting(true).observe();
    seen.journal.as_mut().unwrap().phase = Phase::Paused;
    seen.cluster = Cluster::default();
    seen.running = vec![Tier::new()];

    assert_eq!(next(&Progress::DockerStopped, &seen), Step::ResumeDocker);
    assert_eq!(next(&Progress::Staged, &seen), Step::ResumeDocker);

    seen.journal.as_mut().unwrap().phase = Phase::Switching;
    let Step::Record(journal) = next(&Progress::Switched, &seen) else {
        panic!("the way back is not recorded");
    };
    assert!(journal.may_resume());
}
