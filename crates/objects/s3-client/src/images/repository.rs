//! The requests that write, list and remove images in the cluster's registry.

use super::http::{header, read_small, send};
use super::source::Download;
use crate::S3Account;
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderName, LOCATION};
use http::request::Builder;
use http::{Method, Request, Response};
use hyper::body::Incoming;
use serde_json::Value;
use std::io::Read;
use std::time::Duration;
use synod_http_client::Network;
use synod_http_client::outbound::{HttpClient, read_body};
use synod_oci::{Digest, Manifest};
use synod_s3_records::cluster::OWN_PARAM;
use synod_s3_records::inventory::{
    IMAGES_PATH, PROVENANCE_HEADER, Provenance, StoredImage, UNUSED_PARAM,
};

/// The time limit for a response to any other request than a chunk.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The time limit for uploading one chunk of a blob.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(3_600);
/// The size of those chunks, in bytes.
const CHUNK_BYTES: usize = 32 << 20;
/// The limits for the list of all images.
const LIST_TIMEOUT: Duration = Duration::from_secs(300);
const LIST_BYTES_MAX: usize = 64 << 20;

/// A repository of the cluster's registry, which verifies the digest of everything it is sent.
pub struct Repository {
    http: HttpClient,
    url: String,
    authorization: String,
}

impl Repository {
    /// Creates a client for the repository `name` without connecting.
    pub fn new(account: &S3Account, name: &str) -> Result<Repository, String> {
        let pair = &account.credentials;
        let pair = BASE64_STANDARD.encode(format!("{}:{}", pair.access_key, pair.secret_key));
        Ok(Repository {
            // Uploads are not retried, so they must not reuse a connection that may be closed.
            http: HttpClient::new(
                &Network::direct(CHUNK_TIMEOUT),
                account.trust(),
                0,
                "AWS_CA_BUNDLE",
            )?,
            url: format!("{}/v2/{name}", account.endpoint.trim_end_matches('/')),
            authorization: format!("Basic {pair}"),
        })
    }

    fn request(&self, method: Method, path: &str) -> Builder {
        let request = Request::builder().method(method).uri(format!("{}/{path}", self.url));
        request.header(AUTHORIZATION, self.authorization.as_str())
    }

