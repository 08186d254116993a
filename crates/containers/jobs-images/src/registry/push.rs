//! Uploads to the cluster's registry: the content of mounts, and images from `docker save`.
//!
//! Uploading an archive does not require the container engine to log in or to trust the cluster's
//! CA.

use super::Registry;
use super::blobs::Uploader;
use super::copies::copy_name;
use crate::Archive;
use ring::digest::{SHA256, digest};
use serde::Deserialize;
use serde_json::json;
use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use synod_oci::{Digest, MEDIA_TYPES, Manifest};
use synod_s3_records::inventory::Provenance;

/// An entry of the `manifest.json` that `docker save` and `podman save` write.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Listed {
    config: PathBuf,
    layers: Vec<PathBuf>,
}

/// An image in the unpacked output of `docker save`.
pub struct SavedImage {
    config: PathBuf,
    layers: Vec<PathBuf>,
}

fn unreadable(error: impl std::fmt::Display) -> String {
    format!("cannot read the saved image: {error}")
}

impl SavedImage {
    /// Unpacks an archive into the empty directory `scratch`, and returns its default image.
    pub fn unpack(saved: impl Read, scratch: &Path) -> Result<SavedImage, String> {
        tar::Archive::new(saved).unpack(scratch).map_err(unreadable)?;
        let listing = fs::read(scratch.join("manifest.json")).map_err(unreadable)?;
        let images: Vec<Listed> = serde_json::from_slice(&listing).map_err(unreadable)?;

        let image = images.first().ok_or("the output of `docker save` contains no image")?;
        let layers = image.layers.iter().map(|layer| scratch.join(layer)).collect();
        Ok(SavedImage { config: scratch.join(&image.config), layers })
    }

    /// Returns the image with this manifest, if the archive in `scratch` has it. The default image may be
    /// that of another platform.
    pub fn find(scratch: &Path, manifest: &Digest) -> Result<Option<SavedImage>, String> {
        #[derive(Deserialize)]
        struct Blob {
            digest: Digest,
        }
        #[derive(Deserialize)]
        struct Blobs {
            config: Blob,
            layers: Vec<Blob>,
        }

        let path = |digest: &Digest| scratch.join("blobs/sha256").join(digest.hex());
        let text = match fs::read(path(manifest)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            text => text.map_err(unreadable)?,
        };

        let Blobs { config, layers } = serde_json::from_slice(&text).map_err(unreadable)?;
        let layers = layers.iter().map(|layer| path(&layer.digest)).collect();
        Ok(Some(SavedImage { config: path(&config.digest), layers }))
    }

    /// Returns its configuration, which is the same in each store and under each compression.
    pub fn config(&self) -> Result<Vec<u8>, String> {
        fs::read(&self.config).map_err(unreadable)
    }
}

impl Registry {
    /// Returns the repository of an application's mounted content. The application's role may
    /// write there.
    pub fn content_repository(application: &str) -> String {
        let content_repository = format!("{application}/content");
        if synod_oci::validate_name(&content_repository).is_ok() {
            content_repository
        } else {
            "content".into()
        }
    }

    /// Uploads the content of a mount. It is retained for a day, and for as long as a job refers to
    /// it.
    pub async fn upload_content(&self, application: &str, archive: &Archive) -> Result<(), String> {
        let digest = archive.content.digest.as_ref().ok_or("the archive has no digest")?;
        let repository = self.repository(&Registry::content_repository(application))?;
        repository.upload(digest, archive.bytes.as_slice()).await
    }

    /// Stores the image from the output of `docker save` as the cluster's copy of `name`, and
    /// returns its digest. The archive is unpacked into the empty directory `scratch`. `on_blob`
    /// gets the size of each blob that is transferred. Blocks on disk I/O.
    pub async fn push_saved(
        &self,
        name: &str,
        provenance: &Provenance,
        saved: impl Read,
        scratch: &Path,
        on_blob: &dyn Fn(u64),
    ) -> Result<Digest, String> {
        self.push_unpacked(name, provenance, &SavedImage::unpack(saved, scratch)?, on_blob).await
    }

    /// Like [`Registry::push_saved`], for an archive that has been unpacked.
    pub async fn push_unpacked(
        &self,
        name: &str,
        provenance: &Provenance,
        image: &SavedImage,
        on_blob: &dyn Fn(u64),
    ) -> Result<Digest, String> {
        let (name, tag) = copy_name(&self.parse_reference(name)?);
        let repository = self.repository(&name)?;
        let mut uploader = Uploader::new(self, &name, &repository, on_blob);
        let config = uploader.config(&image.config).await?;
        let mut layers = Vec::new();
        for layer in &image.layers {
            layers.push(uploader.layer(layer).await?);
        }

        let media_type = MEDIA_TYPES[1];
        let manifest = json!({ "schemaVersion": 2, "mediaType": media_type, "config": config, "layers": layers });
        let text = manifest.to_string();
        let pushed = Digest::from_sha256(digest(&SHA256, text.as_bytes()).as_ref());
        repository.put_manifest(&tag, media_type, text.into(), provenance).await?;
        Ok(pushed)
    }

    /// Stores an image of the registry under another name too, without transferring its blobs.
    pub async fn push_alias(
        &self,
        name: &str,
        provenance: &Provenance,
        (original, digest): (&str, &Digest),
    ) -> Result<(), String> {
        let (source, _) = self.stored_name(original)?;
        let (media_type, text) = self.repository(&source)?.read_manifest(digest).await?;
        let manifest = Manifest::parse(&media_type, &text)?;

        let (name, tag) = self.stored_name(name)?;
        let repository = self.repository(&name)?;
        for blob in manifest.required_blobs() {
            if !repository.mount(&blob.digest, &source).await? {
                return Err(format!("{source} no longer has the blob {}", blob.digest));
            }
        }
        repository.put_manifest(&tag, &media_type, text, provenance).await
    }
}
