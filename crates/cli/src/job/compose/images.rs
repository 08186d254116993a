//! Finds an application's images in the cluster's registry.

use crate::Outcome;
use crate::client::ConnectArgs;
use std::collections::BTreeMap;
use std::time::Duration;
use synod_compose::{ImageSource, Project};
use synod_jobs::JobClient;
use synod_jobs_containers::Registry;

/// The images that the cluster lacks, and how to supply them.
pub(super) struct Missing {
    pub names: Vec<String>,
    pub advice: String,
}

/// Pins each service's image to its digest.
pub(super) async fn pin(
    connect: &ConnectArgs,
    jobs: &JobClient,
    project: &mut Project,
) -> Outcome<Missing> {
    let timeout = Duration::from_secs(connect.timeout);
    let late = |_| format!("the cluster's registry did not answer within {} s", connect.timeout);
    let client = jobs.client();
    let registry = tokio::time::timeout(timeout, Registry::discover(&client, ""));
    let registry = registry.await.map_err(late)??;
    // A service that builds an image decides its source for all that use it.
    let mut sources = BTreeMap::new();
    for service in &project.services {
        let Some(image) = &service.job.image else { continue };
        let source = sources.entry(image.name.clone()).or_insert(service.source);
        if service.source != ImageSource::Registry && *source != ImageSource::Build {
            *source = service.source;
        }
    }
    let (mut names, mut commands) = (Vec::new(), Vec::new());
    for (name, source) in sources {
        let (finder, wanted) = (registry.clone(), name.clone());
        let found = tokio::task::spawn_blocking(move || finder.find_copy(&wanted));
        let found = tokio::time::timeout(timeout, found).await.map_err(late)?;
        let digest = found.map_err(|e| e.to_string())??;
        if digest.is_none() {
            commands.extend(push_commands(&name, source, &registry.push_target(&name)?));
            names.push(name.clone());
        }
        let images = project.services.iter_mut().filter_map(|service| service.job.image.as_mut());
        for image in images.filter(|image| image.name == name) {
            image.digest.clone_from(&digest);
        }
    }
    let advice = format!(
        "the cluster's registry lacks {}. To push:\n  export $(synod object key)\n  \
         echo $AWS_SECRET_ACCESS_KEY | docker login --username $AWS_ACCESS_KEY_ID \
         --password-stdin {}\n  {}",
        names.join(", "),
        registry.address(),
        commands.join("\n  ")
    );
    Ok(Missing { names, advice })
}

fn push_commands(name: &str, source: ImageSource, target: &str) -> Vec<String> {
    let obtain = match source {
        ImageSource::Registry => Some(format!("docker pull {name}")),
        ImageSource::Build => Some("docker compose build".to_owned()),
        ImageSource::Local => None,
    };
    let push = [format!("docker tag {name} {target}"), format!("docker push {target}")];
    obtain.into_iter().chain(push).collect()
}
