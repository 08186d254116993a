//! Copies an image from another registry into the cluster's.

mod http;
mod repository;
mod settings;
mod source;

pub use repository::Repository;
pub use settings::{DOCKER_HUB, DOCKER_HUB_NAMES, PullSettings};
pub use synod_http_client::Login as RegistryLogin;

use crate::S3Account;
use bytes::Bytes;
use ring::digest::{SHA256, digest};
use serde_json::Value;
use source::{Download, Source};
use std::time::Duration;
use synod_http_client::outbound::{HttpClient, Trust};
use synod_oci::{Descriptor, Digest, MANIFEST_MAX, Manifest, Platform};
use synod_s3_records::inventory::Provenance;

/// A request to copy an image. Names, tags and digests must be valid.
pub struct ImageCopy<'a> {
    /// The source registry's `HOST` or `HOST:PORT`. TLS is used unless it is a loopback address.
    pub host: &'a str,
    /// The source repository.
    pub repository: &'a str,
    /// The source tag or digest.
    pub reference: &'a str,
    pub copy_repository: &'a str,
    pub copy_tag: &'a str,
    /// The architectures to copy from a multi-platform image, in Rust's naming.
    pub architectures: &'a [String],
    /// The credentials for the source registry, if there are any.
    pub login: Option<RegistryLogin>,
    pub settings: &'a PullSettings,
    /// Whether to store nothing, and only compute the digest that the copy would have.
    pub is_dry_run: bool,
}

