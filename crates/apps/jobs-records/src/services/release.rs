//! The release step: a command, such as a database migration, that has to succeed before any
//! instance of a new version starts.
//!
//! The step runs as the batch job `SERVICE.release`. All versions of a service share that name, so
//! two steps never run at once. Until the step has succeeded, the rollout does not start, and an
//! instance that exits is restarted with the previous version.

use crate::{CheckSettings, ExtraResources, Isolation, Job, JobRecord};
use serde::{Deserialize, Serialize};
use synod_base::is_planted;
use synod_jobs_placement::NAME_MAX;

/// The name suffix of a release step's job.
const SUFFIX: &str = ".release";

/// The state of a release step that has not succeeded.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum ReleaseStep {
    /// Its job has not been submitted yet.
    Pending,
    /// Its job has been submitted.
    Submitted,
    /// It failed, and there is no version to roll back to.
    Failed,
}

impl Job {
    /// Returns the name of the job that runs this service's release command.
    pub fn release_job_name(&self) -> String {
        format!("{}{SUFFIX}", self.name)
    }

    pub(crate) fn validate_release_command(&self) -> Result<(), String> {
        let Some(program) = self.release_command.first() else { return Ok(()) };
        if !self.is_service || program.is_empty() {
            return Err(
                "a release command is valid only for a service, and must name a program to run"
                    .into(),
            );
        }
        let name_max = NAME_MAX - SUFFIX.len();
        if self.name.len() > name_max {
            return Err(format!(
                "the name of a service with a release command must not exceed {name_max} bytes"
            ));
        }
        Ok(())
    }

    /// Returns the initial state of a new version's release step, if it has one.
    pub fn release_step(&self) -> Option<ReleaseStep> {
        (!self.release_command.is_empty()).then_some(ReleaseStep::Pending)
    }

    /// Returns the job that runs the release command with the service's image, environment and user.
    pub fn release_job(&self) -> Job {
        let mut isolation = self.isolation.as_ref().map(Isolation::for_one_off);
        if let Some(isolation) = &mut isolation {
            // The service's entry point would treat the command as its arguments.
            isolation.container.entrypoint = None;
        }
        Job {
            name: self.release_job_name(),
            command: self.release_command.clone(),
            release_command: Vec::new(),
            count: 1,
            // A migration that was interrupted may not be safe to repeat.
            reruns: 0,
            protected_tasks: 1,
            extras: ExtraResources { disk: self.extras.disk, ..ExtraResources::default() },
            is_service: false,
            every_node: false,
            at_most_once: false,
            check_path: None,
            check: CheckSettings::default(),
            restart_unhealthy_ms: None,
            restart_limit: None,
            min_healthy_ms: None,
            tcp: false,
            volumes: Vec::new(),
            volume_group: Vec::new(),
            remedies: Default::default(),
            scaling: None,
            isolation,
            ..self.clone()
        }
    }
}

impl JobRecord {
    /// Returns the version with which tasks start now, and its spec. A service has none while its
    /// first release step is unfinished.
    pub fn runnable(&self) -> Option<(u64, &Job)> {
        if self.rollout.release.is_none()
            || is_planted("release: an instance does not wait for the step")
        {
            return Some((self.rollout.version, &self.job));
        }
        self.rollout.previous.as_ref().map(|previous| (previous.number, &previous.job))
    }
}
