//! Looks images up in the cluster's registry.

use std::path::Path;
use synod_client::Client;
use synod_jobs::{Job, JobError, PinnedImage};
use synod_jobs_images::Registry;

/// Pins the job's image to its current digest, unless it is already pinned. All tasks then run the
/// same image even if the tag moves. `ca` is a file with the registry's certificate authority.
pub(crate) async fn pin_image(
    client: &Client,
    mut job: Job,
    ca: Option<&Path>,
) -> Result<Job, JobError> {
    let Some(PinnedImage { name, digest: None }) =
        job.image.take_if(|image| image.digest.is_none())
    else {
        return Ok(job);
    };
    let registry = Registry::discover_with_ca(client, "", ca).await.map_err(JobError::Invalid)?;
    let reference = name.clone();
    let digest = synod_task::spawn_blocking(move || registry.resolve(&reference)).await;
    let digest = digest.map_err(|e| e.to_string()).and_then(|found| found);
    job.image = Some(PinnedImage { name, digest: Some(digest.map_err(JobError::Invalid)?) });
    Ok(job)
}

/// Returns the paths that an image declares with `VOLUME`.
pub(crate) async fn image_volumes(
    client: &Client,
    image: PinnedImage,
    ca: Option<&Path>,
) -> Result<Vec<String>, JobError> {
    let registry = Registry::discover_with_ca(client, "", ca).await.map_err(JobError::Invalid)?;
    let paths = synod_task::spawn_blocking(move || registry.volumes(&image)).await;
    paths.map_err(|e| e.to_string()).and_then(|found| found).map_err(JobError::Invalid)
}
