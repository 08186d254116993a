//! Machine resource grants for programs that do not run as jobs.

use crate::backoff::jittered;
use crate::{Client, Error, GpuShare, ResourceGrant, ResourceNeeds, Session};
use bytes::Bytes;
use std::time::Duration;
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::resource_client::ResourceClient;
use tokio::runtime::Handle;
use tokio::time::Instant;

/// Delay before retrying on another endpoint.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Options for acquiring resources.
#[derive(Clone, Debug, Default)]
pub struct ResourceOptions {
    /// Required resources, all on one machine.
    pub needs: ResourceNeeds,
    /// Timeout. `None` waits until capacity is available or the session ends.
    pub wait: Option<Duration>,
    /// Fair-share queue; `default` if empty.
    pub queue: String,
    /// Priority within the queue, 0 to 100; defaults to 50.
    pub priority: Option<u32>,
    /// Human-readable owner; defaults to the session's name if empty.
    pub owner: String,
}

/// Resources granted to a session, held while it is safe and until they are released. Dropping the
/// grant releases them in the background.
pub struct Grant {
    /// Node that provides the resources.
    pub node: String,
    /// GPUs, or shares of them.
    pub gpus: Vec<GpuShare>,
    /// Ports, in request order.
    pub ports: Vec<u32>,
    /// Fencing token, greater than that of every earlier holder of any of these resources.
    pub token: i64,
    key: String,
    /// Releases the grant on drop.
    guard: GrantGuard,
}

/// Guard for a resource request that may have been granted.
struct GrantGuard {
    client: Client,
    session: i64,
    attempt: u64,
    runtime: Handle,
    armed: bool,
}

impl Drop for GrantGuard {
    fn drop(&mut self) {
        if self.armed {
            let client = self.client.clone();
            let session = self.session;
            let attempt = self.attempt;
            // If this fails, the request ends with the session.
            self.runtime
                .spawn(synod_task::boxed(async move { release(&client, session, attempt).await }));
        }
    }
}

async fn release(client: &Client, session: i64, attempt: u64) -> Result<(), Error> {
    let release = |channel| async move {
        ResourceClient::new(channel).release(v1::ResourceReleaseRequest { session, attempt }).await
    };
    match client.call_with_retry(release).await {
        Ok(_) | Err(Error::SessionOver) => Ok(()),
        Err(e) => Err(e),
    }
}

impl Session {
    /// Acquires resources on one machine once capacity is available. Returns [`Error::Held`] on
    /// timeout. Dropping the future cancels the request.
    pub async fn acquire_resources(&self, options: ResourceOptions) -> Result<Grant, Error> {
        let acquire = async {
            let grant = self.request_grant(options).await?;
            // On failure, dropping `grant` releases it in the background.
            self.wait_until_safe().await.then_some(grant).ok_or(Error::SessionOver)
        };
        tokio::select! {
            biased;
            grant = acquire => grant,
            () = self.over() => Err(Error::SessionOver),
        }
    }

    async fn request_grant(&self, options: ResourceOptions) -> Result<Grant, Error> {
        let client = self.client().clone();
        let attempt = self.acquisitions().next();
        let mut guard = GrantGuard {
            client: client.clone(),
            session: self.id(),
            attempt,
            runtime: Handle::current(),
            armed: true,
        };
        let until = options.wait.and_then(|wait| Instant::now().checked_add(wait));
        let mut request = v1::ResourceAcquireRequest {
            session: self.id(),
            needs: Some(options.needs),
            wait_ms: 0,
            attempt,
            queue: options.queue,
            priority: options.priority,
            owner: options.owner,
        };
        let mut rounds = 0;
        let granted = loop {
            if let Some(until) = until {
                let left = until.saturating_duration_since(Instant::now());
                request.wait_ms = u64::try_from(left.as_millis()).unwrap_or(u64::MAX).max(1);
            }
            let (number, channel) = client.endpoints.current();
            let mut resources = ResourceClient::new(channel);
            match client.await_or_failover(number, resources.acquire(request.clone())).await {
                Ok(response) => break response.into_inner(),
                Err(Error::Unavailable(e)) => {
                    rounds += 1;
                    let timed_out = until.is_some_and(|until| Instant::now() >= until);
                    if timed_out && rounds >= client.endpoints.count() {
                        return Err(Error::Unavailable(e));
                    }
                    tokio::time::sleep(jittered(RETRY_DELAY)).await;
                }
                Err(e) => {
                    // A server rejected the request, so there is nothing to release.
                    guard.armed = false;
                    return Err(e);
                }
            }
        };
        let v1::ResourceAcquireResponse { node, gpus, ports, token, key, .. } = granted;
        Ok(Grant { node, gpus, ports, token, key, guard })
    }
}

impl Grant {
    /// Returns the grant's key, whose creation revision is the token. A transaction that compares
    /// that revision writes only while the grant is held.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Waits until the servers report the grant lost. While no server responds, rely on the
    /// session's deadline instead.
    pub async fn lost(&self) {
        let key = Bytes::copy_from_slice(self.key.as_bytes());
        while !matches!(self.guard.client.wait_until_lost(&key, (self.token, 0)).await, Ok(true)) {
            tokio::time::sleep(jittered(RETRY_DELAY)).await;
        }
    }

    /// Releases the resources.
    pub async fn release(mut self) -> Result<(), Error> {
        let done = release(&self.guard.client, self.guard.session, self.guard.attempt).await;
        // On error, `Drop` retries in the background.
        self.guard.armed = done.is_err();
        done
    }
}

impl Client {
    /// Lists all granted and pending resource requests.
    pub async fn grants(&self) -> Result<Vec<ResourceGrant>, Error> {
        let list = |channel| async move {
            ResourceClient::new(channel).list(v1::ResourceListRequest {}).await
        };
        Ok(self.call_with_retry(list).await?.grants)
    }
}
