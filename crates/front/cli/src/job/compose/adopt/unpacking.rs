//! Runs the jobs of [`synod_adoption::unpacking`]. A failure only costs time, and the release reports
//! its cause.

use super::Adoption;
use crate::CliResult;
use crate::job::follow::Application;
use crate::job::never_fits;
use std::time::{Duration, Instant};
use synod_adoption::unpacking;
use synod_cli_base::note;
use synod_jobs_records::releases::Intent;
use synod_jobs_records::{JobSnapshot, VolumeSwitch};

const TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Adoption<'_> {
    pub(super) fn start_unpacking(&self, view: &JobSnapshot, switches: &[VolumeSwitch]) {
        for job in unpacking::plan(&self.project, view, switches) {
            let is_running =
                view.jobs.get(&job.name).is_some_and(|earlier| !view.has_ended(&earlier.record));
            if is_running || never_fits(view, &job).is_some() {
                continue;
            }

            if let Err(reason) = self.volumes.call(self.volumes.client.submit(&job)) {
                note(&format!("warning: cannot unpack an image ahead of its start: {reason}"));
            }
        }
    }

    pub(super) fn await_unpacking(&self) -> CliResult {
        let application = unpacking::application(self.application.name);
        let began = Instant::now();
        for round in 0.. {
            if !unpacking::is_pending(&self.view()?, &application) || began.elapsed() > TIMEOUT {
                break;
            }

            if round == 0 {
                note("waiting until the nodes have unpacked the images");
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Asks the cluster to remove the jobs, including those of a command that was killed.
    pub(super) fn end_unpacking(&self) {
        let name = &unpacking::application(self.application.name);
        if !self.volumes.view().is_ok_and(|view| view.jobs_of(name).next().is_some()) {
            return;
        }

        let application = Application { name, ..self.application };
        let removal =
            application.submit(Intent::Remove { volumes: false, has_events: false }, false);
        if let Err(reason) = self.runtime.block_on(removal) {
            note(&format!("warning: cannot remove the jobs of {name}: {reason}"));
        }
    }
}