    async fn send(
        &self,
        request: Builder,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Response<Incoming>, String> {
        let response = tokio::time::timeout(timeout, send(&self.http, request, body)).await;
        let timed_out = |_| format!("the cluster's registry did not respond within {timeout:?}");
        Ok(response.map_err(timed_out)??)
    }

    /// Returns whether the registry has a blob. An error response counts as absent, and the upload
    /// that follows reports the reason.
    pub async fn has_blob(&self, digest: &Digest) -> Result<bool, String> {
        let request = self.request(Method::HEAD, &format!("blobs/{digest}"));
        Ok(self.send(request, Bytes::new(), RESPONSE_TIMEOUT).await?.status().is_success())
    }

    /// Returns whether a manifest belongs to this repository, and not only to another.
    pub async fn owns_manifest(&self, digest: &Digest) -> Result<bool, String> {
        self.owns(&format!("manifests/{digest}")).await
    }

    /// Returns whether a blob belongs to this repository, and not only to another.
    pub async fn owns_blob(&self, digest: &Digest) -> Result<bool, String> {
        self.owns(&format!("blobs/{digest}")).await
    }

    async fn owns(&self, path: &str) -> Result<bool, String> {
        let request = self.request(Method::HEAD, &format!("{path}?{OWN_PARAM}"));
        match self.send(request, Bytes::new(), RESPONSE_TIMEOUT).await?.status().as_u16() {
            204 => Ok(true),
            404 => Ok(false),
            status => Err(format!("the cluster's registry returned status {status}")),
        }
    }

    /// Starts an upload, and returns its path.
    async fn start_upload(&self) -> Result<String, String> {
        let request = self.request(Method::POST, "blobs/uploads/");
        upload_path(self.send(request, Bytes::new(), RESPONSE_TIMEOUT).await?).await
    }

    /// Adds a blob of the repository `from` without its content. Returns `false` unless that repository
    /// has the blob, and the account may read it there.
    pub async fn mount(&self, digest: &Digest, from: &str) -> Result<bool, String> {
        let request =
            self.request(Method::POST, &format!("blobs/uploads/?mount={digest}&from={from}"));
        let response = self.send(request, Bytes::new(), RESPONSE_TIMEOUT).await?;
        if response.status().as_u16() == 201 {
            return Ok(true);
        }

        // The registry has begun an upload instead.
        let request = self.request(Method::DELETE, &upload_path(response).await?);
        self.send(request, Bytes::new(), RESPONSE_TIMEOUT).await.map(|_| false)
    }

    /// Checks that the registry accepts an upload, and stores nothing.
    pub async fn check_push(&self) -> Result<(), String> {
        let request = self.request(Method::DELETE, &self.start_upload().await?);
        self.send(request, Bytes::new(), RESPONSE_TIMEOUT).await.map(drop)
    }

    /// Appends a chunk to an upload. The last one comes with the blob's digest.
    async fn append(&self, path: &str, chunk: Vec<u8>, end: Option<&Digest>) -> Result<(), String> {
        let request = match end {
            Some(digest) => self.request(Method::PUT, &format!("{path}?digest={digest}")),
            None => self.request(Method::PATCH, path),
        };
        check_success(self.send(request, chunk.into(), CHUNK_TIMEOUT).await?).await
    }

    /// Uploads a local blob, and keeps at most one chunk of it in memory.
    pub async fn upload(&self, digest: &Digest, mut content: impl Read) -> Result<(), String> {
        let path = self.start_upload().await?;
        loop {
            let mut chunk = Vec::new();
            let read = content.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk);
            if read.map_err(|e| e.to_string())? < CHUNK_BYTES {
                return self.append(&path, chunk, Some(digest)).await;
            }
            self.append(&path, chunk, None).await?;
        }
    }

    /// Uploads each chunk of a download while the next one arrives. No request to this registry
    /// stays open while the other registry stalls.
    pub(super) async fn copy_blob(
        &self,
        digest: &Digest,
        mut download: Download<'_, '_>,
    ) -> Result<(), String> {
        let mut chunk = download.read(CHUNK_BYTES).await?;
        let path = self.start_upload().await?;
        while !download.is_complete() {
            let uploaded = self.append(&path, chunk, None);
            (chunk, ()) = tokio::try_join!(download.read(CHUNK_BYTES), uploaded)?;
        }
        self.append(&path, chunk, Some(digest)).await
    }

    /// Stores a manifest under a tag or its digest. The registry must have its blobs.
    pub async fn put_manifest(
        &self,
        reference: &str,
        media_type: &str,
        text: Bytes,
        provenance: &Provenance,
    ) -> Result<(), String> {
        let request = self.request(Method::PUT, &format!("manifests/{reference}"));
        let request = request.header(CONTENT_TYPE, media_type);
        let request = request.header(PROVENANCE_HEADER, provenance.to_header());
        check_success(self.send(request, text, RESPONSE_TIMEOUT).await?).await
    }

    /// Returns a tag's image, unless the tag is missing or its data is lost.
    pub async fn find_tag(&self, tag: &str) -> Result<Option<(Digest, Provenance)>, String> {
        let request = self.request(Method::HEAD, &format!("manifests/{tag}"));
        let response = self.send(request, Bytes::new(), RESPONSE_TIMEOUT).await?;
        if response.status().as_u16() == 404 {
            return Ok(None);
        }

        let digest =
            header(&response, HeaderName::from_static("docker-content-digest")).parse::<Digest>();
        let provenance =
            Provenance::from_header(header(&response, HeaderName::from_static(PROVENANCE_HEADER)));
        check_success(response).await?;
        Ok(Some((digest?, provenance)))
    }

