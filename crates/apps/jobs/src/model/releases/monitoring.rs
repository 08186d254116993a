//! Plans the rules, dashboards and metrics ports of a release.

use super::submit::Draft;
use super::{Deployment, Monitoring};
use crate::JobError;
use bytes::Bytes;
use std::collections::BTreeMap;

impl Draft<'_> {
    /// Returns what a deployment's release tells the monitor, and adds the texts to store to `new`.
    pub(super) fn monitoring(
        &self,
        deployment: &Deployment,
        current: &Monitoring,
        new: &mut BTreeMap<String, Bytes>,
    ) -> Monitoring {
        let mut monitoring = current.clone();
        let has_spec = |job: &String| {
            deployment.services.iter().any(|one| one.job == *job && one.spec.is_some())
        };
        let is_left_alone = |job: &String| {
            deployment.services.iter().any(|one| one.job == *job && one.spec.is_none())
        };

        monitoring.ports.retain(|job, _| is_left_alone(job));
        let ports = deployment.monitoring.ports.iter().filter(|(job, _)| has_spec(job));
        monitoring.ports.extend(ports.map(|(job, port)| (job.clone(), *port)));

        // The file's rules may be about the versions of the services that are left alone.
        if deployment.services.iter().all(|service| service.spec.is_some()) {
            let texts = deployment.monitoring.documents.iter();
            monitoring.documents = texts
                .map(|(name, text)| (name.clone(), self.archive.store_document(text, new)))
                .collect();
        }
        monitoring
    }

    /// Names the documents that a release adds, changes and deletes.
    pub(super) fn report_documents(&mut self, wanted: &Monitoring) -> Result<(), JobError> {
        let settled = self.settled_content()?.monitoring.documents;

        for (name, hash) in &wanted.documents {
            match settled.get(name) {
                Some(old) if old == hash => {}
                Some(_) => self.notice(format!("{name} changes once the release has succeeded")),
                None => self.notice(format!("{name} is added once the release has succeeded")),
            }
        }

        let gone = settled.into_keys().filter(|name| !wanted.documents.contains_key(name));
        self.submission.plan.deletions.extend(gone);
        Ok(())
    }
}
