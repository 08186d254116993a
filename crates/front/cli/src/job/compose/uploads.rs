//! Reads the local files that a deployment sends to the cluster: mounted files and secrets.

use super::directories::Streams;
use crate::CliResult;
use crate::job::follow::Application;
use base64::prelude::{BASE64_STANDARD, Engine};
use std::collections::BTreeMap;
use std::io::Read;
use std::path::Path;
use synod_cli_base::note;
use synod_compose::{Project, Service, Source, Upload};
use synod_formats::format_bytes;
use synod_jobs_client::ZoneLookup;
use synod_jobs_records::{Archive, JobSnapshot, Registry};
use synod_oci::Mount;
use synod_oci::project_files::Tree;

/// Maximum size of a secret or config in bytes. Equals the size limit of the cluster's files.
const FILE_BYTES_MAX: u64 = 256 << 10;

/// The local data of a deployment.
#[derive(Default)]
pub(super) struct Uploads {
    /// The archives that the cluster lacks, by fingerprint.
    archives: BTreeMap<String, Archive>,
    streams: Streams,
    /// The entries of the files and directories that become volumes, by their local paths.
    pub trees: BTreeMap<String, Tree>,
    /// See [`synod_jobs_records::releases::Deployment::secrets`].
    pub secrets: BTreeMap<String, Option<String>>,
}

fn read_limited(source: &Source) -> CliResult<Vec<u8>> {
    let mut bytes = Vec::new();
    match source {
        Source::Text(text) => bytes.extend_from_slice(text.as_bytes()),
        Source::File(path) => {
            let file = std::fs::File::open(path);
            let read = file.and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
            read.map_err(|e| format!("{path}: {e}"))?;
        }
    }
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(format!("a secret or config is limited to {} KiB", FILE_BYTES_MAX >> 10));
    }
    Ok(bytes)
}

fn pack(upload: &Upload) -> CliResult<Archive> {
    let packed = match (&upload.source, upload.access) {
        (Source::File(path), None) => Archive::from_path(Path::new(path)),
        (source, Some(access)) => Archive::from_bytes(&read_limited(source)?, access),
        (Source::Text(_), None) => {
            return Err(
                "a secret or config given as text needs a file owner and a file mode".into()
            );
        }
    };
    packed.map_err(|e| e.to_string())
}

impl Uploads {
    /// Reads the local files, and completes the jobs. Anything that cannot be deployed is added to the
    /// project's refusals.
    pub fn read(view: &JobSnapshot, project: &mut Project) -> Uploads {
        project.carry_over(view);
        let mut uploads = Uploads { streams: Streams::select(project, view), ..Uploads::default() };
        for service in &mut project.services {
            let service_path = format!("services.{}", service.name);
            if let Err(error) = service.job.clone().with_zone_rules() {
                project.findings.refuse(&service_path, error);
            }
            for upload in std::mem::take(&mut service.uploads) {
                match pack(&upload).and_then(|it| uploads.add_archive(service, &upload, it, view)) {
                    Ok(()) => {}
                    Err(error) => {
                        let advice = match upload.access {
                            None => {
                                "; to use a directory on a node instead, list it under the top-level `x-synod.host_paths`"
                            }
                            Some(_) => "",
                        };
                        let reason = format!("{}: {error}{advice}", upload.path);
                        project.findings.refuse(&service_path, reason)
                    }
                }
            }
        }
        for (name, source) in &project.secrets {
            match source
                .as_ref()
                .map(|one| Ok(BASE64_STANDARD.encode(read_limited(one)?)))
                .transpose()
            {
                CliResult::Ok(value) => drop(uploads.secrets.insert(name.clone(), value)),
                Err(error) => project.findings.refuse("secrets", format!("{name}: {error}")),
            }
        }
        uploads
    }

    fn add_archive(
        &mut self,
        service: &mut Service,
        Upload { path, source, .. }: &Upload,
        archive: Archive,
        view: &JobSnapshot,
    ) -> CliResult {
        if let Some(files) = service.job.mount_at(path).and_then(Mount::project_files)
            && let Source::File(source) = source
            && !self.trees.contains_key(source)
        {
            let tree = Archive::read_tree(&archive.bytes[..], files.file.as_deref());
            self.trees.insert(source.clone(), tree.map_err(|e| e.to_string())?);
        }

        let fingerprint = archive.content.fingerprint.clone();
        let content = self.archives.get(&fingerprint).unwrap_or(&archive).content.clone();
        if service.set_content(path, &content, view) {
            self.archives.entry(fingerprint).or_insert(archive);
        }
        Ok(())
    }

    /// Stores the archives in the cluster's registry, and fills the volumes of large directories.
    pub async fn store(&self, application: Application<'_>, project: &Project) -> CliResult {
        // A volume that keeps its files needs no archive.
        let isolations = project.selected().flat_map(|service| &service.job.isolation);
        let mounts = isolations.flat_map(|isolation| &isolation.container.mounts);
        let used = Vec::from_iter(mounts.filter_map(Mount::content));
        let archives =
            Vec::from_iter(self.archives.values().filter(|it| used.contains(&&it.content)));

        if !archives.is_empty() {
            let registry = Registry::discover(&application.jobs.client(), "").await?;
            let bytes = archives.iter().map(|archive| archive.content.size).sum();
            note(&format!("uploading {} of mounted files", format_bytes(bytes)));
            for archive in archives {
                registry.upload_content(application.name, archive).await?;
            }
        }
        self.streams.run(application, project).await
    }
}
