//! Finds an application's images in the cluster's registry, builds its own, and pulls the rest.

use super::{ComposeArgs, build, logins};
use crate::CliResult;
use crate::client::ConnectArgs;
use crate::job::with_timeout;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use synod_compose::{Build, ImageSource, Project};
use synod_jobs::{JobClient, JobSnapshot};
use synod_jobs_containers::PullEvent;
use synod_jobs_containers::Registry;
use synod_jobs_placement::format_bytes;
use synod_supervisor::{note, printable};

/// The images that the cluster lacks.
pub(super) struct Missing {
    pub names: Vec<String>,
    /// Instructions for pushing the images. `None` if a dry run found that all of them would be
    /// pulled.
    pub advice: Option<String>,
}

/// Pins each service's image to its digest, and adds the volumes that the image declares, which may
/// add findings. A dry run pulls and builds nothing.
pub(super) async fn pin(
    connect: &ConnectArgs,
    jobs: &JobClient,
    view: &JobSnapshot,
    project: &mut Project,
    args: &ComposeArgs,
) -> CliResult<Missing> {
    if !with_timeout(connect, jobs.reads_all_images()).await? {
        return pin_through_node(connect, jobs, view, project).await;
    }
    let dry_run = args.dry_run;
    let timeout = Duration::from_secs(connect.timeout);
    let timed_out =
        |_| format!("the cluster's registry did not answer within {} s", connect.timeout);
    let client = jobs.client();
    let registry = tokio::time::timeout(timeout, Registry::discover(&client, ""));
    let registry = registry.await.map_err(timed_out)??;
    let architectures = architectures(view);
    let (mut names, mut reasons, mut commands) = (Vec::new(), Vec::new(), Vec::new());
    for (name, source) in sources(project) {
        let (finder, wanted) = (registry.clone(), name.clone());
        let found = tokio::task::spawn_blocking(move || finder.find_copy(&wanted));
        let found = tokio::time::timeout(timeout, found).await.map_err(timed_out)?;
        let mut digest = found.map_err(|e| e.to_string())??;
        let mut failure = None;
        if let Some((engine, settings)) = builder(project, &name, args) {
            if dry_run {
                note(&format!("{name} would be built with {engine}"));
            } else {
                let built = build::run(engine, &registry, &name, &settings, &architectures).await;
                digest = Some(
                    built.map_err(|reason| format!("nothing was deployed: {name}: {reason}"))?,
                );
            }
        } else if digest.is_none() {
            match registry.origin_host(&name)?.filter(|_| source == ImageSource::Registry) {
                None => failure = Some("not in the cluster's registry".to_owned()),
                Some(host) if dry_run => note(&format!("{name} would be pulled from {host}")),
                Some(host) => {
                    note(&format!("pulling {name} from {host}"));
                    let progress = |event: PullEvent<'_>| note(&describe_pull(&name, event));
                    let login = logins::find(&host).unwrap_or_else(|reason| {
                        note(&format!("pulling without a login: {reason}"));
                        None
                    });
                    match registry.pull(&name, &architectures, login, &progress).await {
                        Ok(pulled) => digest = Some(pulled),
                        Err(error) => failure = Some(format!("cannot pull the image: {error}")),
                    }
                }
            }
        }
        if let Some(failure) = failure {
            reasons.push(printable(&format!("{name}: {failure}")));
            commands.extend(push_commands(&name, source, &registry.push_target(&name)?));
        }
        let images = project.services.iter_mut().filter_map(|service| service.job.image.as_mut());
        for image in images.filter(|image| image.name == name) {
            image.digest.clone_from(&digest);
        }
        if digest.is_none() {
            names.push(name);
        }
    }
    let is_foreign = !architectures.iter().any(|arch| arch == std::env::consts::ARCH);
    let declared = declared_volumes(&registry, project, is_foreign, timeout).await?;
    synod_compose::add_image_volumes(project, &declared, view);
    let advice = (!reasons.is_empty()).then(|| {
        format!(
            "images are missing:\n  {}\nto push them:\n  export $(synod object key)\n  \
             echo $AWS_SECRET_ACCESS_KEY | docker login --username $AWS_ACCESS_KEY_ID \
             --password-stdin {}\n  {}",
            reasons.join("\n  "),
            registry.address(),
            commands.join("\n  ")
        )
    });
    Ok(Missing { names, advice })
}

