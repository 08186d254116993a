//! `restart` and `deploy.restart_policy`.

use crate::findings::Section;
use crate::syntax::{count, scalar};
use crate::{Findings, Service};
use synod_jobs_records::JobSnapshot;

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
        let text = section.parse(key, findings, scalar)?;
        // Released versions accept any word here.
        parse(&text).map_err(|message| findings.ignore(&section.path_of(key), message)).ok()?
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

    /// Spares a service that an older version has deployed an update only for the default policy,
    /// unless it has exited with 0.
    pub(crate) fn keep_default_restart(&mut self, view: &JobSnapshot) {
        let job = &mut self.job;
        let Some(record) = view.jobs.get(&job.name).map(|stored| &stored.record) else { return };
        let tasks = (0..record.job.count).filter_map(|number| view.task(&job.name, number));
        let has_succeeded = tasks.flat_map(|task| &task.attempts).any(|run| run.end.is_success());
        let is_same = record.job.restart_limit.is_none() && record.job.command == job.command;
        if self.restart.is_none() && is_same && !record.stopped && !has_succeeded {
            job.restart_limit = None;
        }
    }

    /// Sets the job's restart limit, once it is known whether the job is a service.
    pub(crate) fn apply_restart(&mut self, may_finish: bool, findings: &mut Findings) {
        let path = format!("{}.restart", self.path());
        let job = &mut self.job;
        match self.restart {
            None if may_finish && job.is_service => job.restart_limit = Some(UNLIMITED),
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
