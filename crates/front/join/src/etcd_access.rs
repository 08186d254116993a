//! Gives a node the certificate with which a container's relay reaches its application's keys.
//!
//! The certificate's user has a permission on one prefix, and nothing else. A joined worker gets it
//! only while it has a task of a job that asks for it. Each caller has a user of its own for that, so
//! the certificates end when the caller's access does.

use crate::scope::{granted_jobs, job_record};
use crate::service::{JoinService, Refusal};
use std::time::Duration;
use synod_jobs_records::api::EtcdAccess;
use synod_jobs_records::etcd_prefix;
use synod_kv_coordination::{Principal, prefix_range, worker_name};
use synod_kv_services::users::etcd_user;
use synod_kv_state::RangeGrant;

/// A node renews it every minute. It is short, because it outlasts the task.
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(86_400);

impl JoinService {
    /// `caller` must be a joined worker, or may write all jobs.
    pub async fn etcd_access(&self, name: &str, caller: &Principal) -> Result<EtcdAccess, Refusal> {
        self.keyspace.barrier().await?;
        let users = self.keyspace.users();
        let is_placed = worker_name(&users, caller)
            .is_none_or(|worker| granted_jobs(&self.keyspace, worker).contains(name));
        let record = job_record(&self.keyspace, name).filter(|record| {
            let previous = record.rollout.previous.iter().map(|version| &version.job);
            is_placed && previous.chain([&record.job]).any(|job| job.uses_etcd())
        });
        let record = record.ok_or_else(|| {
            Refusal::Invalid("this node has no task of such a job with `x-synod.etcd`".into())
        })?;
        // A learner accepts connections and refuses their calls, so a gateway would never leave it.
        let urls = |scheme: &str| {
            self.endpoints_of(false).iter().map(|address| format!("{scheme}://{address}")).collect()
        };
        let published = self.keyspace.handle().published();
        let mut advertised = published.members().values().flat_map(|member| &member.client_urls);
        if !users.enabled && !advertised.any(|url| url.starts_with("https:")) {
            return Ok(EtcdAccess { urls: urls("http"), identity: String::new() });
        }
        let authority = self.authority().map_err(|refusal| {
            match refusal {
            Refusal::Conflict(_) => Refusal::Conflict(
                "`x-synod.etcd` needs a cluster with users and a cluster file, or one with neither \
                 users nor TLS"
                    .into(),
            ),
            other => other,
        }
        })?;
        let application = record.job.application_name();
        let user = etcd_user(application, caller.user().map(|name| &**name));
        let role = format!("synod:etcd:{application}");
        let range = prefix_range(etcd_prefix(application).as_bytes());
        self.ensure_role(&role, vec![RangeGrant { range, read: true, write: true }]).await?;
        self.ensure_user(user.clone(), &[&role]).await?;
        let pair = authority.issue(&user, Vec::new(), CERTIFICATE_LIFETIME);
        let pair = pair.map_err(Refusal::Invalid)?;
        Ok(EtcdAccess { urls: urls("https"), identity: pair.cert + &pair.key })
    }
}
