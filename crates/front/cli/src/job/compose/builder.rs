//! Decides which of a deployment's images have to be built, and builds them.
//!
//! **Invariant**: a stored build is reused only if its tag records the same inputs.

use super::inputs::{InputReader, Inputs};
use super::{PullPolicy, build};
use crate::CliResult;
use crate::job::DeployArgs;
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use synod_cli_base::note;
use synod_compose::{Build, Project};
use synod_jobs_images::Registry;
use synod_oci::{Digest, ImageReference};
use synod_s3_records::inventory::Provenance;

/// The result for one image.
pub(super) enum Outcome {
    /// The registry has the image of these inputs.
    Stored(Digest),
    /// A dry run would build it.
    Planned {
        /// Whether the build gives another image than the registry has.
        is_new: bool,
    },
    /// This machine cannot build it.
    Impossible {
        reason: String,
        /// Whether the registry's image is an earlier build, and so no substitute.
        is_outdated: bool,
    },
}

/// The builds of one deployment.
pub(super) struct Builder<'a> {
    deploy: &'a DeployArgs,
    inputs: InputReader,
    engine: OnceCell<Option<&'static str>>,
    /// The images that the engine has built for this deployment.
    built: BTreeSet<String>,
    /// By inputs: the name and the digest of the image that this deployment has uploaded.
    uploaded: BTreeMap<Digest, (String, Digest)>,
}

/// Returns whether an image has a digest, or a tag with a number. Tags such as `main` follow commits.
fn has_version(image: &str) -> bool {
    let tag = image.rsplit('/').next().and_then(|last| last.split_once(':'));
    tag.is_some_and(|(_, tag)| tag.bytes().any(|byte| byte.is_ascii_digit()))
}

impl<'a> Builder<'a> {
    pub fn new(deploy: &'a DeployArgs, architectures: &[String]) -> Builder<'a> {
        Builder {
            deploy,
            inputs: InputReader::new(architectures),
            engine: OnceCell::new(),
            built: BTreeSet::new(),
            uploaded: BTreeMap::new(),
        }
    }

    pub fn engine(&self) -> Option<&'static str> {
        *self.engine.get_or_init(build::find_engine)
    }

    /// Makes the registry's image `target` the project's image `name`.
    pub async fn provide(
        &mut self,
        registry: &Registry,
        project: &Project,
        (name, target): (&str, &str),
        settings: &Build,
    ) -> CliResult<Outcome> {
        let (repository, tag) = registry.stored_name(target)?;
        let repository = registry.repository(&repository)?;
        let stored = repository.find_tag(&tag).await?;

        let is_outdated = match &stored {
            Some((_, Provenance::Built { .. })) => true,
            Some((digest, Provenance::Pushed)) => repository.is_own_build(digest).await?,
            Some((_, Provenance::Pulled { .. })) | None => false,
        };
        let impossible = |cause: &str| {
            let reason = format!("cannot build image {name}, because {cause}");
            Outcome::Impossible { reason, is_outdated }
        };
        let Some(inputs) = self.inputs.read(project, name) else {
            return Ok(impossible(&format!(
                "its Dockerfile or its directory {} is missing",
                settings.context
            )));
        };
        if let Err(reason) = &inputs.digest {
            note(&format!("cannot tell whether the inputs of {name} have changed: {reason}"));
        }

        if let Some((digest, provenance)) = &stored
            && self.is_current(provenance, &inputs, settings)
            && repository.has_parts_of(digest).await?
        {
            note(&format!("{name} was built from the same inputs; --build builds it again"));
            return Ok(Outcome::Stored(digest.clone()));
        }

        let Some(engine) = self.engine() else {
            return Ok(impossible("neither docker nor podman is installed"));
        };
        if self.deploy.compose.dry_run {
            let place =
                if name == target { String::new() } else { format!(", and pushed as {target}") };
            note(&format!("{name} would be built with {engine}{place}"));

            // Only an engine that has built the image before has its layers in the cache.
            let is_repeated = stored.is_some_and(|(_, provenance)| {
                self.repeats(&provenance, &inputs, settings)
                    && build::identify_base(engine, name, settings).is_some()
            });
            return Ok(Outcome::Planned { is_new: !is_repeated });
        }

        self.build_with_bases(engine, project, name)?;

        // If a file was edited meanwhile, the image may have either version of it.
        let after = self.inputs.fresh().read(project, name);
        let is_stable = after.is_some_and(|after| after.digest == inputs.digest);
        let bases = self.local_bases(&inputs, settings);
        let inputs = inputs.digest.ok().filter(|_| is_stable);
        let provenance = Provenance::Built { inputs: inputs.clone(), bases };

        // Services that share a `build` section get one image, even from an engine without a cache.
        if let Some((original, digest)) =
            inputs.as_ref().and_then(|inputs| self.uploaded.get(inputs))
        {
            registry.push_alias(target, &provenance, (original, digest)).await?;
            note(&format!("{name} has the same inputs as {original}, and shares its image"));
            return Ok(Outcome::Stored(digest.clone()));
        }

        let digest = build::upload(engine, registry, (name, target), &provenance).await?;
        self.uploaded.extend(inputs.map(|inputs| (inputs, (target.to_owned(), digest.clone()))));
        Ok(Outcome::Stored(digest))
    }

