//! A service's `build` section.

use crate::canonical::is_remote;
use crate::findings::Section;
use crate::service::{Context, assignments};
use crate::syntax::scalar;
use crate::{Dockerfile, Findings, Service, Source, Variables, files};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// The prefixes of an additional context that is a service's image, or any image.
pub(crate) const SERVICE_CONTEXT: &str = "service:";
const IMAGE_CONTEXT: &str = "docker-image://";

/// How to build an image.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Build {
    /// The absolute path of a directory, or a URL.
    pub context: String,
    /// The Dockerfile's path, if it is not the default.
    pub dockerfile: Option<String>,
    /// The Dockerfile's text, if it is inlined in the Compose file.
    pub dockerfile_inline: Option<String>,
    /// The build arguments.
    pub args: Variables,
    /// Additional options that both `docker build` and `podman build` accept.
    pub options: Vec<String>,
    /// The additional contexts by name: absolute paths, or URLs.
    pub contexts: BTreeMap<String, String>,
    /// The SSH keys or agents by ID. One without a path is the user's agent.
    pub ssh: Vec<(String, Option<String>)>,
    /// The secrets by ID. An error matters only if the image has to be built.
    #[serde(skip)]
    pub secrets: BTreeMap<String, Result<Source, String>>,
}

impl Build {
    /// Returns the images that the build reads.
    pub fn base_images(&self, dockerfile: &Dockerfile) -> BTreeSet<String> {
        let named = dockerfile.images.iter().filter(|name| !self.contexts.contains_key(*name));
        let contexts = self.contexts.values().filter_map(|place| place.strip_prefix(IMAGE_CONTEXT));
        named.cloned().chain(contexts.map(str::to_owned)).collect()
    }

    /// Returns the additional contexts that are not images.
    pub fn file_contexts(&self) -> impl Iterator<Item = (&String, &String)> {
        self.contexts.iter().filter(|(_, place)| !place.starts_with(IMAGE_CONTEXT))
    }

    /// Returns the files and directories that the engine gets access to.
    pub fn paths(&self) -> Vec<&String> {
        let mut paths = vec![&self.context];
        paths.extend(&self.dockerfile);
        paths.extend(self.contexts.values());
        paths.extend(self.ssh.iter().filter_map(|(_, path)| path.as_ref()));
        for secret in self.secrets.values() {
            if let Ok(Source::File(path)) = secret {
                paths.push(path);
            }
        }
        paths
    }
}

/// Replaces each additional context that names a service with that service's image. Returns those of
/// the `disabled` services that such contexts lead to.
pub(crate) fn resolve_contexts(
    services: &mut [Service],
    mut disabled: Vec<(Service, Findings)>,
    findings: &mut Findings,
) -> Vec<Service> {
    let mut bases = Vec::<Service>::new();
    loop {
        let builds = services.iter().chain(&bases).flat_map(|service| &service.build);
        let places = builds.flat_map(|build| build.contexts.values());
        let named = BTreeSet::from_iter(
            places.filter_map(|place| place.strip_prefix(SERVICE_CONTEXT)).map(str::to_owned),
        );
        let Some(index) = disabled.iter().position(|(service, _)| named.contains(&service.name))
        else {
            break;
        };

        let (base, its_findings) = disabled.swap_remove(index);
        findings.refused.extend(its_findings.refused);
        bases.push(base);
    }

    let image_of =
        |service: &Service| Some((service.name.clone(), service.job.image.clone()?.name));
    let images = BTreeMap::from_iter(services.iter().chain(&bases).filter_map(image_of));
    for service in services.iter_mut().chain(&mut bases) {
        let path = format!("{}.build.additional_contexts", service.path());
        for place in service.build.iter_mut().flat_map(|build| build.contexts.values_mut()) {
            let Some(name) = place.strip_prefix(SERVICE_CONTEXT) else { continue };
            match images.get(name) {
                Some(image) => *place = format!("{IMAGE_CONTEXT}{image}"),
                None => findings.refuse(&path, format!("{name} is not defined")),
            }
        }
    }
    bases
}

/// Reads `build`. `platform` is the service's platform.
pub(crate) fn read(
    service: &mut Section,
    platform: Option<String>,
    project: &Context<'_>,
    findings: &mut Findings,
) -> Option<Build> {
    let mut build = Section::new(service.path_of("build"), service.take("build")?, findings);
    build.drop_empty(&["dockerfile", "dockerfile_inline", "target", "network", "shm_size"]);
    let context =
        build.parse("context", findings, scalar).unwrap_or_else(|| project.input.directory.into());
    let dockerfile =
        build.parse("dockerfile", findings, scalar).filter(|name| name != "Dockerfile");
    let needs_no_prefix = |path: &str| path.starts_with('/') || is_remote(&context);
    let dockerfile = dockerfile
        .map(|path| if needs_no_prefix(&path) { path } else { format!("{context}/{path}") });
    let args = build.parse("args", findings, assignments).unwrap_or_default();
    let args = args.into_iter().filter_map(|(name, value)| Some((name, value?))).collect();
    let mut options = Vec::from_iter(platform.map(|platform| format!("--platform={platform}")));
    for key in ["target", "network", "shm_size", "cache_from"] {
        let option = |value: String| format!("--{}={value}", key.replace('_', "-"));
        options.extend(build.strings(key, findings).into_iter().map(option));
    }
    for key in ["no_cache", "pull"] {
        options.extend(build.flag(key, findings).then(|| format!("--{}", key.replace('_', "-"))));
    }
    let dockerfile_inline = build.parse("dockerfile_inline", findings, scalar);
    let hosts = build.strings("extra_hosts", findings);
    options.extend(hosts.iter().map(|host| format!("--add-host={}", host.replacen('=', ":", 1))));

    let contexts = build.parse("additional_contexts", findings, assignments).unwrap_or_default();
    let contexts = contexts.into_iter().filter_map(|(name, place)| Some((name, place?))).collect();
    let ssh = build.parse("ssh", findings, assignments).unwrap_or_default();
    let secrets = files::build_secrets(&mut build, project, findings);

    let advice = "build and push the image yourself, and pass --no-build";
    let unsupported = ["entitlements", "isolation", "no_cache_filter", "privileged", "ulimits"];
    build.drop_usual("isolation", &["default"]);
    build.refuse_unsupported(&unsupported.map(|key| (key, advice)), findings);
    build.finish(&["cache_to", "labels", "platforms", "provenance", "sbom", "tags"], findings);
    Some(Build { context, dockerfile, dockerfile_inline, args, options, contexts, ssh, secrets })
}
