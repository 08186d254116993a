//! Fallback locks and elections for plain etcd servers. They rely on a lease and provide no fencing
//! token.

use super::leases::renew;
use super::{ConnectArgs, display_bytes};
use crate::CliResult;
use std::time::Duration;
use synod_api_proto::etcdserverpb::lease_client::LeaseClient;
use synod_api_proto::v3electionpb::election_client::ElectionClient;
use synod_api_proto::v3lockpb::lock_client::LockClient;
use synod_api_proto::{etcdserverpb as pb, v3electionpb, v3lockpb};
use synod_cli_base::words;
use synod_client::Connection;
use synod_supervisor::guarded::{HeldResource, run_held};
use synod_supervisor::signals::{Signals, abandon_wait};

/// A lease with a keep-alive task, which exits when the lease is lost.
pub(crate) struct EtcdSession {
    channel: Connection,
    id: i64,
    renew_task: tokio::task::JoinHandle<String>,
}

impl EtcdSession {
    pub async fn open(c: &ConnectArgs, ttl: i64) -> CliResult<EtcdSession> {
        let channel = c.open().await?;
        let mut client = LeaseClient::new(channel.clone());
        let lease = c.call(client.lease_grant(pb::LeaseGrantRequest { ttl, id: 0 })).await?;
        let id = lease.id;
        let ttl = lease.ttl;
        let renew_task = synod_task::spawn(async move {
            let mut last_renewal = tokio::time::Instant::now();
            loop {
                tokio::time::sleep(Duration::from_millis(ttl as u64 * 1_000 / 3)).await;
                let sent_at = tokio::time::Instant::now();
                let remaining_ttl =
                    Duration::from_secs(ttl as u64).saturating_sub(last_renewal.elapsed());
                let request = tokio_stream::once(pb::LeaseKeepAliveRequest { id });
                match tokio::time::timeout(remaining_ttl, renew(&mut client, request)).await {
                    Ok(Ok(Some(_))) => last_renewal = sent_at,
                    Ok(Ok(None)) => return format!("lease {id:x} has expired or was revoked"),
                    Ok(Err(e)) if last_renewal.elapsed() >= Duration::from_secs(ttl as u64) => {
                        return e;
                    }
                    Ok(Err(_)) => {}
                    Err(_) => return format!("lease {id:x} could not be renewed in time"),
                }
            }
        });
        Ok(EtcdSession { channel, id, renew_task })
    }

    /// Runs the command while holding the lock.
    pub async fn lock(self, name: &str, command: &[String]) -> CliResult {
        let mut client = LockClient::new(self.channel.clone());
        let request = v3lockpb::LockRequest { name: name.to_owned().into(), lease: self.id };
        let locked = async move {
            let response = client.lock(request).await.map_err(|e| words(&e))?.into_inner();
            Ok(display_bytes(&response.key))
        };
        self.hold(locked, command).await
    }

    /// Runs the command while elected.
    pub async fn campaign(self, name: String, value: String, command: &[String]) -> CliResult {
        let mut client = ElectionClient::new(self.channel.clone());
        let request = v3electionpb::CampaignRequest {
            name: name.into(),
            lease: self.id,
            value: value.into(),
        };
        let elected = async move {
            let response = client.campaign(request).await.map_err(|e| words(&e))?.into_inner();
            Ok(response.leader.map(|l| display_bytes(&l.key)).unwrap_or_default())
        };
        self.hold(elected, command).await
    }

    async fn hold(
        mut self,
        acquire: impl Future<Output = CliResult<String>>,
        command: &[String],
    ) -> CliResult {
        let mut signals = Signals::listen()?;
        let acquired = tokio::select! {
            key = acquire => key,
            lost = &mut self.renew_task => return Err(lost.unwrap_or_default()),
            signal = signals.termination() => Err(abandon_wait(signal)),
        };
        let exit_code = match acquired {
            Ok(key) => {
                let environment = vec![("SYNOD_LOCK_KEY", key.clone())];
                let holding = HeldResource { environment, message: key };
                let lease_lost = async { (&mut self.renew_task).await.unwrap_or_default() };
                run_held(command, &holding, None, &mut signals, lease_lost).await
            }
            Err(e) => Err(e),
        };
        self.renew_task.abort();
        let revoke = pb::LeaseRevokeRequest { id: self.id };
        // If this fails, the lease expires after its TTL.
        let _ = LeaseClient::new(self.channel).lease_revoke(revoke).await;
        crate::exit_like(exit_code?)
    }
}