    fn is_current(&self, stored: &Provenance, inputs: &Inputs, settings: &Build) -> bool {
        let Provenance::Built { inputs: Some(recorded), bases } = stored else { return false };
        if self.deploy.compose.forces_builds() || inputs.digest.as_ref() != Ok(recorded) {
            return false;
        }
        if inputs.is_always_built && self.engine().is_some() {
            return false;
        }

        // The user may have rebuilt or pulled a base. Only an engine can ask a registry for `latest`.
        self.local_bases(inputs, settings).iter().all(|(name, now)| match now {
            Some(_) => bases.get(name) == Some(now),
            None => has_version(name) || self.engine().is_none(),
        })
    }

    /// Returns whether a build would have the stored one's inputs and bases, and may use the engine's cache.
    fn repeats(&self, stored: &Provenance, inputs: &Inputs, settings: &Build) -> bool {
        let Provenance::Built { inputs: Some(recorded), bases } = stored else { return false };
        let skips_cache = self.deploy.compose.no_cache
            || settings.options.iter().any(|option| option == "--no-cache");

        !skips_cache
            && inputs.digest.as_ref() == Ok(recorded)
            && self.local_bases(inputs, settings) == *bases
    }

    fn local_bases(&self, inputs: &Inputs, settings: &Build) -> BTreeMap<String, Option<Digest>> {
        let identify = |name: &str| build::identify_base(self.engine()?, name, settings);
        let names =
            inputs.foreign_bases.iter().filter(|name| name.parse::<ImageReference>().is_ok());
        names.map(|name| (name.clone(), identify(name))).collect()
    }

    /// Builds the bases even if the cluster has them, because the engine may have other versions or none.
    fn build_with_bases(&mut self, engine: &str, project: &Project, name: &str) -> CliResult {
        if !self.built.insert(name.to_owned()) {
            return Ok(());
        }
        let bases =
            self.inputs.read(project, name).map(|inputs| inputs.own_bases).unwrap_or_default();
        for base in &bases {
            self.build_with_bases(engine, project, base)?;
        }

        let args = &self.deploy.compose;
        let mut settings = project.build_of(name).ok_or("it has no `build` section")?.clone();
        settings.options.extend(args.no_cache.then(|| "--no-cache".to_owned()));
        // The engine would look for the project's own images in a public registry.
        if args.forces_builds() && self.deploy.pull == Some(PullPolicy::Always) && bases.is_empty()
        {
            settings.options.push("--pull".to_owned());
        }

        note(&format!("building {name} with {engine}"));
        build::run(engine, name, &settings, self.inputs.platform)
    }
}
