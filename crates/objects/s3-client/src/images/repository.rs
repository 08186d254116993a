//! The requests that write an image to the cluster's registry.

use super::http::{header, read_small, send};
use super::source::Download;
use crate::S3Account;
use crate::cluster::OWN_PARAM;
use crate::outbound::{HttpClient, Network};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_TYPE, LOCATION};
use http::request::Builder;
use http::{Method, Request, Response};
use hyper::body::Incoming;
use serde_json::Value;
use std::io::Read;
use std::time::Duration;
use synod_oci::Digest;

/// The time limit for a response to any other request than a chunk.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The time limit for uploading one chunk of a blob.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(3_600);
/// The size of those chunks, in bytes.
const CHUNK_BYTES: usize = 32 << 20;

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
            200 => Err("the registry runs an older release: upgrade all nodes".into()),
            status => Err(format!("the cluster's registry returned status {status}")),
        }
    }

    /// Starts an upload, and returns its path.
    async fn start_upload(&self) -> Result<String, String> {
        let request = self.request(Method::POST, "blobs/uploads/");
        let started = self.send(request, Bytes::new(), RESPONSE_TIMEOUT).await?;
        let id = header(&started, LOCATION).rsplit('/').next().unwrap_or_default();
        let path = format!("blobs/uploads/{id}");
        check_success(started).await.map(|()| path)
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
    ) -> Result<(), String> {
        let request = self.request(Method::PUT, &format!("manifests/{reference}"));
        let request = request.header(CONTENT_TYPE, media_type);
        check_success(self.send(request, text, RESPONSE_TIMEOUT).await?).await
    }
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
