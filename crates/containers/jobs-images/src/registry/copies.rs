//! The cluster's copies of images from other registries.

use super::Registry;
use std::io::ErrorKind;
use synod_oci::{Digest, ImageReference};
use synod_s3_client::{
    DOCKER_HUB, DOCKER_HUB_NAMES, ImageCopy, PullEvent, PullSettings, RegistryLogin, Repository,
};
use synod_s3_records::inventory::StoredImage;

/// Returns the host and repository that an image is pulled from, by Docker's rules.
fn origin(reference: &ImageReference) -> (&str, String) {
    let name = &reference.name;
    match reference.registry.as_deref() {
        Some(host) if !DOCKER_HUB_NAMES.contains(&host) => (host, name.clone()),
        _ if name.contains('/') => (DOCKER_HUB, name.clone()),
        _ => (DOCKER_HUB, format!("library/{name}")),
    }
}

/// Returns the repository and tag of an image's copy. The repository starts with the host, so that
/// identical names from different registries do not collide.
pub(super) fn copy_name(reference: &ImageReference) -> (String, String) {
    let name = &reference.name;
    let name = match reference.registry.as_deref() {
        None => name.clone(),
        Some(host) if DOCKER_HUB_NAMES.contains(&host) => {
            name.strip_prefix("library/").unwrap_or(name).to_owned()
        }
        Some(host) => format!("{}/{name}", host.to_ascii_lowercase().replace(':', "_")),
    };
    // A copy may lack some platforms and so have another digest. A tag records the original one.
    let by_digest = reference.digest.as_ref().map(|digest| format!("sha256-{}", digest.hex()));
    (name, by_digest.unwrap_or_else(|| reference.tag.clone()))
}

/// Returns the name of an image among an application's own repositories. `shop-web` lies outside
/// those of `shop`, because it is the repository of the application `shop-web`.
fn name_in(application: &str, reference: &ImageReference) -> String {
    let (name, tag) = copy_name(reference);
    let name = match name.strip_prefix(application) {
        Some(rest) if rest.is_empty() || rest.starts_with('/') => name,
        rest => {
            let service = rest.and_then(|rest| rest.strip_prefix('-'));
            let service = service.filter(|service| synod_oci::validate_name(service).is_ok());
            format!("{application}/{}", service.unwrap_or(&name))
        }
    };
    if tag == "latest" { name } else { format!("{name}:{tag}") }
}

impl Registry {
    /// Returns the name under which an application's own user stores an image: `shop/web` for
    /// `shop-web`. A name that lies in the application's repositories stays as it is.
    pub fn name_in(&self, application: &str, text: &str) -> Result<String, String> {
        let reference = self.parse_reference(text)?;
        let is_own =
            reference.registry.is_none() && reference.name.split('/').next() == Some(application);
        Ok(if is_own { text.to_owned() } else { name_in(application, &reference) })
    }

    /// Parses a reference, and drops its host if that is this registry.
    pub(super) fn parse_reference(&self, text: &str) -> Result<ImageReference, String> {
        let mut reference: ImageReference = text.parse()?;
        reference.registry.take_if(|host| self.is_own_host(host));
        Ok(reference)
    }

    /// Returns the digest of the cluster's copy of an image from any registry, if there is one.
    /// Blocks on network I/O.
    pub fn find_copy(&self, text: &str) -> Result<Option<Digest>, String> {
        let reference = self.parse_reference(text)?;
        let (name, tag) = copy_name(&reference);
        let failed = |e: std::io::Error| format!("image {text}: {e}");
        match self.s3.get(&Registry::object(format!("tags/{name}/{tag}"))) {
            Ok(digest) => return String::from_utf8_lossy(&digest).trim().parse().map(Some),
            Err(e) if e.kind() == ErrorKind::NotFound => {}
            Err(e) => return Err(failed(e)),
        }
        let Some(digest) = reference.digest else { return Ok(None) };
        Ok(self.s3.find(&Registry::blob(&digest)).map_err(failed)?.map(|_| digest))
    }

