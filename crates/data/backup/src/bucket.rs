//! A target in an S3 bucket. `object_store` signs and retries the requests, and renews the
//! credentials of roles.

mod checksum;
mod key_test;
mod lifecycle;
mod object_lock;
mod profile;
mod request;
mod service;
mod settings;
#[cfg(test)]
mod tests;
mod versions;

pub use key_test::KeyRights;
pub use lifecycle::Lifecycle;
pub use object_lock::{DefaultLock, Extension};
pub(crate) use versions::{Past, UNVERSIONED, Version, Versions};

use crate::BackupKey;
use crate::target::if_exists;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::header::IF_NONE_MATCH;
use http::{HeaderMap, HeaderValue};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, AwsCredentialProvider};
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path;
use object_store::{ClientOptions, ObjectStoreExt};
use service::{Peer, RequestError, Service};
use settings::{Identity, MISSING_CREDENTIALS, Settings};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use synod_s3_client::S3Url;
use synod_s3_client::outbound::{HttpClient, Network, Trust, find_cause};
use synod_s3_client::signing::encode_path;
use tokio::runtime::Runtime;

/// The default of the stall timeout, as in the AWS CLI.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The stall timeouts of a container's credential agent, and of the instance metadata service.
/// Outside a cloud nothing answers at the address of the latter.
const AGENT_TIMEOUT: Duration = Duration::from_secs(5);
const METADATA_TIMEOUT: Duration = Duration::from_secs(1);
const CONCURRENT_DELETES: usize = 16;

/// A prefix in a bucket.
pub struct Bucket {
    url: S3Url,
    /// Builds clients whose paths are relative to the prefix. The prefix is a part of their URL,
    /// because a [`Path`] cannot hold every key: `a//b` is not one.
    builder: AmazonS3Builder,
    files: AmazonS3,
    /// A client of the whole bucket, for listings.
    root: AmazonS3,
    service: Service,
    pub(crate) endpoint: String,
    region: String,
    /// Whether the store has rejected the condition of [`Bucket::create`].
    lacks_conditions: AtomicBool,
    /// Makes this a read-only view of an earlier time.
    pub(crate) past: Option<Past>,
    /// `None` only during drop.
    runtime: Option<Runtime>,
}

