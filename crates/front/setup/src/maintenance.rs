//! The cluster's lock for work that takes machines down one at a time. Two such commands at once could
//! take away the quorum.

use crate::error::{Error, Result};
use crate::system::io_error;
use std::time::Duration;
use synod_client::{Access, Client, Lock, LockOptions, Session, SessionOptions, Wait};
use synod_jobs_rules::rebalance::MAINTENANCE_LOCK;
use tokio::runtime::Runtime;

/// How long the cluster has to answer.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A connection whose runtime renews the lock while this thread waits for `ssh`.
pub struct Maintenance {
    pub runtime: Runtime,
    pub client: Client,
    held: Option<(Session, Lock)>,
}

impl Maintenance {
    pub fn connect(endpoints: &[String], access: &Access) -> Result<Maintenance> {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.map_err(io_error("start", "a runtime"))?;
        let client = runtime.block_on(Client::connect_as(endpoints, access));
        let client = client.map_err(|e| Error::Cluster(e.to_string()))?;
        Ok(Maintenance { runtime, client, held: None })
    }

    /// Takes the lock, which outlasts a killed command by `ttl`. Returns false if another command has it.
    pub fn try_lock(&mut self, command: &str, ttl: Duration, wait: Wait) -> Result<bool> {
        let lock = async {
            let open =
                self.client.open_session(SessionOptions { ttl, ..SessionOptions::named(command) });
            let session = tokio::time::timeout(TIMEOUT, open).await.ok()?;
            let options = LockOptions { wait, ..LockOptions::default() };
            Some(match session {
                Ok(session) => {
                    session.lock_with(MAINTENANCE_LOCK, options).await.map(|lock| (session, lock))
                }
                Err(e) => Err(e),
            })
        };
        match self.runtime.block_on(lock) {
            Some(Ok(held)) => self.held = Some(held),
            Some(Err(synod_client::Error::Held(_))) => {}
            Some(Err(e)) => return Err(Error::Cluster(e.to_string())),
            None => return Err(Error::Cluster("the cluster does not answer".into())),
        }
        Ok(self.held.is_some())
    }

    pub fn has_lock(&self) -> bool {
        self.held.as_ref().is_some_and(|(session, _)| session.is_safe())
    }

    /// Releases the lock, which would otherwise have to expire.
    pub fn close(self) {
        if let Some((session, lock)) = self.held {
            self.runtime.block_on(async {
                let _ = tokio::time::timeout(TIMEOUT, session.close()).await;
                drop(lock);
            });
        }
        self.runtime.shutdown_background();
    }
}

pub fn busy() -> Error {
    Error::Cluster(
        "nothing was changed, because another `synod machine reboot` or `synod upgrade` is running, or was killed in the last 90 s".into(),
    )
}
