//! Checks the routes of a service that was changed without a release.

use crate::access::Permissions;
use crate::service::JobApi;
use crate::writes::transaction;
use synod_http::Caller;
use synod_jobs::model::releases::{Cluster, ProbeRequest, ProbeResults};
use synod_jobs::{JobChange, JobError, Scope, Visibility, now_ms};
use synod_kv_state::KeyPermission;

/// Fails unless the user may change the service.
fn admit(
    permissions: Permissions<'_>,
    service: &str,
    application: Option<&str>,
) -> Result<(), JobError> {
    if application.is_some_and(|name| permissions.has_application(name, KeyPermission::Write))
        || permissions.may_write_directly(&JobChange::Stop { name: service.to_owned() })
    {
        return Ok(());
    }
    Err(JobError::Denied(format!("none of the user's roles may change the job {service:?}")))
}

impl JobApi {
    pub(crate) async fn probe_routes(
        &self,
        request: ProbeRequest,
        caller: &Caller,
    ) -> Result<ProbeResults, JobError> {
        let service = request.service.as_str();
        if request.renews {
            let (application, renewals) = self
                .with_service(service, caller, |cluster, name| cluster.renew_probes(name))
                .await?;

            for txn in renewals {
                let check = |permissions: Permissions<'_>| {
                    admit(permissions, service, application.as_deref())
                };
                let write = transaction(&txn.conditions, &txn.changes);
                self.commit_for(caller, write, ("ProbeRoutes", service), check).await?;
            }
        }

        let read = self.with_service(service, caller, |cluster, name| cluster.probe_results(name));
        Ok(read.await?.1)
    }

    /// Runs `work` for a user who may change the service. Also returns the service's application.
    async fn with_service<T: Send + 'static>(
        &self,
        service: &str,
        caller: &Caller,
        work: fn(Cluster<'_>, &str) -> Result<T, JobError>,
    ) -> Result<(Option<String>, T), JobError> {
        let service = service.to_owned();
        let read = self.with_state(caller, move |replica, permissions| {
            let jobs = replica.view(&Scope::Job(service.clone()), Visibility::All)?;
            let application = jobs.record(&service).map(|one| one.job.application_name());
            admit(permissions, &service, application)?;
            jobs.check_job_readable(&service).map_err(JobError::Invalid)?;

            let cluster = Cluster { jobs: &jobs, read: replica.reader(), now_ms: now_ms() };
            Ok((application.map(str::to_owned), work(cluster, &service)?))
        });
        read.await
    }
}
