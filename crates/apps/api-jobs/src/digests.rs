//! Checks the digests in a job spec when the caller may read only some image repositories.
//!
//! A worker fetches whatever a digest names, with its own permission on the whole registry. So the
//! content must be in a repository that the caller may read, or in use by the same application.

use crate::access::Permissions;
use crate::service::JobApi;
use synod_http::Caller;
use synod_jobs::{Digest, ImageReference, Job, JobError, Scope};
use synod_jobs_images::Registry;

/// Content that a spec names by its digest.
#[derive(PartialEq, Eq)]
struct Pinned {
    /// The repository that the spec says it is in.
    repository: String,
    digest: Digest,
    /// Whether it is an image. Otherwise it is the archive of a mount.
    is_image: bool,
}

fn pinned_by(job: &Job) -> Vec<Pinned> {
    let image = job.image.as_ref().and_then(|image| {
        let reference: ImageReference = image.name.parse().ok()?;
        let digest = image.digest.clone().or(reference.digest)?;
        Some(Pinned { repository: reference.name, digest, is_image: true })
    });
    let mounts = job.isolation.iter().flat_map(|isolation| &isolation.container.mounts);
    let archives = mounts.filter_map(|mount| mount.content()?.digest.clone()).map(|digest| {
        let repository = Registry::content_repository(job.application_name());
        Pinned { repository, digest, is_image: false }
    });
    image.into_iter().chain(archives).collect()
}

impl JobApi {
    /// Checks that the caller may read everything that a valid spec references by digest. Content
    /// that does not exist gives the same error.
    pub(super) async fn check_digests(&self, job: &Job, caller: &Caller) -> Result<(), JobError> {
        let users = self.keyspace.users();
        let permissions = Permissions { users: &users, principal: &caller.identity };
        let mut unproven = pinned_by(job);
        if unproven.is_empty() || permissions.reads_all_images() {
            return Ok(());
        }
        let checked = self.remove_readable(&mut unproven, permissions).await;
        if unproven.is_empty() {
            return Ok(());
        }
        // An administrator may have deployed it for the application. This reads many jobs.
        let application = job.application_name().to_owned();
        let in_use = self.with_state(caller, move |replica, permissions| {
            let scope = Scope::Application(application.clone());
            let view =
                permissions.with_visibility(|visibility| replica.view(&scope, visibility))?;
            let specs = view.jobs.values().flat_map(|stored| stored.record.specs());
            let application_specs = specs.filter(|spec| spec.application_name() == application);
            Ok(application_specs.flat_map(pinned_by).collect::<Vec<_>>())
        });
        let in_use = in_use.await?;
        let Some(Pinned { repository, digest, .. }) =
            unproven.into_iter().find(|pinned| !in_use.contains(pinned))
        else {
            return Ok(());
        };
        checked?;
        Err(JobError::Denied(format!(
            "the repository {repository:?} has no image with the digest {digest}, or none of the user's roles may read it"
        )))
    }

    /// Removes each entry that exists in its repository, if the caller may read that repository.
    async fn remove_readable(
        &self,
        pinned: &mut Vec<Pinned>,
        permissions: Permissions<'_>,
    ) -> Result<(), JobError> {
        let client = self.own_client().await?;
        let ca = self.registry_ca.as_deref();
        let registry = Registry::discover_with_ca(&client, "", ca).await;
        let registry = registry.map_err(JobError::Invalid)?;
        for index in (0..pinned.len()).rev() {
            let Pinned { repository, digest, is_image } = &pinned[index];
            if !permissions.may_read_repository(repository) {
                continue;
            }
            let repository = registry.repository(repository).map_err(JobError::Invalid)?;
            let is_owned = if *is_image {
                repository.owns_manifest(digest).await
            } else {
                repository.owns_blob(digest).await
            };
            if is_owned.map_err(JobError::Invalid)? {
                pinned.remove(index);
            }
        }
        Ok(())
    }
}