    /// Returns whether all blobs of an image, or of the images in an index, are there.
    pub(super) async fn has_image(&self, digest: &Digest) -> Result<bool, String> {
        let mut waiting = vec![digest.clone()];
        while let Some(digest) = waiting.pop() {
            let (media_type, text) = self.read_manifest(&digest).await?;
            let manifest = synod_oci::Manifest::parse(&media_type, &text)?;
            if let synod_oci::Manifest::Index(entries) = manifest {
                waiting.extend(entries.into_iter().map(|entry| entry.digest));
                continue;
            }

            for blob in manifest.required_blobs() {
                if !self.has_blob(&blob.digest).await? {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Returns a manifest's media type and text.
    pub async fn read_manifest(&self, digest: &Digest) -> Result<(String, Bytes), String> {
        let request = self.request(Method::GET, &format!("manifests/{digest}"));
        let response = self.send(request, Bytes::new(), RESPONSE_TIMEOUT).await?;
        if !response.status().is_success() {
            return check_success(response).await.map(|()| Default::default());
        }

        let media_type = header(&response, CONTENT_TYPE).to_owned();
        let text = tokio::time::timeout(RESPONSE_TIMEOUT, read_small(response)).await;
        let text = text.map_err(|_| "a manifest did not arrive in time")??;
        Ok((media_type, text))
    }

    /// Returns whether a deployment has written this manifest. It may have no provenance, but
    /// its JSON is compact and has sorted keys. Engines begin with `schemaVersion` or `mediaType`.
    pub async fn is_own_build(&self, digest: &Digest) -> Result<bool, String> {
        let (_, text) = self.read_manifest(digest).await?;
        Ok(text.starts_with(br#"{"config":{"digest":"#)
            && text.ends_with(br#"oci.image.manifest.v1+json","schemaVersion":2}"#))
    }

    /// Returns whether the registry can serve everything that a manifest references.
    pub async fn has_parts_of(&self, digest: &Digest) -> Result<bool, String> {
        let (media_type, text) = self.read_manifest(digest).await?;
        let manifest = Manifest::parse(&media_type, &text)?;
        for part in manifest.required_blobs() {
            if !self.has_blob(&part.digest).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Removes a tag that [`Repository::list_all`] has returned, if it is still unchanged and unused.
    pub async fn remove_unused(&self, tag: &str, revision: i64) -> Result<(), String> {
        let request =
            self.request(Method::DELETE, &format!("manifests/{tag}?{UNUSED_PARAM}={revision}"));
        check_success(self.send(request, Bytes::new(), RESPONSE_TIMEOUT).await?).await
    }

    /// Lists the images of all repositories that an account may read.
    pub async fn list_all(account: &S3Account) -> Result<Vec<StoredImage>, String> {
        let client = Repository::new(account, IMAGES_PATH)?;
        let request = client.request(Method::GET, "list");
        let response = client.send(request, Bytes::new(), LIST_TIMEOUT).await?;
        if !response.status().is_success() {
            return check_success(response).await.map(|()| Vec::new());
        }

        let body =
            tokio::time::timeout(LIST_TIMEOUT, read_body(response.into_body(), LIST_BYTES_MAX))
                .await;
        let body = body.map_err(|_| "the list of images did not arrive in time")??;
        let body = body.ok_or("the list of images is too long")?;
        serde_json::from_slice(&body).map_err(|e| format!("cannot read the list of images: {e}"))
    }
}

async fn upload_path(started: Response<Incoming>) -> Result<String, String> {
    let id = header(&started, LOCATION).rsplit('/').next().unwrap_or_default();
    let path = format!("blobs/uploads/{id}");
    check_success(started).await.map(|()| path)
}

async fn check_success(response: Response<Incoming>) -> Result<(), String> {
    let status = response.status();
    if status.is_success() {
        return Ok(());
    }
    let body = tokio::time::timeout(RESPONSE_TIMEOUT, read_small(response)).await;
    let body = body.ok().and_then(Result::ok).unwrap_or_default();
    let body: Value = serde_json::from_slice(&body).unwrap_or_default();
    let message = body["errors"][0]["message"].as_str().unwrap_or(status.as_str());
    Err(format!("the cluster's registry refused the request: {message}"))
}
