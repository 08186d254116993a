//! The leader's loop that tells the balancers which hosts the teams were granted, and which proxy is in
//! front of them. It also withdraws the teams' certificates for the hosts that they have lost.

use crate::access::{Permissions, granted_hosts};
use crate::replica::Replica;
use crate::routes::{owner_of, stored_routes};
use crate::service::job_error;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use synod_api_records::routes::{FRONT_PROXY, FRONT_PROXY_COPY, HOST_GRANTS, HostGrants};
use synod_jobs::JobError;
use synod_jobs::model::state::records::encode;
use synod_kv_coordination::{Principal, matches_pattern, txn};
use synod_kv_runtime::MemberHandle;
use synod_kv_services::access::run_as;
use synod_kv_services::{Keyspace, LeaderJob};
use synod_kv_state::{AuthStore, Command};

/// The time between two comparisons. Roles are not keys, so they cannot be watched.
const INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(5);

pub(crate) struct Publisher(pub Keyspace);

fn compute(replica: &Replica, users: &AuthStore) -> Result<HostGrants, JobError> {
    let mut grants = HostGrants::default();
    if granted_hosts(users).next().is_none() {
        return Ok(grants);
    }
    let permissions = Permissions { users, principal: &Principal::Member };
    let mut owners = BTreeMap::<String, String>::new();
    for prefix in ["*", "tls:*"] {
        for target in stored_routes(replica, prefix)?.readable.into_values() {
            let owner = owner_of(replica, permissions, &target.service)?;
            owners.extend(owner.map(|owner| (target.service, owner)));
        }
    }
    for (holder, host) in granted_hosts(users) {
        let own =
            owners.iter().filter(|(_, owner)| *owner == holder || matches_pattern(holder, owner));
        let services = grants.hosts.entry(host.to_ascii_lowercase()).or_default();
        services.extend(own.map(|(service, _)| service.clone()));
    }
    Ok(grants)
}

/// Returns the write that is due. A cluster that has never granted a host gets none.
fn update(keyspace: &Keyspace) -> Result<Option<Command>, JobError> {
    let replica = Replica::from_keyspace(keyspace);
    let wanted = encode(&compute(&replica, &keyspace.users())?);
    let (stored, revision) = match replica.get(HOST_GRANTS.as_bytes())? {
        Some(entry) => (entry.value, entry.modified),
        None => (encode(&HostGrants::default()), 0),
    };
    Ok((stored != wanted).then(|| {
        let unchanged = txn::mod_revision_eq(HOST_GRANTS, revision);
        Command::Txn(txn::change_if(vec![unchanged], vec![txn::put(HOST_GRANTS, wanted, 0)]))
    }))
}

/// Returns the write that makes the balancers' copy equal to the administrator's setting.
fn copy_front_proxy(keyspace: &Keyspace) -> Result<Option<Command>, JobError> {
    let replica = Replica::from_keyspace(keyspace);
    let setting = replica.get(FRONT_PROXY.as_bytes())?;
    let copy = replica.get(FRONT_PROXY_COPY.as_bytes())?;
    if setting.as_ref().map(|entry| &entry.value) == copy.as_ref().map(|entry| &entry.value) {
        return Ok(None);
    }

    let (revision, write) = match setting {
        Some(entry) => (entry.modified, txn::put(FRONT_PROXY_COPY, entry.value, 0)),
        None => (0, txn::delete(txn::single_key(FRONT_PROXY_COPY))),
    };
    let unchanged = txn::mod_revision_eq(FRONT_PROXY, revision);
    Ok(Some(Command::Txn(txn::change_if(vec![unchanged], vec![write]))))
}

impl Publisher {
    async fn round(&self) -> Result<(), JobError> {
        for plan in [copy_front_proxy, update] {
            let keyspace = self.0.clone();
            let due = self.0.run_blocking(move || plan(&keyspace)).await.map_err(job_error)??;
            if let Some(command) = due {
                self.0.commit_if_permitted(&command, |_| Ok(())).await.map_err(job_error)?;
            }
        }
        crate::releases::certificates::withdraw_lost(&self.0).await
    }
}

impl LeaderJob for Publisher {
    const NAME: &'static str = "host_grants";
    const FIRST_CELL_ONLY: bool = true;

    async fn lead(self: Arc<Self>, _: MemberHandle) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            if let Err(error) = run_as(Principal::Member, self.round()).await {
                tracing::warn!(%error, "cannot publish the teams' hosts; will retry");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}
