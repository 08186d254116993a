//! The steps of an adoption. The command may be killed before, during or after each.
//!
//! **Invariants**
//! - No step starts one side while the other runs, unless someone else has deployed the application before
//!   the cluster had Docker's data.
//! - The journal says [`Phase::Starting`] before the cluster can run anything. From then on, nothing is
//!   copied unless the cluster's services have been stopped as failed, and Docker has taken over again.
//! - The journal says [`Phase::Switching`] before a volume has Docker's data, so that Docker never resumes
//!   behind the back of someone who deploys that data.
//! - The services start closed to visitors, and the cluster opens them once all of them have stayed
//!   healthy. That commits the adoption. Docker takes over only from a copy that was never open, and
//!   whose services are not known to fetch work from outside.
//! - A copy replaces only volumes that the journal lists, and that no service has used since.
//! - A run switches only to its own copy, which it has completed after it saw Docker stop.

use crate::{Ending, Tier};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use synod_jobs_records::JobSnapshot;

/// The name of a volume, and the creation time of its directory.
pub type VolumeCopy = (String, u64);

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// Docker has the current data, and its containers may be stopped.
    Paused,
    /// Docker runs again.
    Resumed,
    /// The cluster's volumes may have Docker's last data, which someone else could deploy.
    Switching,
    /// The cluster may have run the services, and so may have newer data.
    Starting,
    /// The services have been healthy in the cluster.
    Adopted,
}

/// What outlives a run. It is kept on Docker's machine, so that Docker can resume without the cluster.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Journal {
    pub phase: Phase,
    /// The containers that were running, in the order in which they stop.
    pub stopped: Vec<Tier>,
    /// The containers that were not running, and only lose their restart policies.
    pub dormant: Tier,
    /// The directories in the cluster that have only Docker's data, or that of a failed start.
    pub copies: BTreeSet<VolumeCopy>,
    /// [`Cluster::revision`] when Docker's data was last known to be the current one.
    pub revision: i64,
    /// [`Cluster::healthy_release`] at that time.
    pub healthy_release: u64,
    /// See [`Observation::calls_outside`].
    #[serde(default)]
    pub calls_outside: bool,
    /// Whether the copy may have acknowledged a write. The cluster forgets that with the application.
    #[serde(default)]
    pub is_visited: bool,
}

impl Journal {
    /// Returns whether Docker's containers may start without a look at the cluster.
    pub fn may_resume(&self) -> bool {
        self.phase == Phase::Paused
    }
}

/// The application, as the cluster has it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Cluster {
    /// Whether one of its jobs has not ended.
    pub has_jobs: bool,
    /// Whether a release is running.
    pub is_releasing: bool,
    /// The last revision that has changed one of its jobs.
    pub revision: i64,
    /// The number of its newest successful release, or 0.
    pub healthy_release: u64,
    /// Whether no visitor has reached it since it was last without active jobs.
    pub is_closed: bool,
    /// The volumes that it owns, or that the adoption would fill.
    pub volumes: BTreeSet<VolumeCopy>,
    /// The names of those that it does not own.
    pub foreign_volumes: BTreeSet<String>,
    /// A node that is down, and has one of the volumes. A release would wait for it without a limit.
    pub lost_node: Option<String>,
    /// The names of the volumes on nodes that are down.
    pub lost_volumes: Vec<String>,
}

impl Cluster {
    /// Reads an application from a snapshot. `targets` are the names of the volumes to fill.
    pub fn new(view: &JobSnapshot, application: &str, targets: &BTreeSet<&String>) -> Cluster {
        let mut jobs = Vec::from_iter(view.jobs.values());
        jobs.retain(|stored| stored.record.job.application_name() == application);

        let target = view.targets.get(application).map(|stored| &stored.record);
        let release = target.and_then(|target| target.release.as_ref());

        let mut volumes = Vec::from_iter(view.volumes.iter().map(|(key, it)| (&key.0, &it.record)));
        volumes.retain(|(name, it)| targets.contains(name) || it.application_name() == application);
        let foreign = volumes.iter().filter(|(_, it)| it.application_name() != application);
        let lost = volumes.iter().filter(|(_, it)| !view.offers.contains_key(&it.node));

        Cluster {
            has_jobs: jobs.iter().any(|stored| !view.has_ended(&stored.record)),
            is_releasing: release.is_some_and(|run| run.state.is_active()),
            revision: jobs.iter().map(|stored| stored.modified).max().unwrap_or(0),
            healthy_release: target.and_then(|target| target.last_success()).unwrap_or(0),
            is_closed: target.is_some_and(|target| target.is_closed),
            volumes: volumes.iter().map(|(name, it)| (name.to_string(), it.created_ms)).collect(),
            foreign_volumes: foreign.map(|(name, _)| name.to_string()).collect(),
            lost_node: lost.clone().next().map(|(_, it)| it.node.clone()),
            lost_volumes: lost.map(|(name, _)| name.to_string()).collect(),
        }
    }

