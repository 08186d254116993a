//! Resources of the cluster's machines, for programs that are no jobs.

use crate::backoff::jittered;
use crate::{Client, Error, GpuShare, ResourceGrant, ResourceNeeds, Session};
use bytes::Bytes;
use std::time::Duration;
use synod_etcd_proto::synod::v1;
use synod_etcd_proto::synod::v1::resource_client::ResourceClient;
use tokio::runtime::Handle;
use tokio::time::Instant;

/// Pause before a call is made again at another endpoint.
const AFTER_FAILURE: Duration = Duration::from_millis(50);

/// How resources are asked for.
#[derive(Clone, Debug, Default)]
pub struct ResourceOptions {
    /// What, all of one machine.
    pub needs: ResourceNeeds,
    /// For how long; `None`: until there is room, or the session is over.
    pub wait: Option<Duration>,
    /// Among whom the cluster is shared fairly; empty: `default`.
    pub queue: String,
    /// 0 to 100: who comes first in a queue; `None`: 50.
    pub priority: Option<u32>,
    /// Who asks, for people to read; the session's name if empty.
    pub owner: String,
}

/// Resources that a session has. They are its own as long as it is safe and they were not
/// released. Dropping it releases them in the background.
pub struct Grant {
    /// The node whose machine has them.
    pub node: String,
    /// GPUs, or shares of them.
    pub gpus: Vec<GpuShare>,
    /// Ports, in the order in which they were asked for.
    pub ports: Vec<u32>,
    /// The fencing token: greater than that of whoever had any of it before.
    pub token: i64,
    key: String,
    /// Releases it.
    asked: Asked,
}

/// What a session has asked for, and perhaps got.
struct Asked {
    client: Client,
    session: i64,
    attempt: u64,
    runtime: Handle,
    open: bool,
}

impl Drop for Asked {
    fn drop(&mut self) {
        if self.open {
            let (client, session, attempt) = (self.client.clone(), self.session, self.attempt);
            // If it fails, it ends with its session.
            self.runtime.spawn(async move { release(&client, session, attempt).await });
        }
    }
}

async fn release(client: &Client, session: i64, attempt: u64) -> Result<(), Error> {
    let release = |channel| async move {
        ResourceClient::new(channel).release(v1::ResourceReleaseRequest { session, attempt }).await
    };
    match client.again(release).await {
        Ok(_) | Err(Error::SessionOver) => Ok(()),
        Err(e) => Err(e),
    }
}

impl Session {
    /// Takes resources of one machine, as soon as there is room: [`Error::Held`] if that took
    /// too long. When the call is dropped, nothing is asked for any more.
    pub async fn acquire_resources(&self, options: ResourceOptions) -> Result<Grant, Error> {
        let taking = async {
            let grant = self.ask_for(options).await?;
            // Otherwise it is released in the background.
            self.relied_on().await.then_some(grant).ok_or(Error::SessionOver)
        };
        tokio::select! {
            biased;
            grant = taking => grant,
            () = self.over() => Err(Error::SessionOver),
        }
    }

    async fn ask_for(&self, options: ResourceOptions) -> Result<Grant, Error> {
        let (client, attempt) = (self.client().clone(), self.acquisitions().next());
        let mut asked = Asked {
            client: client.clone(),
            session: self.id(),
            attempt,
            runtime: Handle::current(),
            open: true,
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
        let got = loop {
            if let Some(until) = until {
                let left = until.saturating_duration_since(Instant::now());
                request.wait_ms = u64::try_from(left.as_millis()).unwrap_or(u64::MAX).max(1);
            }
            let (number, channel) = client.endpoints.current();
            let mut resources = ResourceClient::new(channel);
            match client.waited(number, resources.acquire(request.clone())).await {
                Ok(answer) => break answer.into_inner(),
                Err(Error::Unavailable(e)) => {
                    rounds += 1;
                    let over = until.is_some_and(|until| Instant::now() >= until);
                    if over && rounds >= client.endpoints.count() {
                        return Err(Error::Unavailable(e));
                    }
                    tokio::time::sleep(jittered(AFTER_FAILURE)).await;
                }
                Err(e) => {
                    // A server has decided: there is nothing to release.
                    asked.open = false;
                    return Err(e);
                }
            }
        };
        let v1::ResourceAcquireResponse { node, gpus, ports, token, key, .. } = got;
        Ok(Grant { node, gpus, ports, token, key, asked })
    }
}

impl Grant {
    /// The key that stands for it in the keyspace, created at the revision that is the token: a
    /// transaction that compares this writes only while nobody else can have the resources.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Returns when it is there no more, as the servers tell. As long as no server answers, the
    /// session's deadline counts.
    pub async fn lost(&self) {
        let key = Bytes::copy_from_slice(self.key.as_bytes());
        while !matches!(self.asked.client.gone(&key, (self.token, 0)).await, Ok(true)) {
            tokio::time::sleep(jittered(AFTER_FAILURE)).await;
        }
    }

    /// Gives it back.
    pub async fn release(mut self) -> Result<(), Error> {
        let done = release(&self.asked.client, self.asked.session, self.asked.attempt).await;
        // Otherwise it is tried again in the background.
        self.asked.open = done.is_err();
        done
    }
}

impl Client {
    /// All resources that sessions have or wait for.
    pub async fn grants(&self) -> Result<Vec<ResourceGrant>, Error> {
        let list = |channel| async move {
            ResourceClient::new(channel).list(v1::ResourceListRequest {}).await
        };
        Ok(self.again(list).await?.grants)
    }
}
