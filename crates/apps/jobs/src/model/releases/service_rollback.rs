//! Builds the release that returns one service to an earlier spec.

use super::passwords::keep_passwords;
use super::submit::{Draft, Wanted};
use super::{Goal, ReleaseKind, opened_ports, withheld_ports};
use crate::{Job, JobChange, JobError, JobRecord, JobWrite};

impl Draft<'_> {
    /// Returns `None` if the service is there already.
    pub(super) fn service_rollback(
        &mut self,
        job: &str,
        to: Option<Goal>,
        widen_access: bool,
    ) -> Result<Option<Wanted>, JobError> {
        let view = self.cluster.jobs;
        let now_ms = self.cluster.now_ms;
        let revert = |version| JobChange::Revert { name: job.to_owned(), version, widen_access };
        self.authority.check_change(view, &revert(None))?;
        self.live(job).ok_or_else(|| JobError::NotFound(job.to_owned()))?;
        let live = &view.running_service(job)?.record;
        let rollout = &live.rollout;

        // The command may be the repetition of one that was interrupted.
        if to.is_none() && rollout.has_returned() {
            self.notice(format!(
                "{job} was rolled back already; to go elsewhere, pass --to with a number from `synod releases`"
            ));
            return Ok(self.staying_at(live));
        }

        let version = match to {
            None => rollout.previous_version(),
            Some(Goal::Version(version)) => Some(version),
            Some(Goal::Release(number)) => live.version_from(number),
        };
        if version == Some(rollout.version) {
            return Ok(self.staying_at(live));
        }

        let (write, earlier, release) = match (version, to) {
            (None, Some(Goal::Release(number))) => {
                let spec = self.spec_in(number, job)?.with_size_of(&live.job);
                if spec.to_stored().has_instances_of(&live.job.to_stored()) {
                    return Ok(self.staying_at(live));
                }
                (view.prepare_return(&spec, widen_access, now_ms)?, spec, Some(number))
            }
            _ => {
                let write = view.prepare(&revert(version), now_ms)?;
                let kept = live.versions().into_iter().find(|kept| Some(kept.0) == version);
                let (version, spec, _) = kept.ok_or_else(|| JobError::NotFound(job.to_owned()))?;
                (write, spec.with_size_of(&live.job), live.release_of(version))
            }
        };

        // An earlier version may have the spec that runs now.
        if write.version() == rollout.version {
            return Ok(self.staying_at(live));
        }

        let goal = match (release, version) {
            (Some(number), _) => format!("release {number}"),
            (None, version) => live.version_label(version.unwrap_or_default()),
        };
        self.submission.plan.destination = Some(format!("returning {job} to {goal}"));

        let spec = written_spec(&write, job)?;
        self.describe_return(live, (earlier, spec), widen_access)?;

        let kind = ReleaseKind::ServiceRollback { job: job.to_owned(), to: release };
        let wanted = self.changing(kind, std::slice::from_ref(spec))?;
        Ok(Some(Wanted { first_write: Some(write), ..wanted }))
    }

    fn staying_at(&mut self, live: &JobRecord) -> Option<Wanted> {
        self.submission.plan.version = Some(live.rollout.version);
        None
    }

    fn spec_in(&self, number: u64, job: &str) -> Result<Job, JobError> {
        let content = self.whole_release(number)?.content;
        let service = content.services.into_iter().find(|service| service.job == job);
        let spec = service.map(|service| service.spec).filter(|spec| spec.is_service);
        spec.ok_or_else(|| JobError::Invalid(format!("release {number} has no service {job}")))
    }

    /// Says in which ports and passwords the `new` spec differs from the `earlier` one.
    fn describe_return(
        &mut self,
        live: &JobRecord,
        (mut earlier, new): (Job, &Job),
        widen_access: bool,
    ) -> Result<(), JobError> {
        let serving = live.serving_specs();
        let plan = &mut self.submission.plan;

        if widen_access {
            plan.widenings.extend(opened_ports(&serving, new).iter().map(ToString::to_string));
            plan.notices.extend(plan.widenings.clone());
        } else {
            for port in withheld_ports(&serving, &earlier) {
                plan.withholds_access = true;
                plan.notices.push(format!("{port}; that needs a rollback with --widen-access"));
            }
        }

        plan.notices.extend(keep_passwords(&mut earlier, new)?);
        Ok(())
    }
}

fn written_spec<'a>(write: &'a JobWrite, job: &str) -> Result<&'a Job, JobError> {
    let record = write.record.as_ref().ok_or_else(|| JobError::NotFound(job.to_owned()))?;
    Ok(&record.job)
}
