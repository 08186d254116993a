//! Keeps visitors away from an application until all steps of a release have succeeded. An adoption needs
//! this, because its way back to Docker would lose their writes.
//!
//! **Invariants**
//! - Only an application without active jobs becomes closed, so each of its containers has started closed.
//! - An application is closed only if the containers' relays guard all ways into it.

use super::submit::Draft;
use super::{Content, Deployment};
use crate::{Job, JobError, JobSnapshot};

/// Returns why a job's relay cannot keep visitors away from it.
fn obstacle(view: &JobSnapshot, job: &Job) -> Option<&'static str> {
    let Some(isolation) = job.isolation.as_ref().filter(|_| !job.has_host_network()) else {
        return Some("uses the machine's network");
    };
    if !isolation.published_udp.is_empty() {
        return Some("publishes a UDP port");
    }
    if job.check_path.is_some() {
        return Some("has a `check_path`, which needs its published port");
    }

    let networks = isolation.network_order();
    let records = view.jobs.values().map(|stored| &stored.record);
    let others = records.filter(|other| {
        other.job.application_name() != job.application_name() && !view.has_ended(other)
    });
    let mut joined =
        others.flat_map(|other| &other.job.isolation).flat_map(|it| it.network_order());
    joined.any(|id| networks.contains(&id)).then_some("shares a network with another application")
}

impl Draft<'_> {
    /// Closes the application if a deployment asks for that, and opens it otherwise.
    pub fn plan_closure(
        &mut self,
        deployment: &Deployment,
        content: &Content<Job>,
    ) -> Result<(), JobError> {
        let was_closed = std::mem::take(&mut self.target.is_closed);
        if !deployment.starts_closed {
            return Ok(());
        }

        let view = self.cluster.jobs;
        let application = self.archive.application;
        if !was_closed && view.jobs_of(application).any(|record| !view.has_ended(record)) {
            return Err(JobError::Invalid(format!("{application} is running already")));
        }

        self.target.is_closed = true;
        for service in &content.services {
            if let Some(reason) = obstacle(view, &service.spec) {
                self.target.is_closed = false;
                self.notice(format!(
                    "warning: {} {reason}, so visitors reach {application} before all of it is healthy. If it fails, Docker does not take over by itself",
                    service.job
                ));
            }
        }
        Ok(())
    }
}
