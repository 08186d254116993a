//! A service's `build` section.

use crate::canonical::is_remote;
use crate::findings::Section;
use crate::service::assignments;
use crate::syntax::scalar;
use crate::{Findings, Variables};
use serde::Serialize;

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
}

/// Reads `build`. `platform` is the service's platform, and `directory` is the project directory.
pub(crate) fn read(
    service: &mut Section,
    platform: Option<String>,
    directory: &str,
    findings: &mut Findings,
) -> Option<Build> {
    let mut build = Section::new(service.path_of("build"), service.take("build")?, findings);
    let context = build.parse("context", findings, scalar).unwrap_or_else(|| directory.into());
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
    build.finish(&["cache_to", "labels", "platforms", "provenance", "sbom", "tags"], findings);
    Some(Build { context, dockerfile, dockerfile_inline, args, options })
}
