//! Gives a repository the blobs of a saved image, and transfers as little as possible.
//!
//! A blob is taken from another repository only by a digest that was computed here, so nobody can plant
//! one. The registry allows that only if the user may read the other repository.

use super::Registry;
use flate2::Compression;
use flate2::write::GzEncoder;
use ring::digest::{Context, SHA256};
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek};
use std::path::Path;
use synod_oci::Digest;
use synod_s3_client::Repository;

const CONFIG_TYPE: &str = "application/vnd.oci.image.config.v1+json";
const LAYER_TYPE: &str = "application/vnd.oci.image.layer.v1.tar";
const BUFFER_BYTES: usize = 256 << 10;
/// Higher levels take much longer, and save little.
const GZIP_LEVEL: u32 = 3;
/// A smaller blob is uploaded faster than it is searched for.
const SEARCH_BYTES_MIN: u64 = 64 << 10;
/// The number of other repositories that are searched.
const SOURCES_MAX: usize = 16;

struct Blob {
    file: File,
    digest: Digest,
    size: u64,
    /// The suffix of a layer's media type for its compression.
    suffix: &'static str,
}

impl Blob {
    fn read(mut file: File) -> io::Result<Blob> {
        file.rewind()?;
        let mut sum = Context::new(&SHA256);
        let mut buffer = vec![0; BUFFER_BYTES];
        let mut size = 0;
        let mut suffix = "";
        while let count @ 1.. = file.read(&mut buffer)? {
            match buffer[..count] {
                [0x1f, 0x8b, ..] if size == 0 => suffix = "+gzip",
                [0x28, 0xb5, 0x2f, 0xfd, ..] if size == 0 => suffix = "+zstd",
                _ => {}
            }
            sum.update(&buffer[..count]);
            size += count as u64;
        }

        file.rewind()?;
        Ok(Blob { file, digest: Digest::from_sha256(sum.finish().as_ref()), size, suffix })
    }

    /// The result has no time in its header, so the same layer gets the same digest. Not all engines read zstd.
    fn compress(self) -> io::Result<Blob> {
        let mut encoder = GzEncoder::new(tempfile::tempfile()?, Compression::new(GZIP_LEVEL));
        io::copy(&mut BufReader::with_capacity(BUFFER_BYTES, self.file), &mut encoder)?;
        Blob::read(encoder.finish()?)
    }

    fn descriptor(&self, media_type: &str) -> Value {
        let media_type = format!("{media_type}{}", self.suffix);
        json!({ "mediaType": media_type, "digest": self.digest, "size": self.size })
    }
}

fn open(path: &Path) -> Result<Blob, String> {
    File::open(path).and_then(Blob::read).map_err(|e| format!("{}: {e}", path.display()))
}

/// Orders the repositories that may have a layer of `own`: those of the same service in other
/// applications first, and then the newest. Each comes with the time of one of its images.
fn likely_sources(own: &str, mut stored: Vec<(String, u64)>) -> Vec<String> {
    let is_namesake = |name: &str| name.rsplit('/').next() == own.rsplit('/').next();
    stored.sort_by_key(|(name, stored_ms)| Reverse((is_namesake(name), *stored_ms)));

    let mut seen = BTreeSet::from([own.to_owned()]);
    let names = stored.into_iter().map(|(name, _)| name);
    names.filter(|name| seen.insert(name.clone())).take(SOURCES_MAX).collect()
}

/// Each of its methods stores a file, and returns its descriptor.
pub(super) struct Uploader<'a> {
    registry: &'a Registry,
    name: &'a str,
    repository: &'a Repository,
    /// Gets the size of each blob that is transferred.
    on_blob: &'a dyn Fn(u64),
    /// The other repositories, once they are needed.
    sources: Option<Vec<String>>,
}

impl<'a> Uploader<'a> {
    pub fn new(
        registry: &'a Registry,
        name: &'a str,
        repository: &'a Repository,
        on_blob: &'a dyn Fn(u64),
    ) -> Uploader<'a> {
        Uploader { registry, name, repository, on_blob, sources: None }
    }

    pub async fn config(&mut self, path: &Path) -> Result<Value, String> {
        self.store(open(path)?, CONFIG_TYPE).await
    }

    pub async fn layer(&mut self, path: &Path) -> Result<Value, String> {
        let mut blob = open(path)?;

        // Compressing a layer that the repository has would change the digest of an unchanged image.
        if blob.suffix.is_empty() && !self.repository.has_blob(&blob.digest).await? {
            blob = blob.compress().map_err(|e| format!("cannot compress a layer: {e}"))?;
        }
        self.store(blob, LAYER_TYPE).await
    }

    async fn store(&mut self, blob: Blob, media_type: &str) -> Result<Value, String> {
        let descriptor = blob.descriptor(media_type);
        if !self.repository.has_blob(&blob.digest).await? && !self.mount(&blob).await? {
            (self.on_blob)(blob.size);
            self.repository.upload(&blob.digest, blob.file).await?;
        }
        Ok(descriptor)
    }

    /// Returns whether another repository has supplied the blob.
    async fn mount(&mut self, blob: &Blob) -> Result<bool, String> {
        if blob.size < SEARCH_BYTES_MIN {
            return Ok(false);
        }
        if self.sources.is_none() {
            // Without the list, the blob is uploaded.
            let images = self.registry.list().await.unwrap_or_default().into_iter();
            let stored = images.map(|image| (image.repository, image.stored_ms));
            self.sources = Some(likely_sources(self.name, stored.collect()));
        }

        for source in self.sources.iter().flatten() {
            if self.registry.repository(source)?.has_blob(&blob.digest).await?
                && self.repository.mount(&blob.digest, source).await?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn same_layer_is_compressed_to_the_same_blob() {
        let content = b"layer ".repeat(100_000);
        let compress = || {
            let mut file = tempfile::tempfile().unwrap();
            file.write_all(&content).unwrap();
            Blob::read(file).unwrap().compress().unwrap()
        };

        let blob = compress();
        assert_eq!((&blob.digest, blob.suffix), (&compress().digest, "+gzip"));
        assert!(blob.size < 10_000);

        let mut unpacked = Vec::new();
        flate2::read::GzDecoder::new(blob.file).read_to_end(&mut unpacked).unwrap();
        assert_eq!(unpacked, content);
    }

    #[test]
    fn same_service_of_another_application_is_searched_first() {
        let stored = [("pr-1/web", 1), ("pr-2/web", 9), ("pr-1/db", 5), ("redis", 7), ("redis", 2)];
        let stored = stored.map(|(name, stored_ms)| (name.to_owned(), stored_ms));
        assert_eq!(likely_sources("pr-2/web", stored.into()), ["pr-1/web", "redis", "pr-1/db"]);
    }
}
