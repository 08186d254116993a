//! Finds an application's images in the cluster's registry, builds its own, and pulls the rest.

pub(super) mod promoted;
mod team;

use super::builder::{Builder, Outcome};
use super::{build, logins};
use crate::CliResult;
use crate::client::ConnectArgs;
use crate::job::{DeployArgs, with_timeout};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use synod_cli_base::{note, printable};
use synod_compose::{ImageSource, Project, Service};
use synod_formats::format_bytes;
use synod_jobs_client::JobClient;
use synod_jobs_images::Registry;
use synod_jobs_records::JobSnapshot;
use synod_oci::Digest;
use synod_s3_client::PullEvent;

/// When to copy an image from the registry that its name refers to.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub(in crate::job) enum PullPolicy {
    Always,
    Missing,
    Never,
}

const NEEDS_RIGHT_TO_PULL: &str =
    "pulling needs access to the whole registry: push the image instead";

const NOT_BUILT: &str = "not in the cluster's registry, and not built. If the image of this name in \
    its own registry is yours, pass --no-build to pull it";

/// The images that the cluster lacks.
pub(super) struct Missing {
    pub names: Vec<String>,
    /// Instructions for pushing the images. `None` if a dry run found that all of them would be
    /// pulled.
    pub advice: Option<String>,
}

