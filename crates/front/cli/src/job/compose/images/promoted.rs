//! Stores promoted images in the repositories of the application that gets them, so that its roles need no
//! right to those of another environment.

use crate::CliResult;
use bytes::Bytes;
use synod_jobs_images::Registry;
use synod_jobs_records::PinnedImage;
use synod_oci::{Digest, Manifest};
use synod_s3_client::Repository;
use synod_s3_records::inventory::Provenance;

struct Link {
    source: Repository,
    source_name: String,
    target: Repository,
}

impl Link {
    async fn read(&self, digest: &Digest) -> CliResult<(Manifest, String, Bytes)> {
        let (media_type, text) = self.source.read_manifest(digest).await?;
        Ok((Manifest::parse(&media_type, &text)?, media_type, text))
    }

    /// Gives the target a manifest and all that it refers to. No layer is transferred.
    async fn add(&self, digest: &Digest, reference: &str) -> CliResult {
        let (manifest, media_type, text) = self.read(digest).await?;

        if let Manifest::Index(variants) = &manifest {
            for variant in variants {
                Box::pin(self.add(&variant.digest, variant.digest.as_str())).await?;
            }
        } else {
            for blob in manifest.required_blobs() {
                if !self.target.mount(&blob.digest, &self.source_name).await? {
                    return Err(format!("{} lacks {}", self.source_name, blob.digest));
                }
            }
        }
        self.target.put_manifest(reference, &media_type, text, &Provenance::default()).await
    }
}

/// Stores `image` as the application's build of the image that its file calls `written`. Returns that name.
pub(in crate::job::compose) async fn store_as_own(
    registry: &Registry,
    image: &PinnedImage,
    (application, written): (&str, &str),
) -> CliResult<String> {
    let digest = image.digest.as_ref().ok_or("it has no digest")?;
    let own = registry.name_in(application, written)?;
    let (source_name, _) = registry.stored_name(&image.name)?;
    let (target_name, tag) = registry.stored_name(&own)?;

    let link = Link {
        source: registry.repository(&source_name)?,
        source_name,
        target: registry.repository(&target_name)?,
    };
    link.add(digest, &tag).await.map(|()| own)
}
