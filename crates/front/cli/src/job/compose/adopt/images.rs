//! Copies the images that Docker's containers run to the cluster's registry.

use super::protocol::Request;
use super::{Adoption, UNCHANGED};
use crate::CliResult;
use crate::job::compose::{build, find_registry};
use crate::job::follow::Application;
use ring::digest::{SHA256, digest};
use synod_cli_base::note;
use synod_jobs_placement::format_bytes;
use synod_jobs_records::{JobSnapshot, Registry};
use synod_oci::Digest;
use synod_s3_client::inventory::Provenance;

/// Returns whether a stored image is the one with this ID. Depending on Docker's kind of store, that
/// is the digest of the manifest or of the configuration.
fn has_id(registry: &Registry, stored: &Digest, id: &str) -> bool {
    let has_config = |(config, _): (Vec<u8>, _)| {
        Digest::from_sha256(digest(&SHA256, &config).as_ref()).to_string() == id
    };
    stored.to_string() == id || registry.manifest(stored).is_ok_and(has_config)
}

/// Returns a job of another application whose next deployment would get a new image of this name.
fn other_user<'a>(
    registry: &Registry,
    view: &'a JobSnapshot,
    application: &str,
    name: &str,
) -> Option<&'a str> {
    let mut jobs = view.jobs.values().map(|stored| &stored.record.job);
    let stored_name = registry.stored_name(name);
    let user = jobs.find(|job| {
        let has_name =
            job.image.iter().any(|image| registry.stored_name(&image.name) == stored_name);
        has_name && job.is_lasting() && job.application_name() != application
    });
    user.map(|job| job.name.as_str())
}

impl Adoption<'_> {
    pub(super) fn copy_images(&mut self) -> CliResult {
        let Application { connect, jobs, name: application } = self.application;
        let registry = self.runtime.block_on(find_registry(jobs, connect.time_limit()))?;
        let view = self.view()?;

        let mut missing = Vec::new();
        for (name, id) in &self.inventory.images {
            let stored = registry.find_copy(name)?;
            if stored.as_ref().is_some_and(|stored| has_id(&registry, stored, id)) {
                continue;
            }

            // Docker's image may be an older version of another application's database.
            let user = stored.and_then(|_| other_user(&registry, &view, application, name));
            if let Some(user) = user.filter(|_| !self.deploy.take_over) {
                return Err(format!(
                    "{UNCHANGED}: the cluster has another image called {name}, which {user} uses. Give Docker's image a name of its own with `docker tag`, put that into the file, and run `docker compose up --detach`; or pass --take-over to replace the cluster's image"
                ));
            }
            missing.push((name, id));
        }

        for (name, id) in missing {
            if self.deploy.compose.dry_run {
                note(&format!("image {name} would be copied from Docker"));
                continue;
            }

            note(&format!("copying image {name} from Docker"));
            let scratch = build::scratch()?;
            let progress = |size| note(&format!("{name}: uploading {}", format_bytes(size)));
            self.agent.receive(&Request::SaveImage(id.clone()), |saved| {
                let provenance = Provenance::Pushed;
                let pushed =
                    registry.push_saved(name, &provenance, saved, scratch.path(), &progress);
                self.runtime.block_on(pushed)
            })?;
        }
        Ok(())
    }
}
