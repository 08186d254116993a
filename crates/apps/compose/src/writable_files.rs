//! Writable bind mounts of single files that become no volume.
//!
//! Many files lack `:ro` although nothing writes to them. A volume that several instances share puts them
//! all on one machine, which is too high a price for a configuration file. Such a file is read-only
//! instead, so that a write fails and is not lost.

use crate::bind_mounts::{Bind, PORTABLE};
use crate::{Findings, PathKind, Service};
use synod_oci::{Content, Mount, MountSource};

/// The entrypoints of the official database images only read the files here.
const INIT_SCRIPTS: &str = "/docker-entrypoint-initdb.d/";

fn writable_files(service: &Service) -> impl Iterator<Item = &Bind> {
    service.binds.iter().filter(|bind| bind.kind == PathKind::File && !bind.read_only)
}

/// Returns 0, 1, or more than 1 for the instances of a service that run at the same time.
fn instances(Service { job, .. }: &Service) -> u32 {
    match job.is_service {
        true if job.every_node || job.scaling.is_some() => 2,
        true => job.count,
        false => 0,
    }
}

fn is_shared_configuration(services: &[Service], source: &str) -> bool {
    let mut writers = 0_u32;
    for service in services {
        let binds = Vec::from_iter(writable_files(service).filter(|bind| bind.source == source));
        if !binds.iter().all(|bind| Mount::is_configuration_path(&bind.target)) {
            return false;
        }
        if !binds.is_empty() {
            writers = writers.saturating_add(instances(service));
        }
    }
    writers > 1
}

fn make_read_only(service: &mut Service, target: &str) {
    service.job.volumes.retain(|volume| volume.path != target);
    for bind in service.binds.iter_mut().filter(|bind| bind.target == target) {
        bind.read_only = true;
    }

    let mounts = service.isolation().container.mounts.iter_mut();
    for mount in mounts.filter(|mount| mount.path == target) {
        mount.read_only = true;
        mount.source = MountSource::Content(Content::default());
    }
}

/// Runs after it is known which services are one-off jobs.
pub(crate) fn resolve(services: &mut [Service], findings: &mut Findings) {
    let mut read_only = Vec::new();
    for (index, service) in services.iter().enumerate() {
        let path = format!("{}.volumes", service.path());
        for Bind { source, target, .. } in writable_files(service) {
            if PORTABLE.contains(&source.as_str()) || target.starts_with(INIT_SCRIPTS) {
                read_only.push((index, target.clone()));
            } else if is_shared_configuration(services, source) {
                let message = format!(
                    "{target} is the configuration of several instances, so it is read-only; if they \
                     must write to it, mount its directory"
                );
                findings.ignore(&path, message);
                read_only.push((index, target.clone()));
            } else if service.job.every_node {
                let message = format!(
                    "the instances of a global service cannot share what they write to {target}: add `:ro`"
                );
                findings.refuse(&path, message);
            }
        }
    }

    for (index, target) in read_only {
        make_read_only(&mut services[index], &target);
    }
}
