//! The images that a deployment needs, and the order in which to build them.

use crate::interpolate::Scope;
use crate::{Build, ImageSource, Project, Service, Variables};
use std::collections::{BTreeMap, BTreeSet};
use synod_jobs::ImageReference;

fn image_of(service: &Service) -> Option<&str> {
    service.job.image.as_ref().map(|image| image.name.as_str())
}

/// Returns the repository and tag, which the spellings of one image share.
fn identity(name: &str) -> Option<String> {
    let reference: ImageReference = name.parse().ok()?;
    Some(reference.to_string().trim_start_matches("library/").to_owned())
}

/// Returns the identities of the images that a Dockerfile starts from, copies from or mounts.
fn base_images(dockerfile: &str, args: &Variables) -> BTreeSet<String> {
    let mut defaults = Variables::new();
    let mut stages = BTreeSet::new();
    let mut images = BTreeSet::new();

    for line in crate::dotenv::normalize(dockerfile).replace("\\\n", "").lines() {
        // The shell's syntax in a `RUN` need not be Compose's.
        let mut scope = Scope { sets: &[args, &defaults], unset: &mut BTreeSet::new() };
        let line = scope.interpolate(line).unwrap_or_else(|_| line.into()).replace(['"', '\''], "");

        let mut words = line.split_whitespace();
        let instruction = words.next().unwrap_or_default().to_ascii_uppercase();
        let (flags, operands): (Vec<_>, Vec<_>) = words.partition(|word| word.starts_with("--"));

        let mut used = Vec::new();
        match instruction.as_str() {
            "ARG" => {
                let pairs = operands.iter().filter_map(|operand| operand.split_once('='));
                defaults.extend(pairs.map(|(name, value)| (name.into(), value.into())));
            }
            "FROM" => used.extend(operands.first().copied()),
            "COPY" | "RUN" => {
                let options = flags.iter().flat_map(|flag| flag.split(','));
                used.extend(options.filter_map(|option| Some(option.split_once("from=")?.1)));
            }
            _ => {}
        }

        images.extend(used.into_iter().filter(|name| !stages.contains(*name)).filter_map(identity));
        if let ("FROM", [_, _, stage]) = (instruction.as_str(), &operands[..]) {
            stages.insert(stage.to_ascii_lowercase());
        }
    }
    images
}

/// Moves an image from `waiting` to `ordered`, after its bases. A cycle ends at its first image.
fn place<'a>(
    name: &'a str,
    waiting: &mut BTreeMap<&'a str, BTreeSet<String>>,
    ordered: &mut Vec<&'a str>,
) {
    let Some(bases) = waiting.remove(name) else { return };

    let is_base = |other: &&str| identity(other).is_some_and(|other| bases.contains(&other));
    for base in Vec::from_iter(waiting.keys().copied().filter(is_base)) {
        place(base, waiting, ordered);
    }
    ordered.push(name);
}

impl Project {
    fn users_of(&self, image: &str) -> impl Iterator<Item = &Service> {
        self.services.iter().filter(move |service| image_of(service) == Some(image))
    }

    /// Returns how an image is built, if any service says so.
    pub fn build_of(&self, image: &str) -> Option<&Build> {
        self.services
            .iter()
            .find_map(|service| service.build.as_ref().filter(|_| image_of(service) == Some(image)))
    }

    /// Returns the selected services' images. Each follows those that its Dockerfile uses, and
    /// otherwise those of its service's dependencies. It is pulled only if all its users agree.
    pub fn images(
        &self,
        read_dockerfile: &dyn Fn(&Build) -> Option<String>,
    ) -> Vec<(String, ImageSource)> {
        let bases = |name: &str| {
            let build = self.build_of(name)?;
            let text = build.dockerfile_inline.clone().or_else(|| read_dockerfile(build))?;
            Some(base_images(&text, &build.args))
        };
        let needed = self.selected().filter_map(image_of);
        let mut waiting = needed.map(|name| (name, bases(name).unwrap_or_default())).collect();

        // A service that only runs a built image may start before that image's dependencies.
        let mut ordered = Vec::new();
        for service in &self.services {
            if let Some(name) = image_of(service)
                && (service.build.is_some() || self.build_of(name).is_none())
            {
                place(name, &mut waiting, &mut ordered);
            }
        }

        let source = |name: &str| self.users_of(name).map(|service| service.source).max();
        ordered.into_iter().map(|name| (name.into(), source(name).unwrap_or_default())).collect()
    }
}