    fn is_active(&self) -> bool {
        self.has_jobs || self.is_releasing
    }

    /// Returns whether no service has run since the journal's revision.
    fn is_untouched(&self, journal: &Journal) -> bool {
        !self.is_active() && self.revision <= journal.revision
    }

    /// Returns whether a copy would replace nothing that matters.
    fn is_replaceable(&self, journal: Option<&Journal>) -> bool {
        let is_leftover = |journal: &Journal| {
            self.is_untouched(journal) && self.volumes.is_subset(&journal.copies)
        };
        !self.is_active() && (self.volumes.is_empty() || journal.is_some_and(is_leftover))
    }

    fn has_volumes_of(&self, journal: &Journal) -> bool {
        journal.copies.iter().all(|(name, _)| self.volumes.iter().any(|(own, _)| own == name))
    }
}

/// What a run sees before each step.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Observation {
    pub journal: Option<Journal>,
    /// The project's running containers, in the order in which they stop.
    pub running: Vec<Tier>,
    /// See [`crate::dormant`].
    pub dormant: Tier,
    /// Whether a container has had a connection that leaves the project. A tunnel or a queue's consumer takes
    /// writes that way, even while its application is closed.
    pub calls_outside: bool,
    pub cluster: Cluster,
}

impl Observation {
    /// Returns whether neither side takes over unless a run goes on.
    pub fn is_starting(&self) -> bool {
        let phase = self.journal.as_ref().map(|journal| journal.phase);
        matches!(phase, Some(Phase::Switching | Phase::Starting))
    }
}

/// What this run has achieved.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Progress {
    Begun,
    /// It has open copies of the volumes, and the user's consent.
    Copied(BTreeSet<VolumeCopy>),
    DockerStopped,
    /// The copies have Docker's last data.
    Staged,
    /// The volumes have Docker's last data.
    Switched,
    Healthy,
    /// The release has not succeeded.
    Unhealthy,
    ClusterStopped,
    /// A step has failed before the cluster could start anything.
    Failed,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Copy the images and the volumes while Docker runs, and ask. Leads to [`Progress::Copied`].
    Copy,
    /// Store this journal durably.
    Record(Journal),
    /// Stop these containers, and keep them from restarting. Leads to [`Progress::DockerStopped`].
    StopDocker(Vec<Tier>),
    /// Like [`Step::StopDocker`], for containers that were started after the adoption. Ask first.
    StopStrays(Vec<Tier>),
    /// Copy the last changes. Leads to [`Progress::Staged`].
    CopyRest,
    /// Give the copies to the volumes. Leads to [`Progress::Switched`].
    Switch,
    /// Deploy the file. Leads to [`Progress::Healthy`] or [`Progress::Unhealthy`].
    Release {
        /// Whether visitors have to wait for its success.
        starts_closed: bool,
    },
    /// Stop the application, and wait for that. Leads to [`Progress::ClusterStopped`].
    StopCluster,
    /// Start the journal's containers with their restart policies, and record [`Phase::Resumed`].
    ResumeDocker,
    End(Ending),
}

/// Decides the next step.
pub fn next(progress: &Progress, seen: &Observation) -> Step {
    let Some(journal) = &seen.journal else { return begin(progress, seen, None) };

    // The user has moved the project out again, and removed it from the cluster.
    let is_back = !seen.running.is_empty() && seen.cluster.is_replaceable(None);
    let is_new_run = matches!(progress, Progress::Begun | Progress::Copied(_) | Progress::Failed);

    match journal.phase {
        Phase::Resumed => begin(progress, seen, Some(journal)),
        Phase::Paused => hand_over(progress, seen, journal),
        Phase::Switching => switch(progress, seen, journal),
        Phase::Adopted if is_back && is_new_run => begin(progress, seen, None),
        Phase::Starting => start(progress, seen, journal),
        Phase::Adopted => confirm(progress, seen, journal),
    }
}

fn enter(phase: Phase, journal: &Journal) -> Step {
    Step::Record(Journal { phase, ..journal.clone() })
}

/// Makes Docker's data the current one.
fn pause(
    seen: &Observation,
    (stopped, dormant): (&[Tier], &Tier),
    copies: BTreeSet<VolumeCopy>,
) -> Step {
    Step::Record(Journal {
        phase: Phase::Paused,
        stopped: stopped.to_vec(),
        dormant: dormant.clone(),
        copies,
        revision: seen.cluster.revision,
        healthy_release: seen.cluster.healthy_release,
        calls_outside: seen.calls_outside,
        is_visited: false,
    })
}

