//! Holds back new versions of services while an upgrade is under way.
//!
//! A node that is not upgraded may become the scheduler, and would drop the settings that it does not know.

use crate::service::{JobApi, job_error};
use std::time::Duration;
use synod_base::Version;
use synod_facts::ErrorKind;
use synod_jobs::JobError;
use tokio::time::Instant;

/// How long a request waits for an upgrade that may be about to finish, as just after a restore.
const WAIT_MAX: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl JobApi {
    pub(crate) fn is_upgraded(&self) -> bool {
        self.keyspace.handle().cluster_version().migrated >= Version::CURRENT
    }

    /// Fails unless all nodes are upgraded, and the stored data is migrated.
    pub(crate) async fn await_upgrade(&self) -> Result<(), JobError> {
        let deadline = Instant::now() + WAIT_MAX;
        while Instant::now() < deadline {
            if self.is_upgraded() {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        let status = synod_migrations::status(self.keyspace.handle()).await.map_err(job_error)?;
        let Some(progress) = status.progress() else { return Ok(()) };
        let reason = format!("nothing was changed, because an upgrade is not finished: {progress}");
        Err(JobError::refused(ErrorKind::OldMembers, reason))
    }
}
