//! Warns about data that is not stored on a volume.

use crate::client::ConnectArgs;
use std::path::Path;
use synod_cli_base::{note, printable};
use synod_jobs_client::JobClient;
use synod_jobs_records::{Job, Registry};

/// Maximum number of paths listed in a warning.
const PATHS_SHOWN: usize = 5;

/// Warns if the job's image declares a `VOLUME` that no volume covers. It never fails: an image that
/// cannot be read is reported when the job is submitted or started.
pub(super) async fn warn_of_unmounted_volumes(connect: &ConnectArgs, jobs: &JobClient, job: &Job) {
    let Some(image) = &job.image else { return };
    let read = async {
        let registry = Registry::discover(&jobs.client(), "").await.ok()?;
        let image = image.clone();
        synod_task::spawn_blocking(move || registry.volumes(&image)).await.ok()?.ok()
    };
    let paths = tokio::time::timeout(connect.time_limit(), read).await;
    let mut paths = paths.ok().flatten().unwrap_or_default();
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
