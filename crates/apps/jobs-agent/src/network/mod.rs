//! A node's part in the [containers' network](synod_jobs_network).

pub(crate) mod allocator;
mod controller;
mod forwards;
mod names;
mod peers;
mod records;
mod routed_drain;
mod topology;

pub(crate) use names::NameOwners;
pub(crate) use routed_drain::drain_routed;

use crate::NodeSettings;
use crate::directory::Directory;
use controller::{Controller, Request};
use std::io;
use std::time::Duration;
use synod_client::Client;
use synod_jobs_network::{Lease, NodeNetwork};
use synod_jobs_router::{Attachment, Router};
use tokio::sync::{mpsc, oneshot, watch};

/// The time that a new container waits for its address.
const LEASE_TIMEOUT: Duration = Duration::from_secs(30);

/// A handle to the thread that runs the node's router. Dropping the last one leaves the router to the
/// next agent.
#[derive(Clone)]
pub(crate) struct NetworkHandle {
    requests: mpsc::UnboundedSender<Request>,
    /// What the node's record is to say about the network.
    pub reports: watch::Receiver<NodeNetwork>,
}

/// Keeps a run's address. Once this is dropped, the address is freed as soon as the run has no shim.
pub(crate) struct AddressGuard {
    requests: mpsc::UnboundedSender<Request>,
    run: String,
}

impl Drop for AddressGuard {
    fn drop(&mut self) {
        let _ = self.requests.send(Request::Unguard(std::mem::take(&mut self.run)));
    }
}

impl NetworkHandle {
    /// Returns whether containers may depend on the node's router.
    pub fn has_run(settings: &NodeSettings) -> bool {
        Router::has_run(&settings.dir.join(controller::ROUTER_DIR))
    }

    /// Takes over the router of an earlier agent. A new one is made once the cluster has an isolated job.
    pub async fn start(
        client: &Client,
        settings: &NodeSettings,
        directory: Directory,
    ) -> io::Result<NetworkHandle> {
        let ((requests, received), (ready, reports)) =
            (mpsc::unbounded_channel(), oneshot::channel());
        let client = client.clone();
        let settings = settings.clone();
        let main = tokio::runtime::Handle::current();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        // The kernel's changes and the firewall's programs block, and must not delay the node's session.
        std::thread::Builder::new().name("network".into()).spawn(move || match Controller::new(
            client, settings, directory, main,
        ) {
            Ok(controller) => {
                let _ = ready.send(Ok(controller.subscribe()));
                runtime.block_on(controller.run(received));
            }
            Err(e) => drop(ready.send(Err(e))),
        })?;
        Ok(NetworkHandle { requests, reports: reports.await.map_err(io::Error::other)?? })
    }

    pub fn guard(&self, run: &str) -> AddressGuard {
        let _ = self.requests.send(Request::Guard(run.to_owned()));
        AddressGuard { requests: self.requests.clone(), run: run.to_owned() }
    }

    /// Sets an address aside for a container that cannot start yet, so that its names resolve meanwhile.
    pub fn reserve(&self, lease: Lease) {
        let _ = self.requests.send(Request::Lease(lease, oneshot::channel().0));
    }

    /// Leases an address to a new container, whose run is guarded. Returns once the cluster has stored it.
    pub async fn lease(&self, lease: Lease) -> Result<Attachment, String> {
        let (reply, granted) = oneshot::channel();
        let _ = self.requests.send(Request::Lease(lease, reply));
        let error = match tokio::time::timeout(LEASE_TIMEOUT, granted).await {
            Ok(Ok(Ok(attachment))) => return Ok(attachment),
            Ok(Ok(Err(error))) => error,
            _ => match self.reports.borrow().clone() {
                NodeNetwork { error, .. } if !error.is_empty() => error,
                NodeNetwork { tunnel: None, .. } => {
                    "this node has no subnet; upgrade the voters before the workers".into()
                }
                _ => "the cluster has not stored it in time".into(),
            },
        };
        Err(format!("cannot give the container an address: {error}"))
    }

    /// Removes the router and the machine's rules, after all tasks have stopped.
    pub async fn remove(&self) {
        let (reply, removed) = oneshot::channel();
        let _ = self.requests.send(Request::Remove(reply));
        let _ = removed.await;
    }
}