/// Decides while Docker runs undisturbed.
fn begin(progress: &Progress, seen: &Observation, journal: Option<&Journal>) -> Step {
    match progress {
        Progress::Begun | Progress::Copied(_) if !seen.cluster.is_replaceable(journal) => {
            Step::End(Ending::Occupied)
        }
        Progress::Begun if seen.cluster.lost_node.is_some() => Step::End(Ending::NodeDown),
        Progress::Begun => Step::Copy,
        Progress::Copied(copies) => {
            pause(seen, (&seen.running, &seen.dormant), copies | &seen.cluster.volumes)
        }
        _ if seen.cluster.is_active() => Step::End(Ending::Undecided),
        _ => Step::End(Ending::Returned),
    }
}

/// Decides while the site is down, and Docker has its data.
fn hand_over(progress: &Progress, seen: &Observation, journal: &Journal) -> Step {
    let is_untouched = seen.cluster.is_untouched(journal);

    match progress {
        // The services may have run on the copy of an earlier attempt, and have newer data.
        Progress::Begun if !is_untouched => Step::End(Ending::Occupied),
        Progress::Copied(_) if is_untouched => {
            let dormant = Some(&journal.dormant).filter(|tier| !tier.is_empty());
            Step::StopDocker(journal.stopped.iter().chain(dormant).cloned().collect())
        }
        Progress::DockerStopped if is_untouched && seen.running.is_empty() => Step::CopyRest,
        Progress::Staged if is_untouched && seen.running.is_empty() => {
            enter(Phase::Switching, journal)
        }
        // A new run has to copy everything again, so the site comes back first.
        _ => Step::ResumeDocker,
    }
}

/// Decides while the volumes get Docker's last data.
fn switch(progress: &Progress, seen: &Observation, journal: &Journal) -> Step {
    let Observation { cluster, running, .. } = seen;
    let is_untouched = cluster.is_untouched(journal);

    match progress {
        Progress::Staged if is_untouched && running.is_empty() => Step::Switch,
        // If someone else has deployed meanwhile, the services have Docker's last data, and perhaps newer.
        Progress::Switched if running.is_empty() => enter(Phase::Starting, journal),
        _ if !is_untouched && !cluster.volumes.is_disjoint(&journal.copies) => {
            Step::End(Ending::Occupied)
        }
        _ => enter(Phase::Paused, journal),
    }
}

/// Decides while the cluster may run the services, but has not been seen healthy.
fn start(progress: &Progress, seen: &Observation, journal: &Journal) -> Step {
    let Observation { cluster, running, .. } = seen;
    let has_succeeded =
        *progress == Progress::Healthy || cluster.healthy_release > journal.healthy_release;
    if has_succeeded && !cluster.is_closed {
        return enter(Phase::Adopted, journal);
    }

    let is_cut_off = cluster.is_untouched(journal) || cluster.is_closed && !journal.calls_outside;
    if !is_cut_off && !journal.is_visited {
        return Step::Record(Journal { is_visited: true, ..journal.clone() });
    }

    let is_unvisited = !journal.is_visited;
    let has_nothing_newer = is_unvisited || cluster.volumes.is_empty();
    let give_back = || pause(seen, (&journal.stopped, &journal.dormant), cluster.volumes.clone());
    match progress {
        Progress::ClusterStopped if is_unvisited && !cluster.is_active() => give_back(),
        Progress::Unhealthy if cluster.is_releasing && cluster.lost_node.is_none() => {
            Step::End(Ending::Unfinished)
        }
        Progress::Unhealthy if is_unvisited => Step::StopCluster,
        Progress::ClusterStopped | Progress::Unhealthy | Progress::Healthy => {
            Step::End(Ending::Undecided)
        }

        // The user has gone back to Docker by hand.
        _ if !running.is_empty() && cluster.is_untouched(journal) && has_nothing_newer => {
            give_back()
        }
        _ if !running.is_empty() && is_unvisited => Step::StopCluster,
        _ if !running.is_empty() && cluster.is_active() => Step::End(Ending::Undecided),
        _ if !running.is_empty() => Step::End(Ending::Occupied),

        _ if !cluster.has_volumes_of(journal) => Step::End(Ending::Elsewhere),
        _ => Step::Release { starts_closed: is_unvisited || cluster.is_closed },
    }
}

/// Decides after the adoption. The cluster's data is the current one.
fn confirm(progress: &Progress, seen: &Observation, journal: &Journal) -> Step {
    let Observation { cluster, running, .. } = seen;
    let has_volumes = cluster.has_volumes_of(journal);

    match (progress, running.is_empty()) {
        (_, true) if !has_volumes => Step::End(Ending::Elsewhere),
        (Progress::Healthy, true) => Step::End(Ending::Adopted),
        (_, true) if cluster.is_active() => Step::End(Ending::AlreadyAdopted),
        (_, true) => Step::End(Ending::Stopped),

        (Progress::DockerStopped, false) => Step::End(Ending::Undecided),
        (_, false) if has_volumes && cluster.is_active() => Step::StopStrays(running.clone()),
        (_, false) => Step::End(Ending::Occupied),
    }
}

#[cfg(test)]
mod tests;