/// The progress of a copy.
#[derive(Clone, Copy, Debug)]
pub enum PullEvent<'a> {
    /// The transfer of a blob of this size begins.
    Blob { size: u64 },
    /// A request has failed, and is repeated after the delay.
    Retry { reason: &'a str, delay: Duration },
    /// A mirror is tried.
    Mirror { address: &'a str },
    /// A mirror has failed, and the next mirror or the registry itself is tried.
    MirrorFailed { address: &'a str, reason: &'a str },
}

/// A manifest, as its registry sent it.
struct Fetched {
    media_type: String,
    text: Bytes,
    manifest: Manifest,
}

fn digest_of(content: &[u8]) -> Digest {
    Digest::from_sha256(digest(&SHA256, content).as_ref())
}

impl ImageCopy<'_> {
    /// Copies the blobs that the cluster lacks, and returns the copy's digest. The tag is written
    /// last, so a failed copy leaves no image behind, and the next source can continue it.
    pub async fn run(
        &self,
        account: &S3Account,
        report: &dyn Fn(PullEvent<'_>),
    ) -> Result<Digest, String> {
        let http = HttpClient::new(&self.settings.network, Trust::default(), 0, "SSL_CERT_FILE")?;
        let destination = Repository::new(account, self.copy_repository)?;
        for mirror in self.settings.mirrors_of(self.host) {
            let address = mirror.address();
            report(PullEvent::Mirror { address });
            let source = Source::mirror(&http, mirror, self.repository, report);
            match self.copy(source, &destination, report).await {
                Ok(digest) => return Ok(digest),
                Err(reason) => report(PullEvent::MirrorFailed { address, reason: &reason }),
            }
        }
        let source = Source::new(&http, self.host, self.repository, self.login.clone(), report);
        self.copy(source, &destination, report).await
    }

    /// A node of another architecture needs more of the same manifest.
    fn origin(&self, manifest: &Digest) -> Digest {
        digest_of(format!("{manifest} {}", self.architectures.join(" ")).as_bytes())
    }

    /// The cluster's registry accepts an index only if it has every manifest that the index lists.
    fn text_of_copy(&self, top: &Fetched) -> Result<Bytes, String> {
        let Manifest::Index(entries) = &top.manifest else { return Ok(top.text.clone()) };
        let chosen = select_platforms(entries, self.architectures)?;
        match chosen.len() < entries.len() {
            true => keep_entries(&top.text, &chosen),
            false => Ok(top.text.clone()),
        }
    }

    async fn copy(
        &self,
        mut source: Source<'_>,
        destination: &Repository,
        report: &dyn Fn(PullEvent<'_>),
    ) -> Result<Digest, String> {
        // Docker Hub counts each GET of a manifest as a pull, but no HEAD.
        if let Some((digest, Provenance::Pulled { origin: Some(origin) })) =
            destination.find_tag(self.copy_tag).await?
            && source.digest(self.reference).await?.is_some_and(|it| self.origin(&it) == origin)
            && destination.has_image(&digest).await == Ok(true)
        {
            return Ok(digest);
        }

        let top = fetch(&mut source, self.reference).await?;
        let text = self.text_of_copy(&top)?;
        let digest = digest_of(&text);
        if self.is_dry_run {
            return Ok(digest);
        }

        let provenance = Provenance::Pulled { origin: Some(self.origin(&digest_of(&top.text))) };
        if let Manifest::Index(entries) = &top.manifest {
            let chosen = select_platforms(entries, self.architectures)?;
            for entry in chosen.iter().map(|index| &entries[*index]) {
                let digest = entry.digest.as_str();
                let image = fetch(&mut source, digest).await?;
                copy_blobs(&mut source, destination, &image.manifest, report).await?;
                destination
                    .put_manifest(
                        digest,
                        &image.media_type,
                        image.text,
                        &Provenance::Pulled { origin: None },
                    )
                    .await?;
            }
        } else {
            if let Manifest::Image { config, .. } = &top.manifest {
                let text = Download::new(&mut source, config).read(MANIFEST_MAX).await?;
                Platform::check_image(&text, self.architectures)?;
            }
            copy_blobs(&mut source, destination, &top.manifest, report).await?;
        }
        destination.put_manifest(self.copy_tag, &top.media_type, text, &provenance).await?;
        Ok(digest)
    }
}

/// Fetches a manifest, and verifies it if `reference` is a digest.
async fn fetch(source: &mut Source<'_>, reference: &str) -> Result<Fetched, String> {
    let (media_type, text) = source.manifest(reference).await?;
    if reference.parse::<Digest>().is_ok_and(|wanted| wanted != digest_of(&text)) {
        return Err(format!("the manifest does not match its digest {reference}"));
    }
    let manifest = Manifest::parse(&media_type, &text)?;
    Ok(Fetched { media_type, text, manifest })
}

async fn copy_blobs(
    source: &mut Source<'_>,
    destination: &Repository,
    image: &Manifest,
    report: &dyn Fn(PullEvent<'_>),
) -> Result<(), String> {
    if matches!(image, Manifest::Index(_)) {
        return Err("nested image indexes are not supported".into());
    }
    for blob in image.required_blobs() {
        if !destination.has_blob(&blob.digest).await? {
            report(PullEvent::Blob { size: blob.size });
            destination.copy_blob(&blob.digest, Download::new(source, blob)).await?;
        }
    }
    Ok(())
}

/// Returns the positions of the entries that nodes of these architectures would run.
fn select_platforms(
    entries: &[Descriptor],
    architectures: &[String],
) -> Result<Vec<usize>, String> {
    let position = |architecture: &String| {
        let chosen = Descriptor::select(entries, architecture)?;
        entries.iter().position(|entry| entry == chosen)
    };
    let mut chosen: Vec<usize> = architectures.iter().filter_map(position).collect();
    chosen.sort_unstable();
    chosen.dedup();
    if chosen.is_empty() {
        Err(format!("no image found for Linux on {}", architectures.join(" or ")))
    } else {
        Ok(chosen)
    }
}

/// Returns an index with only the entries at these positions.
fn keep_entries(index: &[u8], chosen: &[usize]) -> Result<Bytes, String> {
    let mut index: Value = serde_json::from_slice(index).map_err(|e| e.to_string())?;
    let manifests: Value =
        chosen.iter().map(|position| index["manifests"][*position].clone()).collect();
    *index.get_mut("manifests").ok_or("the index has no manifests")? = manifests;
    Ok(index.to_string().into())
}
