//! The steps of an adoption. The command may be killed before, during or after each.
//!
//! **Invariants**
//! - No step starts one side while the other runs.
//! - The journal says [`Phase::Starting`] before the cluster can run anything. From then on, nothing is
//!   copied unless the cluster's services have been stopped as failed, and Docker has taken over again.
//! - A copy replaces only volumes that the journal lists, and that no service has used since.
//! - A run switches only to its own copy, which it has completed after it saw Docker stop.

use crate::Tier;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use synod_jobs_records::JobSnapshot;

/// After this time, visitors may have relied on a copy that was never healthy as a whole. A later
/// run then leaves the choice between the two sides to the user.
const RETURN_WINDOW_MS: u64 = 600_000;

/// The name of a volume, and the creation time of its directory.
pub type VolumeCopy = (String, u64);

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// Docker has the current data, and its containers may be stopped.
    Paused,
    /// Docker runs again.
    Resumed,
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
    /// The time at which the phase began.
    pub since_ms: u64,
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
    /// The volumes that it owns, or that the adoption would fill.
    pub volumes: BTreeSet<VolumeCopy>,
}

impl Cluster {
    /// Reads an application from a snapshot. `targets` are the names of the volumes to fill.
    pub fn new(view: &JobSnapshot, application: &str, targets: &BTreeSet<&String>) -> Cluster {
        let mut jobs = Vec::from_iter(view.jobs.values());
        jobs.retain(|stored| stored.record.job.application_name() == application);

        let target = view.targets.get(application).map(|stored| &stored.record);
        let release = target.and_then(|target| target.release.as_ref());

        let volumes = view.volumes.iter().filter(|((name, _), stored)| {
            targets.contains(name) || stored.record.application_name() == application
        });
        Cluster {
            has_jobs: jobs.iter().any(|stored| !view.has_ended(&stored.record)),
            is_releasing: release.is_some_and(|run| run.state.is_active()),
            revision: jobs.iter().map(|stored| stored.modified).max().unwrap_or(0),
            healthy_release: target.and_then(|target| target.last_success()).unwrap_or(0),
            volumes: volumes.map(|(key, it)| (key.0.clone(), it.record.created_ms)).collect(),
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
    pub cluster: Cluster,
    pub now_ms: u64,
}

/// What this run has achieved.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Progress {
    Begun,
    /// It has open copies of the volumes, and the user's consent.
    Copied(BTreeSet<VolumeCopy>),
    DockerStopped,
    /// The volumes have Docker's last data.
    Switched,
    Healthy,
    /// The release has not succeeded.
    Unhealthy {
        /// Whether an earlier run may have started the services.
        was_resumed: bool,
    },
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
    /// Copy the last changes, and give the copies to the volumes. Leads to [`Progress::Switched`].
    Switch,
    /// Deploy the file. Leads to [`Progress::Healthy`] or [`Progress::Unhealthy`].
    Release,
    /// Stop the application, and wait for that. Leads to [`Progress::ClusterStopped`].
    StopCluster,
    /// Start the journal's containers with their restart policies, and record [`Phase::Resumed`].
    ResumeDocker,
    End(Ending),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ending {
    Adopted,
    AlreadyAdopted,
    /// The adoption has failed, and Docker runs as before.
    Returned,
    /// The cluster has services or data of the application that no adoption may replace.
    Occupied,
    /// The project has moved to a cluster, and this one lacks its volumes.
    Elsewhere,
    /// The command has lost sight of a release that goes on.
    Unfinished,
    /// Both sides may have data that the other lacks.
    Undecided,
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
        Phase::Adopted if is_back && is_new_run => begin(progress, seen, None),
        Phase::Starting => start(progress, seen, journal),
        Phase::Adopted => confirm(progress, seen, journal),
    }
}

fn enter(phase: Phase, seen: &Observation, journal: &Journal) -> Step {
    Step::Record(Journal { phase, since_ms: seen.now_ms, ..journal.clone() })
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
        since_ms: seen.now_ms,
    })
}

/// Decides while Docker runs undisturbed.
fn begin(progress: &Progress, seen: &Observation, journal: Option<&Journal>) -> Step {
    match progress {
        Progress::Begun | Progress::Copied(_) if !seen.cluster.is_replaceable(journal) => {
            Step::End(Ending::Occupied)
        }
        Progress::Begun => Step::Copy,
        Progress::Copied(copies) => {
            pause(seen, (&seen.running, &seen.dormant), copies | &seen.cluster.volumes)
        }
        _ => Step::End(Ending::Returned),
    }
}

/// Decides while the site is down, and Docker has its data.
fn hand_over(progress: &Progress, seen: &Observation, journal: &Journal) -> Step {
    if !seen.cluster.is_untouched(journal) {
        return Step::End(Ending::Occupied);
    }

    match progress {
        Progress::Copied(_) => {
            let dormant = Some(&journal.dormant).filter(|tier| !tier.is_empty());
            Step::StopDocker(journal.stopped.iter().chain(dormant).cloned().collect())
        }
        Progress::DockerStopped if seen.running.is_empty() => Step::Switch,
        Progress::Switched if seen.running.is_empty() => enter(Phase::Starting, seen, journal),
        // A new run has to copy everything again, so the site comes back first.
        _ => Step::ResumeDocker,
    }
}

/// Decides while the cluster may have newer data, but has not been seen healthy.
fn start(progress: &Progress, seen: &Observation, journal: &Journal) -> Step {
    let Observation { cluster, running, .. } = seen;
    if *progress == Progress::Healthy || cluster.healthy_release > journal.healthy_release {
        return enter(Phase::Adopted, seen, journal);
    }

    let give_back = || pause(seen, (&journal.stopped, &journal.dormant), cluster.volumes.clone());
    let is_recent = seen.now_ms.saturating_sub(journal.since_ms) < RETURN_WINDOW_MS;
    match progress {
        Progress::ClusterStopped if cluster.is_active() => Step::End(Ending::Undecided),
        Progress::ClusterStopped => give_back(),
        Progress::Unhealthy { .. } if cluster.is_releasing => Step::End(Ending::Unfinished),
        Progress::Unhealthy { was_resumed } if is_recent || !was_resumed => Step::StopCluster,
        Progress::Unhealthy { .. } => Step::End(Ending::Undecided),

        // The user has gone back to Docker by hand.
        _ if !running.is_empty() && cluster.is_untouched(journal) => give_back(),
        _ if !running.is_empty() && is_recent => Step::StopCluster,
        _ if !running.is_empty() => Step::End(Ending::Undecided),

        _ if !cluster.has_volumes_of(journal) => Step::End(Ending::Elsewhere),
        _ => Step::Release,
    }
}

/// Decides after the adoption. The cluster's data is the current one.
fn confirm(progress: &Progress, seen: &Observation, journal: &Journal) -> Step {
    match (progress, seen.running.is_empty()) {
        _ if !seen.cluster.has_volumes_of(journal) => Step::End(Ending::Elsewhere),
        (Progress::Healthy, true) => Step::End(Ending::Adopted),
        (_, true) => Step::End(Ending::AlreadyAdopted),
        (Progress::DockerStopped, false) => Step::End(Ending::Undecided),
        (_, false) if seen.cluster.is_active() => Step::StopStrays(seen.running.clone()),
        (_, false) => Step::End(Ending::Occupied),
    }
}

#[cfg(test)]
mod tests;
