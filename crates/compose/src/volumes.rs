//! Volumes and the mounts of services.

use crate::findings::Section;
use crate::syntax::{boolean, scalar};
use crate::{Findings, Project, Service};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use synod_jobs::{Job, JobSnapshot, VolumeMount};

/// Options of the short syntax that make no difference to a local volume.
const NEUTRAL_OPTIONS: [&str; 7] = ["", "rw", "z", "Z", "cached", "consistent", "delegated"];
/// The finding for `order: start-first` on a service with a volume.
pub(crate) const STOPS_FIRST: &str = "a service with a volume stops first";

/// Reads the top-level `volumes`, and returns the name of each in the cluster.
pub(crate) fn declared(
    application: &str,
    root: &mut Section,
    findings: &mut Findings,
) -> BTreeMap<String, String> {
    let mut all = BTreeMap::new();
    for (key, mut volume) in root.named("volumes", findings) {
        if volume.parse("driver", findings, scalar).is_some_and(|driver| driver != "local") {
            findings.refuse(&volume.path_of("driver"), "only `local` is supported");
        }
        if volume.take("external").is_some_and(|external| boolean(&external) != Ok(false)) {
            let message = "not supported; `name` selects a volume, and creates it if it is missing";
            findings.refuse(&volume.path_of("external"), message);
        }
        let name = volume.parse("name", findings, scalar);
        let name = name.unwrap_or_else(|| format!("{application}_{key}"));
        volume.finish(&["labels"], findings);
        all.insert(key, name);
    }
    all
}

/// Reads a service's `volumes`.
pub(crate) fn mounts(
    job_name: &str,
    service: &mut Section,
    declared: &BTreeMap<String, String>,
    findings: &mut Findings,
) -> Vec<VolumeMount> {
    let (path, mut all) = (service.path_of("volumes"), Vec::new());
    for entry in service.list("volumes") {
        let parsed = match entry {
            Value::String(text) => short_syntax(&text),
            entry => long_syntax(Section::new(path.clone(), entry, findings), findings),
        };
        let Some((source, target)) = findings.check(&path, parsed) else { continue };
        let target = target.trim_end_matches('/').to_owned();
        match declared.get(&source) {
            Some(name) => all.push(VolumeMount { name: name.clone(), path: target }),
            None if source.is_empty() => {
                // Its usual purpose is to preserve files of the image.
                findings.ignore(&path, format!("{target} starts empty, without the image's files"));
                all.push(anonymous(job_name, &target));
            }
            None => findings.refuse(&path, format!("{source} is not declared under `volumes`")),
        }
    }
    all
}

/// Docker Compose keeps an anonymous volume across updates, so it needs a stable name.
fn anonymous(job_name: &str, path: &str) -> VolumeMount {
    let suffix = path.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
    VolumeMount { name: format!("{job_name}{suffix}"), path: path.to_owned() }
}

fn is_anonymous(job: &Job, mount: &VolumeMount) -> bool {
    *mount == anonymous(&job.name, &mount.path)
}

/// Gives an anonymous volume to each `VOLUME` of an image that the file does not cover. `declared`
/// has the paths by image name. A service whose image is not listed keeps the anonymous volumes
/// that it has in `view`. The project may be deployed only if its findings still refuse nothing.
pub fn add_image_volumes(
    project: &mut Project,
    declared: &BTreeMap<String, Vec<String>>,
    view: &JobSnapshot,
) {
    for service in &mut project.services {
        let job = &service.job;
        let known = job.image.as_ref().and_then(|image| declared.get(&image.name));
        let mut paths: BTreeSet<String> = match known {
            Some(paths) => paths.iter().map(|path| absolute(path)).collect(),
            None => {
                let stored = view.jobs.get(&job.name).into_iter();
                let mounts = stored.flat_map(|stored| &stored.record.job.volumes);
                mounts.filter(|m| is_anonymous(job, m)).map(|m| m.path.clone()).collect()
            }
        };
        // A volume above the path is enough, because nothing else is mounted there.
        paths.retain(|path| !job.volumes.iter().any(|own| Path::new(path).starts_with(&own.path)));
        for path in &paths {
            add_image_volume(service, path, &mut project.findings);
        }
    }
    check_owners(&project.services, &mut project.findings);
}