/// Pins each service's image to its digest, and adds the volumes that the image declares, which may
/// add findings. A dry run pulls and builds nothing, and leaves the images that would change without a digest.
pub(super) async fn pin(
    deploy: &DeployArgs,
    jobs: &JobClient,
    view: &JobSnapshot,
    project: &mut Project,
) -> CliResult<Missing> {
    if !with_timeout(&deploy.connect, jobs.reads_all_images()).await? {
        return team::pin(deploy, jobs, view, project).await;
    }
    let args = &deploy.compose;
    let policy = deploy.pull;
    let timeout = deploy.connect.time_limit();
    let registry = discover(jobs, timeout).await?;
    let architectures = architectures(view);
    let mut builder = Builder::new(deploy, &architectures);
    let mut names = Vec::new();
    let mut reasons = Vec::new();
    let mut commands = Vec::new();
    let mut outdated = BTreeSet::new();
    for (name, source) in project.images(&build::read_dockerfile) {
        let mut digest = find_copy(&registry, &name, timeout).await?;
        let is_user = |service: &&Service| service.job.image.iter().any(|one| one.name == name);
        let always = project.services.iter().filter(is_user).any(|service| service.pulls_always);
        let may_pull = match policy {
            // The name of an image that the file builds may be a stranger's in a public registry.
            None if source == ImageSource::BuildOrRegistry => args.no_build || always,
            None => source == ImageSource::Registry,
            Some(policy) => policy != PullPolicy::Never && source != ImageSource::Build,
        };
        let origin = registry.origin_host(&name)?.filter(|_| may_pull);
        let refreshes = policy.map_or(always, |policy| policy == PullPolicy::Always);
        let mut failure = None;

        let is_supplied = project.supplied_images.contains_key(&name);
        let mut is_built = is_supplied && (digest.is_some() || args.dry_run);
        if let Some(settings) = project.build_of(&name).filter(|_| !args.no_build && !is_built) {
            let outcome = builder.provide(&registry, project, (&name, &name), settings).await;
            let is_pull_asked = policy == Some(PullPolicy::Always) && origin.is_some();
            // With an engine at hand, only a mistake in the file can prevent the build.
            let must_build = || {
                args.forces_builds() || source == ImageSource::Build && builder.engine().is_some()
            };

            match outcome.map_err(|reason| format!("nothing was deployed: {name}: {reason}"))? {
                Outcome::Stored(built) => {
                    digest = Some(built);
                    is_built = true;
                }
                Outcome::Planned { is_new } => {
                    outdated.extend(is_new.then(|| name.clone()));
                    is_built = true;
                }
                Outcome::Impossible { reason, .. } if must_build() => {
                    return Err(format!("nothing was deployed: {reason}"));
                }
                Outcome::Impossible { reason, is_outdated: true } if !is_pull_asked => {
                    return Err(format!(
                        "nothing was deployed: {reason}, and the cluster's image is not known to match these inputs; to deploy that image anyway, pass --no-build"
                    ));
                }
                Outcome::Impossible { reason, .. } if digest.is_some() => note(&format!(
                    "warning: {reason}; using the image that was pushed or pulled, which may not match the source here"
                )),
                Outcome::Impossible { reason, .. } => note(&reason),
            }
        }

        if !is_built && (digest.is_none() || refreshes && origin.is_some()) {
            match origin {
                None if source == ImageSource::BuildOrRegistry && policy.is_none() => {
                    failure = Some(NOT_BUILT.to_owned());
                }
                None => failure = Some("not in the cluster's registry".to_owned()),
                Some(host) if args.dry_run && digest.is_none() => {
                    note(&format!("{name} would be pulled from {host}"))
                }
                Some(host) => {
                    match pull(&registry, &name, &host, &architectures, args.dry_run).await {
                        Ok(newest) if args.dry_run => {
                            outdated.extend((digest != Some(newest)).then(|| name.clone()));
                        }
                        Ok(pulled) => digest = Some(pulled),
                        Err(error) if digest.is_some() => {
                            return Err(printable(&format!(
                                "nothing was deployed: {name}: {error}; to deploy the cluster's copy, which may be older, pass `--pull missing`"
                            )));
                        }
                        Err(error) => failure = Some(error),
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
    keep_team_names(&registry, project, view, &outdated);

    // In a dry run, the cluster may lack a supplied image.
    let mut declared = project.supplied_images.clone();
    declared.extend(declared_volumes(&registry, project, timeout).await?);
    synod_compose::add_image_volumes(project, &declared, view);
    unpin(project, &outdated);
    let advice = (!reasons.is_empty()).then(|| missing_advice(&registry, &reasons, &commands));
    Ok(Missing { names, advice })
}

/// Takes the digests from the images that the real run replaces, so that the plan treats them as new code.
fn unpin(project: &mut Project, outdated: &BTreeSet<String>) {
    let images = project.services.iter_mut().filter_map(|service| service.job.image.as_mut());
    for image in images.filter(|image| outdated.contains(&image.name)) {
        image.digest = None;
    }
}

fn missing_advice(registry: &Registry, reasons: &[String], commands: &[String]) -> String {
    format!(
        "images are missing:\n  {}\nto push them:\n  export $(synod object key)\n  \
         echo $AWS_SECRET_ACCESS_KEY | docker login --username $AWS_ACCESS_KEY_ID \
         --password-stdin {}\n  {}",
        reasons.join("\n  "),
        registry.address(),
        commands.join("\n  ")
    )
}

/// Returns the digest of a single service's image, which is pulled if the policy asks for that.
/// Returns `None` to leave the lookup, and its errors, to the node.
pub(in crate::job) async fn find_or_pull(
    connect: &ConnectArgs,
    jobs: &JobClient,
    view: &JobSnapshot,
    name: &str,
    policy: PullPolicy,
) -> CliResult<Option<Digest>> {
    let timeout = connect.time_limit();
    let always = policy == PullPolicy::Always;
    let look_up = async {
        if !with_timeout(connect, jobs.reads_all_images()).await? {
            return Err(NEEDS_RIGHT_TO_PULL.to_owned());
        }
        let registry = discover(jobs, timeout).await?;
        Ok((find_copy(&registry, name, timeout).await?, registry))
    };
    let (copy, registry) = match look_up.await {
        Err(error) if always => return Err(error),
        Err(_) => return Ok(None),
        Ok(found) => found,
    };
    let is_wanted = always || policy == PullPolicy::Missing && copy.is_none();
    let Some(host) = registry.origin_host(name)?.filter(|_| is_wanted) else { return Ok(copy) };
    let error = match pull(&registry, name, &host, &architectures(view), false).await {
        Ok(digest) => return Ok(Some(digest)),
        Err(error) => printable(&format!("{name}: {error}")),
    };
    let push = push_commands(name, ImageSource::Local, &registry.push_target(name)?).join("\n  ");
    Err(format!("{error}\nif the image is on this machine, push it:\n  {push}"))
}

fn timed_out(timeout: Duration) -> String {
    format!("the cluster's registry did not answer within {} s", timeout.as_secs())
}

pub(in crate::job) async fn discover(jobs: &JobClient, timeout: Duration) -> CliResult<Registry> {
    let registry = tokio::time::timeout(timeout, Registry::discover(&jobs.client(), "")).await;
    registry.map_err(|_| timed_out(timeout))?
}

async fn find_copy(
    registry: &Registry,
    name: &str,
    timeout: Duration,
) -> CliResult<Option<Digest>> {
    let registry = registry.clone();
    let name = name.to_owned();
    let found = synod_task::spawn_blocking(move || registry.find_copy(&name));
    let found = tokio::time::timeout(timeout, found).await.map_err(|_| timed_out(timeout))?;
    found.map_err(|e| e.to_string())?
}

/// Returns the digest of the cluster's copy. A dry run returns the digest that the copy would have.
async fn pull(
    registry: &Registry,
    name: &str,
    host: &str,
    architectures: &[String],
    is_dry_run: bool,
) -> CliResult<Digest> {
    note(&match is_dry_run {
        true => format!("{name} would be pulled from {host}"),
        false => format!("pulling {name} from {host}"),
    });
    let progress = |event: PullEvent<'_>| note(&describe_pull(name, event));
    let login = logins::find(host).unwrap_or_else(|reason| {
        note(&format!("pulling without a login: {reason}"));
        None
    });
    let pulled = registry.pull(name, architectures, login, is_dry_run, &progress).await;
    pulled.map_err(|error| format!("cannot pull the image: {error}"))
}

/// Spares a service an update only because its team has stored the same image under another name.
fn keep_team_names(
    registry: &Registry,
    project: &mut Project,
    view: &JobSnapshot,
    outdated: &BTreeSet<String>,
) {
    for Service { job, .. } in &mut project.services {
        let stored = view.jobs.get(&job.name).and_then(|stored| stored.record.job.image.as_ref());
        if let (Some(image), Some(stored)) = (&mut job.image, stored)
            && image.digest == stored.digest
            && !outdated.contains(&image.name)
            && registry.name_in(&project.name, &image.name).is_ok_and(|own| own == stored.name)
        {
            image.name.clone_from(&stored.name);
        }
    }
}

/// Returns the `VOLUME` paths of each pinned image, by image name.
async fn declared_volumes(
    registry: &Registry,
    project: &Project,
    timeout: Duration,
) -> CliResult<BTreeMap<String, Vec<String>>> {
    let mut declared = BTreeMap::new();
    for service in &project.services {
        let Some(image) = &service.job.image else { continue };
        if image.digest.is_none() || declared.contains_key(&image.name) {
            continue;
        }
        let reader = registry.clone();
        let wanted = image.clone();
        let read = synod_task::spawn_blocking(move || reader.volumes(&wanted));
        let failure =
            |reason: &str| format!("cannot read the VOLUME paths of {}: {reason}", image.name);
        let read = tokio::time::timeout(timeout, read).await;
        let read = read.map_err(|_| failure("the cluster's registry did not answer in time"))?;
        match read.map_err(|e| e.to_string())? {
            Ok(paths) => {
                declared.insert(image.name.clone(), paths);
            }
            Err(error) => return Err(format!("nothing was deployed: {}", failure(&error))),
        }
    }
    Ok(declared)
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
    let [name, target] = [name, target].map(|image| synod_advice::quote(image, "IMAGE"));
    let obtain = match source {
        ImageSource::Registry => Some(format!("docker pull {name}")),
        ImageSource::Build | ImageSource::BuildOrRegistry => {
            Some("docker compose build".to_owned())
        }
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
