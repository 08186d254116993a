//! Names the changes by hand that a release overwrites, with their authors from the history.

use super::record::{size_of, sized};
use super::submit::{Draft, Wanted};
use super::{Action, ReleaseKind, Step, secret_file, version_file};
use crate::JobError;
use crate::model::history::{History, Kind, Verb};
use synod_jobs_rules::changed_settings::{is_size, of_jobs as changed_settings};

impl Draft<'_> {
    pub fn report_overwrites(&mut self, wanted: &Wanted, steps: &[Step]) -> Result<(), JobError> {
        let is_rollback = match wanted.kind {
            ReleaseKind::Deployment => false,
            ReleaseKind::Rollback(_) => true,
            ReleaseKind::Update(_)
            | ReleaseKind::ServiceRollback { .. }
            | ReleaseKind::Variables(_)
            | ReleaseKind::Observed => return Ok(()),
        };
        let history = History::read(self.cluster.read, self.archive.application)?;

        for Step { job, action, .. } in steps {
            let Some((live, service)) = self.live(job).zip(wanted.content.service(job)) else {
                continue;
            };

            let stop = history.last_stop(job).filter(|stop| stop.is_manual && live.stopped);
            if let Some(stop) = stop.filter(|_| *action == Action::Start) {
                self.notice(format!("{job}: starts, although it was stopped {}", stop.signature()));
            }

            // A deployment finds its other overwrites by comparison, also those older than the history.
            let spec = sized(&service.spec, &live.job, size_of(&live.job));
            let settings = changed_settings(&live.job, &spec);
            for setting in settings.iter().filter(|setting| is_rollback || is_size(setting)) {
                let last = history.last_setting(Kind::Service, job, &setting.name);
                if let Some(last) = last.filter(|last| last.is_manual) {
                    self.notice(format!(
                        "{job}: replaces a change {} ({setting})",
                        last.signature()
                    ));
                }
            }
        }

        self.report_overwritten_secrets(wanted, &history)
    }

    fn report_overwritten_secrets(
        &mut self,
        wanted: &Wanted,
        history: &History,
    ) -> Result<(), JobError> {
        let directory = secret_file(self.archive.application, "");
        for (file, generation) in &wanted.content.secrets {
            let version = version_file(file, *generation);
            let new = self.versions.writes.iter().find(|(path, _)| Some(path) == version.as_ref());
            let name = file.strip_prefix(&directory).unwrap_or(file);
            let Some(((_, value), last)) = new.zip(history.last(Kind::Secret, name, |_| true))
            else {
                continue;
            };

            // A deployment creates a new secret before its release exists, which looks manual.
            let is_rotated = last.is_manual && last.verb == Verb::Changed;
            if is_rotated && (self.versions.read)(file)?.is_some_and(|own| own.value != value) {
                let signature = last.signature();
                self.notice(format!("replaces the secret {name}, which was set {signature}"));
            }
        }
        Ok(())
    }
}
