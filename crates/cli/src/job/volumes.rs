//! Warns about images that expect persistent volumes, which Synod does not have.

use crate::client::ConnectArgs;
use std::time::Duration;
use synod_jobs::{Job, JobClient};
use synod_jobs_containers::Registry;
use synod_supervisor::{note, printable};

/// Maximum number of paths listed in a warning.
const PATHS_SHOWN: usize = 5;

/// Warns if the job's image declares a `VOLUME`. It never fails: an image that cannot be read is
/// reported when the job is submitted or started.
pub(super) async fn warn(connect: &ConnectArgs, jobs: &JobClient, job: &Job) {
    let Some(image) = &job.image else { return };
    let read = async {
        let registry = Registry::discover(&jobs.client(), "").await.ok()?;
        let image = image.clone();
        tokio::task::spawn_blocking(move || registry.volumes(&image)).await.ok()?.ok()
    };
    let paths = tokio::time::timeout(Duration::from_secs(connect.timeout), read).await;
    if let Some(text) = warning(&image.name, &paths.ok().flatten().unwrap_or_default()) {
        note(&text);
    }
}

fn warning(image: &str, paths: &[String]) -> Option<String> {
    if paths.is_empty() {
        return None;
    }
    let shown = paths[..paths.len().min(PATHS_SHOWN)].join(", ");
    let more = match paths.len().saturating_sub(PATHS_SHOWN) {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    Some(printable(&format!(
        "warning: image {image} declares VOLUME {shown}{more}, but Synod has no persistent volumes: \
         all data there is lost each time a task restarts, is updated or moves"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_warning_names_paths_and_data_loss() {
        assert_eq!(warning("web:1", &[]), None);
        let text = warning("postgres:17", &["/var/lib/data".into()]).expect("a warning");
        assert!(text.contains("postgres:17 declares VOLUME /var/lib/data,"), "{text}");
        assert!(text.contains("lost each time a task restarts"), "{text}");
        let many: Vec<String> = (0..7).map(|number| format!("/{number}")).collect();
        assert!(warning("a", &many).is_some_and(|text| text.contains("/4 and 2 more")));
    }
}