impl Drop for Bucket {
    fn drop(&mut self) {
        // The caller may be an async task, which must not block.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

fn to_io_error(error: object_store::Error) -> io::Error {
    match find_cause::<RequestError>(&error) {
        Some(cause) => io::Error::new(cause.kind, cause.reason.clone()),
        None => io::Error::other(error.to_string()),
    }
}

/// Returns the source of an identity's credentials. Every address is set explicitly, and those on
/// this machine or its link are never reached through a proxy.
fn credential_provider(
    identity: &Identity,
    http: &HttpClient,
    trust: Trust<'_>,
    report: fn(&str),
) -> Result<AwsCredentialProvider, String> {
    use AmazonS3ConfigKey as Key;
    let builder = |http: HttpClient, peer| {
        Service::new(http, peer, report).builder().with_bucket_name("unused")
    };
    let direct = |timeout| HttpClient::for_store(&Network::direct(timeout), trust);
    let builder = match identity {
        Identity::Keys { id, secret, token } => {
            let keys = builder(http.clone(), Peer::Sts);
            let keys = keys.with_access_key_id(id).with_secret_access_key(secret);
            token.iter().fold(keys, |keys, token| keys.with_token(token))
        }
        Identity::Web { token_file, role, session, endpoint } => builder(http.clone(), Peer::Sts)
            .with_config(Key::WebIdentityTokenFile, token_file)
            .with_config(Key::RoleArn, role)
            .with_config(Key::RoleSessionName, session)
            .with_config(Key::StsEndpoint, endpoint),
        Identity::Container { url, token_file, token } => {
            // The library takes a URL only with a token file. The service replaces an empty token.
            let token_file = token_file.as_deref().unwrap_or("/dev/null");
            builder(direct(AGENT_TIMEOUT)?, Peer::Agent { token: token.clone() })
                .with_config(Key::ContainerCredentialsFullUri, url)
                .with_config(Key::ContainerAuthorizationTokenFile, token_file)
        }
        Identity::Instance { endpoint } => {
            builder(direct(METADATA_TIMEOUT)?, Peer::Metadata).with_metadata_endpoint(endpoint)
        }
    };
    Ok(builder.build().map_err(|e| e.to_string())?.credentials().clone())
}

impl Bucket {
    /// Finds the credentials, but sends nothing to the store.
    pub(crate) fn open(
        url: S3Url,
        variable: &dyn Fn(&str) -> Option<String>,
        report: fn(&str),
    ) -> Result<Bucket, String> {
        if url.key.split('/').any(|segment| [".", ".."].contains(&segment)) {
            return Err(format!("{url}: a prefix must not have . or .. between its slashes"));
        }
        let settings = Settings::resolve(variable, &|path| {
            let bytes = std::fs::read(path)?;
            synod_formats::decode_text(&bytes).map_err(std::io::Error::other)
        })?;
        let trust = Trust { bundle: settings.ca_bundle.as_deref(), cluster: None };
        let http = HttpClient::for_store(&Network::from_env(variable, STALL_TIMEOUT)?, trust)?;
        let credentials = credential_provider(&settings.identity, &http, trust, report)?;
        let service = Service::new(http, Peer::Store, report);
        // The library signs the host in lower case.
        let endpoint = settings.endpoint.to_ascii_lowercase();
        let builder = service
            .clone()
            .builder()
            .with_endpoint(&endpoint)
            // The library's bulk request has a checksum header that some stores refuse.
            .with_disable_bulk_delete(true)
            .with_region(&settings.region)
            .with_credentials(credentials.clone());
        let root = builder.clone().with_bucket_name(encode_path(&url.bucket)).build();
        let base = encode_path(&format!("{}/{}", url.bucket, url.join("").key));
        let builder = builder.with_bucket_name(base.strip_suffix('/').unwrap_or(&base));
        let files = builder.clone().build().map_err(|e| e.to_string())?;
        let root = root.map_err(|e| e.to_string())?;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .thread_name("backup-s3")
            .enable_all()
            .build()
            .map_err(|e| format!("cannot start the S3 client's runtime: {e}"))?;
        let bucket = Bucket {
            url,
            builder,
            files,
            root,
            service,
            endpoint,
            region: settings.region.clone(),
            lacks_conditions: AtomicBool::new(false),
            past: None,
            runtime: Some(runtime),
        };
        let fetched = bucket.wait(async move { credentials.get_credential().await });
        fetched.map_err(|e| match &settings.identity {
            Identity::Instance { .. } => {
                format!("{MISSING_CREDENTIALS}. No role was found either: {e}")
            }
            _ => format!("cannot get S3 credentials: {e}"),
        })?;
        Ok(bucket)
    }

    pub(crate) fn url(&self) -> &S3Url {
        &self.url
    }

    /// Runs a task on the client's threads, and waits for it.
    fn wait<T: Send + 'static>(
        &self,
        task: impl Future<Output = object_store::Result<T>> + Send + 'static,
    ) -> io::Result<T> {
        let (sender, receiver) = std::sync::mpsc::sync_channel(1);
        if let Some(runtime) = &self.runtime {
            runtime.spawn(synod_task::boxed(async move {
                sender.send(task.await.map_err(to_io_error)).is_ok()
            }));
        }
        receiver.recv().unwrap_or_else(|_| Err(io::Error::other("the S3 client has shut down")))
    }

    fn with_name<T>(&self, name: &str, result: io::Result<T>) -> io::Result<T> {
        result.map_err(|e| io::Error::new(e.kind(), format!("{}: {e}", self.url.join(name))))
    }

    pub(crate) fn get(&self, name: &str) -> io::Result<Vec<u8>> {
        if let Some(past) = &self.past {
            return past.get(self, name);
        }

        let files = self.files.clone();
        let path = Path::parse(name);
        let bytes = self.wait(async move { files.get(&path?).await?.bytes().await });
        self.with_name(name, bytes).map(Vec::from)
    }

    pub(crate) fn length(&self, name: &str) -> io::Result<u64> {
        if let Some(past) = &self.past {
            return past.length(name);
        }

        let files = self.files.clone();
        let path = Path::parse(name);
        self.with_name(name, self.wait(async move { Ok(files.head(&path?).await?.size) }))
    }

    pub(crate) fn put(&self, name: &str, bytes: Vec<u8>) -> io::Result<()> {
        let headers = checksum::headers(name, &bytes, None)?;
        self.upload(name, bytes.into(), headers)
    }

    /// See [`crate::Target::create`].
    pub(crate) fn create(
        &self,
        name: &str,
        bytes: Vec<u8>,
        key: Option<&BackupKey>,
    ) -> io::Result<()> {
        let plain = checksum::headers(name, &bytes, key)?;
        let bytes = Bytes::from(bytes);
        if self.lacks_conditions.load(Relaxed) {
            return self.upload(name, bytes, plain);
        }

        let mut conditional = plain.clone();
        conditional.insert(IF_NONE_MATCH, HeaderValue::from_static("*"));
        let is_rejection = |e: &io::Error| e.kind() == io::ErrorKind::Unsupported;
        match self.upload(name, bytes.clone(), conditional.clone()) {
            Err(e) if is_rejection(&e) => {}
            result => return result,
        }

        // The store may have rejected something else than the condition, such as an expired token.
        if if_exists(self.length(name))?.is_some() {
            let refusal = io::Error::new(io::ErrorKind::PermissionDenied, "the file exists");
            return self.with_name(name, Err(refusal));
        }
        self.upload(name, bytes.clone(), plain)?;

        // A store that knows the condition now answers that the file exists.
        if self.upload(name, bytes, conditional).is_err_and(|e| is_rejection(&e)) {
            self.lacks_conditions.store(true, Relaxed);
        }
        Ok(())
    }

    fn upload(&self, name: &str, bytes: Bytes, headers: HeaderMap) -> io::Result<()> {
        self.check_present()?;

        // The library's only way to add a header is a client of its own.
        let options = ClientOptions::new().with_default_headers(headers);
        let files = self.builder.clone().with_client_options(options).build();
        let path = Path::parse(name);
        self.with_name(
            name,
            self.wait(async move { files?.put(&path?, bytes.into()).await.map(drop) }),
        )
    }

    /// Returns the names and lengths of the files in a subdirectory, and the names of its directories.
    pub(crate) fn list(&self, dir: &str) -> io::Result<Vec<(String, Option<u64>)>> {
        if let Some(past) = &self.past {
            return Ok(past.list(dir));
        }

        let root = self.root.clone();
        let prefix = self.url.join(dir).join("").key;
        let listed = self.wait(async move {
            let mut files = Vec::new();
            let mut page_token = None;
            loop {
                let delimiter = Some("/".into());
                let options = PaginatedListOptions { delimiter, page_token, ..Default::default() };
                let page = root.list_paginated(Some(&prefix), options).await?;
                files.extend(page.result.objects.iter().filter_map(|object| {
                    Some((object.location.filename()?.to_owned(), Some(object.size)))
                }));
                let dirs = page.result.common_prefixes.iter().filter_map(Path::filename);
                files.extend(dirs.map(|name| (name.to_owned(), None)));
                page_token = page.page_token.filter(|token| !token.is_empty());
                if page_token.is_none() {
                    return Ok(files);
                }
            }
        });
        self.with_name(dir, listed)
    }

    /// Deletes files, and returns the result for each. Missing ones are not an error.
    pub(crate) fn delete(&self, names: &[String]) -> io::Result<Vec<io::Result<()>>> {
        self.check_present()?;

        let deletes = names.iter().map(|name| {
            let files = self.files.clone();
            let path = Path::parse(name);
            async move { files.delete(&path?).await }
        });
        let deletes = stream::iter(deletes.collect::<Vec<_>>()).buffered(CONCURRENT_DELETES);
        let results: Vec<_> = self.wait(async move { Ok(deletes.collect().await) })?;
        let results = names.iter().zip(results).map(|(name, result)| {
            self.with_name(name, if_exists(result.map_err(to_io_error))).map(drop)
        });
        Ok(results.collect())
    }
}