    /// Returns the repository and tag under which the cluster stores an image.
    pub fn stored_name(&self, text: &str) -> Result<(String, String), String> {
        Ok(copy_name(&self.parse_reference(text)?))
    }

    /// Lists the images that the user may read.
    pub async fn list(&self) -> Result<Vec<StoredImage>, String> {
        Repository::list_all(self.s3.account()).await
    }

    /// Returns the host that an image would be pulled from, or `None` if it names this registry.
    pub fn origin_host(&self, text: &str) -> Result<Option<String>, String> {
        let reference: ImageReference = text.parse()?;
        let (host, _) = origin(&reference);
        Ok((!self.is_own_host(host)).then(|| host.to_owned()))
    }

    /// Copies an image from its registry for nodes of these architectures, and returns the
    /// copy's digest. The process's environment names the proxies and mirrors.
    pub async fn pull(
        &self,
        text: &str,
        architectures: &[String],
        login: Option<RegistryLogin>,
        is_dry_run: bool,
        report: &dyn Fn(PullEvent<'_>),
    ) -> Result<Digest, String> {
        let reference: ImageReference = text.parse()?;
        let (host, repository) = origin(&reference);
        let (copy_repository, copy_tag) = copy_name(&reference);
        let settings = PullSettings::from_env(|name| std::env::var(name).ok())?;
        let copy = ImageCopy {
            host,
            repository: &repository,
            reference: reference.digest.as_ref().map_or(reference.tag.as_str(), Digest::as_str),
            copy_repository: &copy_repository,
            copy_tag: &copy_tag,
            architectures,
            login,
            settings: &settings,
            is_dry_run,
        };
        copy.run(self.s3.account(), report).await
    }

    /// Returns the name under which to push an image, so that [`Registry::find_copy`] finds it.
    pub fn push_target(&self, text: &str) -> Result<String, String> {
        let (name, tag) = copy_name(&self.parse_reference(text)?);
        Ok(format!("{}/{name}:{tag}", self.address()))
    }

    /// Returns the registry's `HOST:PORT`.
    pub fn address(&self) -> &str {
        super::host_of(&self.s3.account().endpoint)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_of_an_application_lie_below_its_name() {
        for (text, own) in [
            ("shop-web", "shop/web"),
            ("shop-eu-web:2", "shop/eu-web:2"),
            ("shopping", "shop/shopping"),
            ("docker.io/shop/web:1", "shop/web:1"),
            ("ghcr.io/shop/web:1", "shop/ghcr.io/shop/web:1"),
        ] {
            assert_eq!(name_in("shop", &text.parse().unwrap()), own);
        }
    }

    #[test]
    fn names_without_a_host_refer_to_docker_hub() {
        let source = |text: &str| {
            let reference: ImageReference = text.parse().unwrap();
            let (host, repository) = origin(&reference);
            format!("{host}/{repository}")
        };
        assert_eq!(source("redis:7"), "registry-1.docker.io/library/redis");
        assert_eq!(source("docker.io/team/app"), "registry-1.docker.io/team/app");
        assert_eq!(source("example.com:5000/app"), "example.com:5000/app");
    }

    #[test]
    fn copies_from_different_registries_have_different_names() {
        let copy = |text: &str| {
            let (name, tag) = copy_name(&text.parse().unwrap());
            format!("{name}:{tag}")
        };
        assert_eq!(copy("redis"), "redis:latest");
        assert_eq!(copy("docker.io/library/redis:7"), "redis:7");
        assert_eq!(copy("example.com:5000/team/redis:7"), "example.com_5000/team/redis:7");
        let digest = Digest::from_sha256(&[1; 32]);
        assert_eq!(copy(&format!("redis:7@{digest}")), format!("redis:sha256-{}", digest.hex()));
    }
}
