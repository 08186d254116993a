//! Masks an assistant's answer for a caller who may read an application's output, but not its secrets.

use crate::service::{JobApi, job_error};
use serde::Deserialize;
use synod_http::Caller;
use synod_jobs::JobError;
use synod_jobs_secrets::KnownSecrets;

#[derive(Deserialize)]
pub(super) struct MaskRequest {
    texts: Vec<String>,
}

impl JobApi {
    pub(super) async fn mask(
        &self,
        request: MaskRequest,
        caller: &Caller,
    ) -> Result<Vec<String>, JobError> {
        let keyspace = self.keyspace.clone();

        self.with_state(caller, move |_, permissions| {
            let known = permissions.with_visibility(|visibility| {
                KnownSecrets::read(&keyspace, |job| visibility.includes(job.application_name()))
                    .map_err(job_error)
            })?;
            known.mask_chosen(&request.texts).map_err(JobError::Invalid)
        })
        .await
    }
}