/// Normalizes the path of a `VOLUME`, which may be relative or end with a slash.
fn absolute(path: &str) -> String {
    let parts: Vec<&str> = path.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
    format!("/{}", parts.join("/"))
}

fn add_image_volume(service: &mut Service, path: &str, findings: &mut Findings) {
    let (at, subject) = (service.path(), format!("the image's VOLUME {path}"));
    let job = &mut service.job;
    if !job.is_service {
        findings.ignore(&at, format!("{subject} is not kept, because the service runs once"));
        return;
    }
    // Replicas with volumes need a machine each, which should not come as a surprise.
    if job.count > 1 {
        let message = format!(
            "{subject} would be lost at each update; add `{path}` to the service's `volumes`, \
             which needs a machine for each replica, or run one replica"
        );
        findings.refuse(&at, message);
        return;
    }
    let mount = anonymous(&job.name, path);
    let name = mount.name.clone();
    job.volumes.push(mount);
    if let Err(error) = job.validate() {
        job.volumes.pop();
        let message = format!(
            "{subject} cannot get a volume ({error}); mount a named volume at or above it, as in \
             `volumes: [data:{path}]`"
        );
        findings.refuse(&at, message);
        return;
    }
    let message = format!(
        "{subject} is kept on one node in volume {name}, which starts without the image's files"
    );
    findings.ignore(&at, message);
    if !job.stop_first {
        job.stop_first = true;
        findings.ignore(&format!("{at}.deploy.update_config.order"), STOPS_FIRST);
    }
}

fn bind_error(source: &str) -> String {
    format!(
        "{source}: bind mounts are not supported; use a named volume, or copy it into the image"
    )
}

/// Parses `[SOURCE:]TARGET[:OPTIONS]` into source and target.
fn short_syntax(text: &str) -> Result<(String, String), String> {
    let (source, rest) = text.split_once(':').unwrap_or(("", text));
    let (target, options) = rest.split_once(':').unwrap_or((rest, ""));
    if source.starts_with(['.', '/', '~']) {
        return Err(bind_error(source));
    }
    match options.split(',').find(|option| !NEUTRAL_OPTIONS.contains(option)) {
        Some(option) => Err(format!("{target}: the option `{option}` is not supported")),
        None => Ok((source.to_owned(), target.to_owned())),
    }
}

fn long_syntax(mut entry: Section, findings: &mut Findings) -> Result<(String, String), String> {
    let mut text = |key: &str| entry.parse(key, findings, scalar).unwrap_or_default();
    let (kind, source, target) = (text("type"), text("source"), text("target"));
    match kind.as_str() {
        "volume" => {}
        "bind" => return Err(bind_error(&source)),
        _ => return Err(format!("{target}: only `type: volume` is supported")),
    }
    if entry.parse("read_only", findings, boolean) == Some(true) {
        return Err(format!("{target}: read-only volumes are not supported"));
    }
    entry.section("volume", findings).finish(&[], findings);
    entry.finish(&["consistency"], findings);
    Ok((source, target))
}

/// Refuses volumes that several containers would share. Each would get its own directory instead.
pub(crate) fn check_sharing(services: &[Service], findings: &mut Findings) {
    for service in services.iter().filter(|service| service.job.count > 1) {
        let (job, path) = (&service.job, format!("{}.volumes", service.path()));
        // In Docker too, each replica has its own anonymous volumes.
        if job.volumes.iter().any(|mount| !is_anonymous(job, mount)) {
            findings.refuse(&path, "replicas cannot share a volume");
        } else if !job.volumes.is_empty() {
            findings.ignore(&path, "replicas with volumes need a machine each");
        }
    }
    check_owners(services, findings);
}

/// Refuses a volume that several services mount.
fn check_owners(services: &[Service], findings: &mut Findings) {
    let mut owners = BTreeMap::new();
    for service in services {
        let path = format!("{}.volumes", service.path());
        for VolumeMount { name, .. } in &service.job.volumes {
            if let Some(owner) = owners.insert(name, &service.name) {
                findings.refuse(&path, format!("{owner} mounts {name}, which cannot be shared"));
            }
        }
    }
}
