//! The data that a deployment stores besides jobs and images: mount contents, secrets and routes.

use super::with_timeout;
use crate::CliResult;
use crate::client::{ConnectArgs, routes};
use std::collections::BTreeMap;
use std::io::Read;
use std::path::Path;
use synod_client::{Client, Error, SessionOptions};
use synod_compose::{Project, Service, Source, Upload};
use synod_jobs::{Archive, JobError, JobSnapshot, Registry};
use synod_jobs_placement::format_bytes;
use synod_supervisor::note;

/// Maximum size of a secret or config in bytes. Equals the size limit of the cluster's files.
const FILE_BYTES_MAX: u64 = 256 << 10;
const SESSION_NAME: &str = "synod deploy";

/// The data that the cluster does not have yet.
#[derive(Default)]
pub(super) struct Pending {
    /// Archives, by fingerprint.
    archives: BTreeMap<String, Archive>,
    /// New values of secrets, by the name of their file.
    secrets: BTreeMap<String, Vec<u8>>,
    /// The services that have left the file, and whose routes their successors may take.
    removed: Vec<String>,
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

async fn check_route(
    client: &Client,
    service: &Service,
    route: &str,
    removed: &[String],
) -> CliResult {
    if service.wants_certificates {
        synod_proxy::certificate_key(route)?;
    }
    routes::check_route(client, route, &service.job.name, removed).await.map(drop)
}

impl Pending {
    /// Compares the local files with the cluster, and completes the jobs. It changes nothing in the
    /// cluster. Anything that cannot be deployed is added to the project's refusals.
    pub async fn find(
        connect: &ConnectArgs,
        client: &Client,
        view: &JobSnapshot,
        project: &mut Project,
    ) -> CliResult<Pending> {
        let mut pending = Pending {
            removed: synod_compose::removed_services(project, view),
            ..Pending::default()
        };
        project.carry_over(view);
        for service in &mut project.services {
            let service_path = format!("services.{}", service.name);
            match service.job.clone().with_zone_rules() {
                Ok(job) => service.job = job,
                Err(error) => project.findings.refuse(&service_path, error),
            }
            for upload in std::mem::take(&mut service.uploads) {
                match pack(&upload) {
                    Ok(archive) => pending.add_archive(service, &upload.path, archive, view),
                    Err(error) => {
                        let advice = match upload.access {
                            None => {
                                "; to use a directory on a node instead, list it under the top-level `x-synod.host_paths`"
                            }
                            Some(_) => "",
                        };
                        project
                            .findings
                            .refuse(&service_path, format!("{}: {error}{advice}", upload.path))
                    }
                }
            }
            for route in &service.routes {
                if let Err(error) = check_route(client, service, route, &pending.removed).await {
                    project.findings.refuse(&format!("{service_path}.x-synod.hosts"), error);
                }
            }
        }
        if !project.secrets.is_empty() {
            with_timeout(connect, pending.compare_secrets(client, project)).await?;
        }
        Ok(pending)
    }

    fn add_archive(
        &mut self,
        service: &mut Service,
        path: &str,
        archive: Archive,
        view: &JobSnapshot,
    ) {
        let fingerprint = archive.content.fingerprint.clone();
        let content = self.archives.get(&fingerprint).unwrap_or(&archive).content.clone();
        if service.set_content(path, &content, view) {
            self.archives.entry(fingerprint).or_insert(archive);
        }
    }

    /// Compares the local secrets with the stored ones. A secret that will be written keeps
    /// generation 0, so that the plan shows the services that use it as changed.
    async fn compare_secrets(
        &mut self,
        client: &Client,
        project: &mut Project,
    ) -> Result<(), JobError> {
        let session = client.open_session(SessionOptions::named(SESSION_NAME)).await?;
        for (mut name, source) in project.secrets.clone() {
            let mut advice = synod_advice::file_set_secret(&name);
            // An external name is a file of the cluster if the user can read one, and else a secret of
            // the application.
            if source.is_none()
                && !name.contains('/')
                && matches!(session.files().get(&name).await, Ok(None) | Err(Error::Refused(_)))
            {
                advice = synod_advice::secret_set(&name);
                let own = synod_compose::secret_file(&project.name, &name);
                project.replace_file(&name, &own);
                name = own;
            }
            let mut refuse =
                |error: String| project.findings.refuse("secrets", format!("{name}: {error}"));
            match (session.files().get(&name).await, source.as_ref().map(read_limited).transpose())
            {
                (Err(e), _) => refuse(e.to_string()),
                (_, Err(error)) => refuse(error),
                (Ok(None), Ok(None)) => {
                    refuse(format!(
                        "declared as external, but not found in the cluster; create it with {advice}"
                    ));
                }
                (Ok(stored), Ok(Some(value)))
                    if stored.as_ref().is_none_or(|stored| stored.contents != value) =>
                {
                    self.secrets.insert(name, value);
                }
                (Ok(stored), Ok(_)) => {
                    project.set_generation(&name, stored.map_or(0, |stored| stored.generation));
                }
            }
        }
        Ok(session.close().await?)
    }

    /// Stores the archives, secrets and routes, and records the secrets' new generations in the
    /// jobs.
    pub async fn store(
        self,
        connect: &ConnectArgs,
        client: &Client,
        project: &mut Project,
    ) -> CliResult {
        if !self.archives.is_empty() {
            let registry = Registry::discover(client, "").await?;
            let bytes = self.archives.values().map(|archive| archive.content.size).sum();
            note(&format!("uploading {} of mounted files", format_bytes(bytes)));
            for archive in self.archives.values() {
                registry.upload_content(&project.name, archive).await?;
            }
        }
        if !self.secrets.is_empty() {
            with_timeout(connect, write_secrets(client, self.secrets, project)).await?;
        }
        for service in &project.services {
            for route in &service.routes {
                routes::claim_route(client, route, &service.job.name, &self.removed).await?;
                if service.wants_certificates {
                    routes::certificates::request(client, route).await?;
                }
            }
        }
        Ok(())
    }
}

async fn write_secrets(
    client: &Client,
    secrets: BTreeMap<String, Vec<u8>>,
    project: &mut Project,
) -> Result<(), JobError> {
    let session = client.open_session(SessionOptions::named(SESSION_NAME)).await?;
    for (name, value) in secrets {
        let (generation, is_sealed) = session.files().set_secret(&name, value).await?;
        if !is_sealed {
            note(&format!(
                "{name} is stored in clear text, because sealing (encryption of secrets) is not enabled"
            ));
        }
        project.set_generation(&name, generation);
    }
    Ok(session.close().await?)
}
