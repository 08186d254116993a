//! Copies the images that Docker's containers run to the cluster's registry.

use super::Adoption;
use super::protocol::{Agent, Request};
use crate::CliResult;
use crate::job::compose::{build, find_registry};
use crate::job::follow::Application;
use ring::digest::{SHA256, digest};
use synod_adoption::{Image, UNCHANGED, compose_up};
use synod_cli_base::note;
use synod_formats::format_bytes;
use synod_jobs_records::{JobSnapshot, Registry, SavedImage};
use synod_oci::Digest;
use synod_s3_client::inventory::Provenance;
use tempfile::TempDir;

/// Returns whether its digests show that a stored image is Docker's. Depending on Docker's kind of store, an
/// ID is the digest of an index, a manifest or a configuration.
fn has_id(registry: &Registry, stored: &Digest, image: &Image) -> bool {
    let has_config = |(config, _): (Vec<u8>, _)| {
        Digest::from_sha256(digest(&SHA256, &config).as_ref()).to_string() == image.id
    };
    stored.to_string() == image.id
        || image.manifest.as_ref() == Some(stored)
        || registry.manifest(stored).is_ok_and(has_config)
}

/// Fetches the image that containers run. Its files last as long as the directory.
fn fetch(agent: &mut Agent, image: &Image, project: &str) -> CliResult<(SavedImage, TempDir)> {
    let scratch = build::scratch()?;
    let request = Request::SaveImage(image.clone());
    let default = agent.receive(&request, |saved| SavedImage::unpack(saved, scratch.path()));

    let saved = default.and_then(|default| match &image.manifest {
        Some(manifest) => SavedImage::find(scratch.path(), manifest)?
            .ok_or_else(|| "Docker has replaced it since the containers were created".to_owned()),
        None => Ok(default),
    });
    let saved = saved.map_err(|reason| {
        format!(
            "{UNCHANGED}: cannot copy the image {}: {reason}. If it was rebuilt or removed, run {} first",
            image.name,
            compose_up(project)
        )
    })?;
    Ok((saved, scratch))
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
        for (name, image) in &self.inventory.images {
            let stored = registry.find_copy(name)?;
            if stored.as_ref().is_some_and(|stored| has_id(&registry, stored, image)) {
                continue;
            }

            // Docker's image may be an older version of another application's database.
            let user = other_user(&registry, &view, application, name);
            if let Some((stored, user)) = stored.zip(user).filter(|_| !self.deploy.take_over) {
                // A copy has a manifest of its own, and containerd's store does not tell the configuration.
                if image.manifest.is_some() {
                    let (saved, _scratch) = fetch(&mut self.agent, image, application)?;
                    let config = saved.config()?;
                    if registry.manifest(&stored).is_ok_and(|(own, _)| own == config) {
                        continue;
                    }
                }

                return Err(format!(
                    "{UNCHANGED}: the cluster has another image called {name}, which {user} uses. Give Docker's image a name of its own with `docker tag`, put that into the file, and run {}; or pass --take-over to replace the cluster's image",
                    compose_up(application)
                ));
            }
            missing.push((name, image));
        }

        for (name, image) in missing {
            if self.deploy.compose.dry_run {
                note(&format!("image {name} would be copied from Docker"));
                continue;
            }

            note(&format!("copying image {name} from Docker"));
            let (saved, _scratch) = fetch(&mut self.agent, image, application)?;
            let progress = |size| note(&format!("{name}: uploading {}", format_bytes(size)));
            let pushed = registry.push_unpacked(name, &Provenance::Pushed, &saved, &progress);
            self.runtime.block_on(pushed)?;
        }
        Ok(())
    }
}
