//! Gives a single service the volumes that its image declares.

use super::with_timeout;
use crate::CliResult;
use crate::client::ConnectArgs;
use std::path::Path;
use synod_cli_base::{note, printable};
use synod_jobs_client::JobClient;
use synod_jobs_images::Registry;
use synod_jobs_records::{Job, JobSnapshot, PinnedImage, VolumeMount};

/// Maximum number of paths listed in a warning.
const PATHS_SHOWN: usize = 5;

/// Returns the `VOLUME` paths of an image. For a team, which cannot read the registry, a node looks them up.
async fn declared_paths(
    connect: &ConnectArgs,
    jobs: &JobClient,
    image: &PinnedImage,
) -> CliResult<Vec<String>> {
    let read = async {
        let registry = Registry::discover(&jobs.client(), "").await.ok()?;
        let image = image.clone();
        synod_task::spawn_blocking(move || registry.volumes(&image)).await.ok()?.ok()
    };
    if let Ok(Some(paths)) = tokio::time::timeout(connect.time_limit(), read).await {
        return Ok(paths);
    }

    let name = match &image.digest {
        Some(digest) if !image.name.contains('@') => format!("{}@{digest}", image.name),
        _ => image.name.clone(),
    };
    Ok(with_timeout(connect, jobs.image(&name)).await?.volumes)
}

/// Returns the volumes that a service needs for the `VOLUME` paths of its image, as under Docker Compose.
pub(super) async fn of_image(
    connect: &ConnectArgs,
    jobs: &JobClient,
    (job, view): (&Job, &JobSnapshot),
) -> CliResult<Vec<VolumeMount>> {
    let Some(image) = &job.image else { return Ok(Vec::new()) };
    let declared = declared_paths(connect, jobs, image).await?;
    let volumes = synod_compose::image_volumes_of(job, &declared, view);

    for VolumeMount { name, path, .. } in &volumes {
        // Each instance with a volume needs its own machine, so the user must ask for that explicitly.
        if job.count > 1 || job.scaling.is_some() || job.every_node {
            return Err(printable(&format!(
                "nothing was deployed: the image's VOLUME {path} would be lost at each restart. Run one \
                 instance, or a fixed number with --volume {name}:{path}; each then needs its own machine"
            )));
        }
        note(&printable(&format!(
            "the image's VOLUME {path} is kept on one node, in volume {name}"
        )));
    }
    Ok(volumes)
}

/// Warns if a batch job's image declares a `VOLUME`. It never fails: an image that cannot be read is
/// reported when the job is submitted or started.
pub(super) async fn warn_of_unmounted_volumes(connect: &ConnectArgs, jobs: &JobClient, job: &Job) {
    let Some(image) = &job.image else { return };
    let mut paths = declared_paths(connect, jobs, image).await.unwrap_or_default();
    // A volume mounted at a parent directory covers the path, because nothing else is mounted
    // there.
    paths.retain(|path| !job.volumes.iter().any(|v| Path::new(path).starts_with(&v.path)));
    if let Some(text) = warning(&image.name, &paths) {
        note(&text);
    }
}

fn warning(image: &str, paths: &[String]) -> Option<String> {
    if paths.is_empty() {
        return None;
    }
    let path_list = paths[..paths.len().min(PATHS_SHOWN)].join(", ");
    let suffix = match paths.len().saturating_sub(PATHS_SHOWN) {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    Some(printable(&format!(
        "warning: image {image} declares VOLUME {path_list}{suffix}, but no volume is mounted there: \
         all data there is lost each time a task restarts, is updated or moves. To keep it, \
         deploy a service with --volume NAME:PATH"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_warning_names_paths_and_data_loss() {
        assert_eq!(warning("web:1", &[]), None);
        let text = warning("postgres:17", &["/var/lib/data".into()]).unwrap();
        assert!(text.contains("postgres:17 declares VOLUME /var/lib/data,"), "{text}");
        assert!(text.contains("lost each time a task restarts"), "{text}");
        let paths: Vec<String> = (0..7).map(|number| format!("/{number}")).collect();
        assert!(warning("a", &paths).is_some_and(|text| text.contains("/4 and 2 more")));
    }
}
