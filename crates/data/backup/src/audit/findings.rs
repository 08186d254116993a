//! Passes the files that audits have found altered on to `synod backup list` and to new backups, which have no
//! memory of earlier listings, and cannot download everything.
//!
//! **Invariant**: a note only says where to look. Its reader authenticates the file, so a note that is
//! outdated or uploaded again raises no alarm.

use crate::manifest::hex;
use crate::{BackupError, Repository, Result};
use std::collections::BTreeSet;

const FINDINGS: &str = "findings";

impl Repository {
    /// Notes a file that has failed authentication. Each audit calls this, so a deleted note returns.
    pub(crate) fn note_finding(&self, path: &str) {
        let id = self.parts().1.chunk_id(path.as_bytes());
        let name = format!("{FINDINGS}/{}", hex(&id.0));

        let note = || -> Result<()> {
            if !self.is_intact(&name)? {
                self.write_once(&name, &serde_json::to_vec(path).map_err(BackupError::local)?)?;
            }
            Ok(())
        };

        // A target that takes no writes must not keep the audit from reporting the loss.
        let _ = note();
    }

    /// Returns the paths of the files that audits have ever noted.
    pub(crate) fn findings(&self) -> Result<BTreeSet<String>> {
        Ok(BTreeSet::from_iter(self.read_authentic::<String>(FINDINGS, &|_| true)?))
    }
}
