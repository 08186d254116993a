//! `restart` and `deploy.restart_policy`.

use crate::findings::Section;
use crate::syntax::{count, scalar};
use crate::{Condition, Findings, Service};
use synod_jobs_records::{Job, JobSnapshot};

const UNLIMITED: u32 = u32::MAX;
/// The restarts of a service that runs to completion and sets no limit. A deployment waits for it.
const ONE_OFF_RESTARTS: u32 = 5;

/// When a container that has exited is started again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Restart {
    Always,
    /// After a failure, at most this many times in a row.
    OnFailure(u32),
}

/// In Docker, a limit of zero is no limit.
fn on_failure(limit: Option<u32>) -> Restart {
    Restart::OnFailure(limit.filter(|limit| *limit > 0).unwrap_or(UNLIMITED))
}

fn parse(text: &str) -> Result<Option<Restart>, String> {
    let limit = text.strip_prefix("on-failure:").and_then(|limit| limit.parse().ok());
    Ok(Some(match text {
        "" => return Ok(None),
        "always" | "unless-stopped" | "any" => Restart::Always,
        "no" | "false" | "none" => Restart::OnFailure(0),
        _ if text == "on-failure" || limit.is_some() => on_failure(limit),
        _ => return Err("expected no, always, unless-stopped or on-failure[:N]".into()),
    }))
}

/// Reads a service's policy. As in Docker Compose, the one under `deploy` takes precedence.
pub(crate) fn read(
    service: &mut Section,
    deploy: &mut Section,
    findings: &mut Findings,
) -> Option<Restart> {
    let mut policy = deploy.section("restart_policy", findings);
    let mut read = |section: &mut Section, key: &str| {
        section.parse(key, findings, |value| parse(&scalar(value)?)).flatten()
    };
    let direct = read(service, "restart");
    let nested = read(&mut policy, "condition");
    let attempts = policy.parse("max_attempts", findings, count);
    let nested = match nested {
        Some(Restart::OnFailure(UNLIMITED)) => Some(on_failure(attempts)),
        other => {
            if attempts.is_some() {
                findings.ignore(&policy.path_of("max_attempts"), "needs `condition: on-failure`");
            }
            other
        }
    };
    policy.finish(&["delay", "window"], findings);
    nested.or(direct)
}

impl Service {
    fn health_check(&self) -> Option<&[String]> {
        let test = &self.job.isolation.as_ref()?.health_check.test;
        test.first().filter(|kind| *kind != "NONE").map(|_| &test[..])
    }

    /// Returns whether a service without a policy is done when it exits with 0, as a script that seeds
    /// a database is. Docker would not run it again. A server's work never ends.
    pub(crate) fn may_finish(&self, all: &[Service]) -> bool {
        let job = &self.job;
        let check = self.health_check();
        // A script that extends a server's settings gets its check too.
        let shares_check =
            |other: &Service| other.health_check() == check && other.job.command != job.command;
        let is_server = !job.extras.ports.is_empty()
            || check.is_some() && !all.iter().any(shares_check)
            || job.scaling.is_some()
            || job.is_replicated()
            || job.starts_database();
        !is_server
    }

    /// Returns whether only running it can tell whether a service that [may finish](Service::may_finish) is
    /// a script or a server.
    pub(crate) fn may_be_script(&self, all: &[Service]) -> bool {
        let job = &self.job;
        let mut dependencies = all.iter().flat_map(|other| &other.dependencies);
        let is_server = !self.routing.exposed.is_empty()
            || job.count > 1
            || job.every_node
            // Its ports cannot be told from the machine's.
            || job.has_host_network()
            || job.restart_unhealthy_ms.is_some()
            || !job.remedies.is_empty()
            || dependencies.any(|on| on.service == self.name && on.condition == Condition::Healthy);
        !is_server
    }

    /// Returns the job to deploy. A service that works keeps the restarts with which it was deployed until
    /// it gets new code, because an update would run a finished script again.
    pub(crate) fn job_to_deploy(&self, view: &JobSnapshot) -> Job {
        let mut job = self.job.clone();
        let Some(live) = view.record(&job.name).filter(|live| !live.stopped) else { return job };

        let works = view.is_finished(&live.job) || view.healthy_count(live) > 0;
        let is_same = live.job.restart_limit == job.restart_limit && job.has_code_of(&live.job);
        if let Some(isolation) = job.isolation.as_mut().filter(|_| works && is_same) {
            isolation.may_be_script &= live.job.may_be_script();
        }
        job
    }

    /// Spares a deployed service an update only for the default policy, unless it has exited with 0.
    pub(crate) fn keep_default_restart(&mut self, view: &JobSnapshot) {
        let job = &mut self.job;
        let Some(record) = view.jobs.get(&job.name).map(|stored| &stored.record) else { return };
        let tasks = (0..record.job.count).filter_map(|number| view.task(&job.name, number));
        let has_succeeded = tasks.flat_map(|task| &task.attempts).any(|run| run.end.is_success());
        let is_same = record.job.restart_limit.is_none() && record.job.command == job.command;
        if self.restart.is_none() && is_same && !record.stopped && !has_succeeded {
            job.restart_limit = None;
            job.isolation.iter_mut().for_each(|isolation| isolation.may_be_script = false);
        }
    }

    /// Sets the job's restart limit, once it is known whether the job is a service.
    pub(crate) fn apply_restart(
        &mut self,
        (may_finish, may_be_script): (bool, bool),
        findings: &mut Findings,
    ) {
        let path = format!("{}.restart", self.path());
        let job = &mut self.job;
        match self.restart {
            None if may_finish && job.is_service => {
                job.restart_limit = Some(UNLIMITED);
                job.isolation.get_or_insert_default().may_be_script = may_be_script;
            }
            None => {}
            Some(Restart::Always) if job.is_service => {}
            Some(Restart::OnFailure(limit)) if job.is_service => job.restart_limit = Some(limit),
            Some(Restart::OnFailure(0)) => {}
            Some(Restart::OnFailure(UNLIMITED)) if job.schedule.is_none() => {
                let message = format!(
                    "the deployment waits for this service, so it is restarted at most {ONE_OFF_RESTARTS} times"
                );
                findings.ignore(&path, message);
                job.restart_limit = Some(ONE_OFF_RESTARTS);
            }
            Some(Restart::OnFailure(limit)) if job.schedule.is_none() => {
                job.restart_limit = Some(limit)
            }
            Some(_) => {
                findings.ignore(&path, "the service runs to completion and is not restarted")
            }
        }
    }
}
