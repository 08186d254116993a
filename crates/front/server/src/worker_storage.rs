//! The storage of `synod worker --listen-storage`, which holds objects but takes no part in
//! consensus.

use crate::CliResult;
use crate::object_store::{WORKER_PATH, build_runtime, location};
use bytes::Bytes;
use clap::Args;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use synod_client::{Access, Client};
use synod_http::{ListenConfig, ServerHandle};
use synod_jobs_agent::MachineSettings;
use synod_s3::{ClusterLink, LinkFuture, StorageWorkerConfig};
use synod_tls::{Stream, Tls};
use tokio::runtime::Runtime;

/// The storage flags of `synod worker`.
#[derive(Args)]
pub(crate) struct StorageArgs {
    /// Hold replicas and shards of objects in --data-dir, and serve them to the other nodes at this
    /// address; uses TLS if the worker has a certificate
    #[arg(long, env = "SYNOD_LISTEN_STORAGE", value_name = "HOST:PORT")]
    listen_storage: Option<SocketAddr>,
    /// URL at which the other nodes reach --listen-storage, if it differs from that address
    #[arg(
        long,
        env = "SYNOD_ADVERTISE_STORAGE_URL",
        value_name = "URL",
        requires = "listen_storage"
    )]
    advertise_storage_url: Option<String>,
}

/// The parts of a worker that its storage shares.
pub(crate) struct WorkerContext<'a> {
    pub name: &'a str,
    pub data_dir: &'a Path,
    pub endpoints: &'a [String],
    pub access: &'a Access,
    pub tls: Option<Arc<Tls>>,
    pub machine: &'a MachineSettings,
}

/// A worker's running storage. Dropping it ends all transfers, none of which was acknowledged.
pub(crate) struct WorkerStorage {
    runtime: Option<Runtime>,
    _serving: Option<ServerHandle>,
}

impl Drop for WorkerStorage {
    fn drop(&mut self) {
        // Dropping a runtime blocks, which async code must not.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl StorageArgs {
    /// Starts the storage, if enabled. It has its own threads, so that bulk data does not delay the
    /// renewal of the worker's session.
    pub(crate) async fn start(
        &self,
        worker: WorkerContext<'_>,
    ) -> CliResult<Option<WorkerStorage>> {
        let Some(address) = self.listen_storage else { return Ok(None) };
        if address.ip().is_unspecified() && self.advertise_storage_url.is_none() {
            return Err(format!("--listen-storage {address} needs --advertise-storage-url"));
        }
        let config = StorageWorkerConfig {
            name: worker.name.to_owned(),
            dir: worker.data_dir.join("objects"),
            listen: ListenConfig { tls: worker.tls, setting: "--listen-storage", ..address.into() },
            url: self.advertise_storage_url.clone(),
            location: location(worker.machine),
        };
        let endpoints = worker.endpoints.to_vec();
        let access = worker.access.clone();
        let runtime = build_runtime()?;
        let started = runtime.spawn(synod_task::boxed(async move {
            let client = Client::connect_as(endpoints, &access).await.map_err(|e| e.to_string())?;
            synod_s3::start_worker(config, Arc::new(MemberLink { client, access })).await
        }));
        let mut storage = WorkerStorage { runtime: Some(runtime), _serving: None };
        let started = started.await.map_err(|e| e.to_string()).and_then(|started| started);
        storage._serving = Some(started.map_err(|e| format!("storage: {e}"))?);
        Ok(Some(storage))
    }
}

/// A worker's connection to the members.
struct MemberLink {
    client: Client,
    access: Access,
}

impl ClusterLink for MemberLink {
    fn call(&self, request: String) -> LinkFuture<'_, Bytes> {
        Box::pin(async move {
            let reply = self.client.post_with_retry(WORKER_PATH, &request).await;
            let reply = reply.map_err(|e| io::Error::other(e.to_string()))?;
            let hint = match reply.status {
                200 => return Ok(reply.body),
                401 | 403 | 404 => {
                    "; a storage worker needs WRITE on synod/api/storage, and the cluster's members must run the same version as this worker"
                }
                _ => "",
            };
            let text = String::from_utf8_lossy(&reply.body);
            Err(io::Error::other(format!("{}{hint}", text.trim())))
        })
    }

    fn dial(&self, url: String) -> LinkFuture<'_, Stream> {
        Box::pin(async move { self.access.dial(&url, "http/1.1").await })
    }
}
