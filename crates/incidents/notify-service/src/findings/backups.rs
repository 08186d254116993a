//! Reports the data that is in no backup.

use super::{Observation, symptom};
use std::collections::BTreeMap;
use synod_diagnose::{Diagnosis, Warning};
use synod_notify::{Finding, Symptom};

/// Lets a deployment create all its volumes first, so that one message names them.
const DELAY_MS: u64 = 60_000;

impl Observation {
    /// Returns `None` if the diagnosis cannot tell.
    pub(super) fn backup_gaps(&self) -> Option<BTreeMap<&str, Warning>> {
        self.diagnosis.as_ref().and_then(Diagnosis::backup_gaps)
    }

    /// Returns at most one symptom for each application.
    pub(super) fn missing_backups(&self) -> impl Iterator<Item = Symptom> {
        self.backup_gaps().into_iter().flatten().map(|(application, warning)| {
            let finding = Finding {
                key: format!("unbacked/{application}"),
                cause: "no backup".into(),
                application: application.into(),
                title: warning.summary,
                details: vec!["if the disk is lost, all of this data is lost".into()],
                remedy: warning.remedy,
                page: "incidents".into(),
                ..Finding::default()
            };
            symptom(finding, DELAY_MS)
        })
    }
}
