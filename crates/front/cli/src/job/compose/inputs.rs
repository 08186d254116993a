//! Identifies a build by its Dockerfile, its settings, its files and the builds that it is based on.

use super::build::{dockerfile_path, has_source, read_dockerfile};
use super::context_digest::{EVERYTHING, of_directory, of_text};
use crate::CliResult;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use synod_compose::{Build, Dockerfile, Project};
use synod_oci::Digest;

/// The options with which a file asks for a fresh build each time.
const FRESH_OPTIONS: [&str; 2] = ["--no-cache", "--pull"];
/// The number of digits in the name of a Git commit.
const COMMIT_DIGITS: usize = 40;

/// The inputs of a build, with those of the project's images that it is based on.
#[derive(Clone)]
pub(super) struct Inputs {
    /// Their identity, or the reason why they have none.
    pub digest: CliResult<Digest>,
    /// Whether an engine runs even if they have not changed.
    pub is_always_built: bool,
    /// The project's images that the build reads directly.
    pub own_bases: Vec<String>,
    /// All other images.
    pub foreign_bases: BTreeSet<String>,
    has_triggers: bool,
}

/// Reads the inputs of each image once.
pub(super) struct InputReader {
    /// The platform of a build that names none.
    pub platform: Option<&'static str>,
    /// By image. It is `None` while the image's bases are read, which ends a cycle.
    known: BTreeMap<String, Option<Inputs>>,
}

fn of_context(place: &str, dockerfile: Option<&Path>, sources: &[&str]) -> CliResult<Digest> {
    if Path::new(place).is_absolute() {
        return of_directory(Path::new(place), dockerfile, sources);
    }

    let revision =
        place.split_once('#').and_then(|(_, rest)| rest.split(':').next()).unwrap_or_default();
    match revision.len() == COMMIT_DIGITS && revision.bytes().all(|digit| digit.is_ascii_hexdigit())
    {
        true => Ok(of_text(place)),
        false => Err("a context is a URL that names no commit".into()),
    }
}

impl InputReader {
    pub fn new(architectures: &[String]) -> InputReader {
        // The engine may run on another machine, so this computer's architecture says nothing about its default.
        let platform = match architectures {
            [only] if only == "x86_64" => Some("linux/amd64"),
            [only] if only == "aarch64" => Some("linux/arm64"),
            _ => None,
        };
        InputReader { platform, known: BTreeMap::new() }
    }

    /// Returns a reader that reads all files again.
    pub fn fresh(&self) -> InputReader {
        InputReader { platform: self.platform, known: BTreeMap::new() }
    }

    /// Returns the inputs of an image, if the project builds it and this machine has its source.
    pub fn read(&mut self, project: &Project, name: &str) -> Option<Inputs> {
        if let Some(known) = self.known.get(name) {
            return known.clone();
        }
        let build = project.build_of(name).filter(|build| has_source(build))?;
        self.known.insert(name.to_owned(), None);

        let text = build.dockerfile_inline.clone().or_else(|| read_dockerfile(build));
        let dockerfile = Dockerfile::parse(text.as_deref().unwrap_or_default(), &build.args);
        let asks_for_fresh =
            build.options.iter().any(|option| FRESH_OPTIONS.contains(&option.as_str()));

        let mut bases = BTreeMap::<String, Inputs>::new();
        let mut foreign_bases = BTreeSet::new();
        for image in build.base_images(&dockerfile) {
            if let Some(own) = project.built_name(&image)
                && let Some(base) = self.read(project, own)
            {
                foreign_bases.extend(base.foreign_bases.iter().cloned());
                bases.insert(own.to_owned(), base);
            } else {
                foreign_bases.insert(image);
            }
        }

        let inputs = Inputs {
            digest: self.identify(build, text.as_deref(), &dockerfile, &bases),
            is_always_built: asks_for_fresh
                || dockerfile.adds_url
                || bases.values().any(|base| base.is_always_built),
            own_bases: bases.into_keys().collect(),
            foreign_bases,
            has_triggers: dockerfile.has_triggers,
        };
        self.known.insert(name.to_owned(), Some(inputs.clone()));
        Some(inputs)
    }

    /// As in the engines' caches, the values of secrets do not count.
    fn identify(
        &self,
        build: &Build,
        text: Option<&str>,
        dockerfile: &Dockerfile,
        bases: &BTreeMap<String, Inputs>,
    ) -> CliResult<Digest> {
        let file = dockerfile_path(build);
        if file.is_some() && text.is_none() {
            return Err("its Dockerfile cannot be read".into());
        }
        let remote_file = build.dockerfile.as_deref().filter(|_| text.is_none());

        let mut sources = Vec::from_iter(dockerfile.sources.iter().map(String::as_str));
        if bases.values().any(|base| base.has_triggers) {
            sources = EVERYTHING.to_vec();
        }
        let files = of_context(&build.context, file.as_deref(), &sources)?;

        let mut contexts = build.contexts.clone();
        for (name, place) in build.file_contexts() {
            contexts.insert(name.clone(), of_context(place, None, EVERYTHING)?.to_string());
        }

        let bases =
            bases.values().map(|base| base.digest.clone()).collect::<CliResult<Vec<_>>>()?;
        let platform = build.options.iter().find_map(|option| option.strip_prefix("--platform="));
        let platform = platform.or(self.platform);
        let mut options = build.options.clone();
        options.retain(|option| !option.starts_with("--cache-from"));
        let secrets = Vec::from_iter(build.secrets.keys());

        let all = json!([
            text,
            remote_file,
            build.args,
            options,
            platform,
            secrets,
            files,
            contexts,
            bases
        ]);
        Ok(of_text(&all.to_string()))
    }
}