/// Like [`pin`], for a user who may read only some repositories. It pulls and builds nothing.
async fn pin_through_node(
    connect: &ConnectArgs,
    jobs: &JobClient,
    view: &JobSnapshot,
    project: &mut Project,
) -> CliResult<Missing> {
    let (mut declared, mut names, mut reasons) = (BTreeMap::new(), Vec::new(), Vec::new());
    for name in sources(project).into_keys() {
        let found = with_timeout(connect, jobs.image(&name)).await;
        match found.and_then(|found| {
            found.ok_or_else(|| {
                "the node is too old to look up images: upgrade all nodes".to_owned()
            })
        }) {
            Ok(found) => {
                let images =
                    project.services.iter_mut().filter_map(|service| service.job.image.as_mut());
                for image in images.filter(|image| image.name == name) {
                    image.digest.clone_from(&found.image.digest);
                }
                declared.insert(name, found.volumes);
            }
            Err(error) => {
                reasons.push(crate::job::show::indent(&format!("{name}: {error}"), "  "));
                names.push(name);
            }
        }
    }
    synod_compose::add_image_volumes(project, &declared, view);
    let advice =
        (!names.is_empty()).then(|| format!("images are missing:\n{}", reasons.join("\n")));
    Ok(Missing { names, advice })
}

/// Returns the container engine and build settings for an image, or `None` if it should not be
/// built.
fn builder(project: &Project, name: &str, args: &ComposeArgs) -> Option<(&'static str, Build)> {
    let settings = project.services.iter().find_map(|service| {
        service.job.image.as_ref().filter(|image| image.name == name).and(service.build.clone())
    });
    let settings = settings.filter(|_| !args.no_build)?;
    let engine = build::find_engine();
    if engine.is_none() {
        note(&format!("cannot build image {name}, because neither docker nor podman is installed"));
    }
    Some((engine?, settings))
}

/// Returns the `VOLUME` paths of each pinned image, by image name. Images are read for this
/// machine's architecture. If no node has that architecture (`is_foreign`), a failure is a finding
/// instead of an error.
async fn declared_volumes(
    registry: &Registry,
    project: &mut Project,
    is_foreign: bool,
    timeout: Duration,
) -> CliResult<BTreeMap<String, Vec<String>>> {
    let mut declared = BTreeMap::new();
    for service in &project.services {
        let Some(image) = &service.job.image else { continue };
        if image.digest.is_none() || declared.contains_key(&image.name) {
            continue;
        }
        let (reader, wanted) = (registry.clone(), image.clone());
        let read = tokio::task::spawn_blocking(move || reader.volumes(&wanted));
        let failure =
            |reason: &str| format!("cannot read the VOLUME paths of {}: {reason}", image.name);
        let read = tokio::time::timeout(timeout, read).await;
        let read = read.map_err(|_| failure("the cluster's registry did not answer in time"))?;
        match read.map_err(|e| e.to_string())? {
            Ok(paths) => {
                declared.insert(image.name.clone(), paths);
            }
            Err(error) if is_foreign => {
                let message = format!(
                    "{}; list those paths in `volumes` to keep their data",
                    failure(&error)
                );
                project.findings.ignore(&format!("services.{}.image", service.name), message);
            }
            Err(error) => return Err(format!("nothing was deployed: {}", failure(&error))),
        }
    }
    Ok(declared)
}

/// Returns each image and its source. An image is pulled only if all services that use it agree.
fn sources(project: &Project) -> BTreeMap<String, ImageSource> {
    let mut sources = BTreeMap::new();
    for service in &project.services {
        let Some(image) = &service.job.image else { continue };
        let source = sources.entry(image.name.clone()).or_insert(service.source);
        if *source == ImageSource::Registry {
            *source = service.source;
        }
    }
    sources
}

/// Returns the nodes' architectures, or this machine's if there is no node yet.
fn architectures(view: &JobSnapshot) -> Vec<String> {
    let offers = view.offers.values();
    let platforms: BTreeSet<&String> =
        offers.filter_map(|offer| offer.record.attributes.get("arch")).collect();
    match platforms.is_empty() {
        true => vec![std::env::consts::ARCH.to_owned()],
        false => platforms.into_iter().cloned().collect(),
    }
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

fn describe_pull(image: &str, event: PullEvent<'_>) -> String {
    printable(&match event {
        PullEvent::Blob { size } => format!("{image}: copying {}", format_bytes(size)),
        PullEvent::Retry { reason, delay } => {
            format!("{image}: retrying in {:.1} s: {reason}", delay.as_secs_f64())
        }
        PullEvent::Mirror { address } => format!("{image}: trying the mirror {address}"),
        PullEvent::MirrorFailed { address, reason } => {
            format!("{image}: the mirror {address} failed: {reason}")
        }
    })
}
