//! Volumes and the mounts of services.

use crate::findings::Section;
use crate::syntax::{boolean, scalar};
use crate::{Findings, Service};
use serde_json::Value;
use std::collections::BTreeMap;
use synod_jobs::VolumeMount;

/// Options of the short syntax that make no difference to a local volume.
const NEUTRAL_OPTIONS: [&str; 7] = ["", "rw", "z", "Z", "cached", "consistent", "delegated"];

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
            // Docker Compose keeps an anonymous volume across updates, so it needs a stable name.
            None if source.is_empty() => {
                // Its usual purpose is to preserve files of the image.
                findings.ignore(&path, format!("{target} starts empty, without the image's files"));
                let suffix = target.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
                all.push(VolumeMount { name: format!("{job_name}{suffix}"), path: target });
            }
            None => findings.refuse(&path, format!("{source} is not declared under `volumes`")),
        }
    }
    all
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
    let mut owners = BTreeMap::new();
    for service in services {
        let path = format!("{}.volumes", service.path());
        if service.job.count > 1 && !service.job.volumes.is_empty() {
            findings.refuse(&path, "replicas cannot share a volume");
        }
        for VolumeMount { name, .. } in &service.job.volumes {
            if let Some(owner) = owners.insert(name, &service.name) {
                findings.refuse(&path, format!("{owner} mounts {name}, which cannot be shared"));
            }
        }
    }
}
