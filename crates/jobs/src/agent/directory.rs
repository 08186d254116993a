//! Follows the services of all applications, and keeps each isolated container's names current.

use crate::model::applications::{Applications, applications};
use crate::model::keys::RELAY_SECRET;
use crate::model::records::{decode, encode};
use crate::{Job, JobRecord};
use bytes::Bytes;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use synod_client::{Change, Client, Condition, InstanceRecord, Mirror};
use synod_jobs_containers::{NameTable, NetworkSpec, Services};
use synod_kv_coordination::{JOB_RECORDS, SERVICES, instance_key};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Delay before retrying a failed read or write.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The time a new container waits for the node's first list of services.
const LOAD_TIMEOUT: Duration = Duration::from_secs(30);

/// The latest list of services, or `None` until it was first read.
type Updates = watch::Receiver<Option<Applications>>;

/// A node's view of the applications. It follows the cluster from its first use, so a node without
/// isolated containers pays nothing.
#[derive(Clone, Default)]
pub(crate) struct Directory(Arc<OnceLock<Updates>>);

impl Directory {
    fn subscribe(&self, client: &Client) -> Updates {
        let start = || {
            let (sender, updates) = watch::channel(None);
            let client = client.clone();
            tokio::spawn(async move {
                tokio::select! {
                    () = follow(&client, &sender) => {}
                    () = sender.closed() => {}
                }
            });
            updates
        };
        self.0.get_or_init(start).clone()
    }

    /// Returns an application's services.
    pub async fn services(&self, client: &Client, application: &str) -> Result<Services, String> {
        let mut updates = self.subscribe(client);
        let loaded = async { updates.wait_for(Option::is_some).await.is_ok() };
        let _ = tokio::time::timeout(LOAD_TIMEOUT, loaded).await;
        services_of(&mut updates, application).ok_or_else(|| {
            format!("this node cannot list the application's services; it must read {SERVICES}")
        })
    }

    /// Keeps the names in a container's bundle current until the result is dropped.
    pub fn publish(&self, client: &Client, application: &str, bundle: &Path) -> JoinSet<()> {
        let mut task = JoinSet::new();
        task.spawn(publish(self.subscribe(client), application.to_owned(), bundle.to_owned()));
        task
    }
}

/// Returns the cluster's relay secret, and creates it on first use.
pub(crate) async fn relay_secret(client: &Client) -> Result<String, String> {
    let failed = |e: synod_client::Error| format!("{RELAY_SECRET}: {e}");
    let mut value = client.get(RELAY_SECRET).await.map_err(failed)?;
    if value.is_none() {
        let secret = NetworkSpec::random_key().map_err(|e| e.to_string())?;
        let absent = Condition::Modified(RELAY_SECRET.into(), 0);
        let put = Change::Put(RELAY_SECRET.into(), encode(&secret), 0);
        client.write_if(vec![absent], vec![put], None).await.map_err(failed)?;
        // Another node may have been first.
        value = client.get(RELAY_SECRET).await.map_err(failed)?;
    }
    let secret = value.and_then(|value: Bytes| decode::<String>(&value));
    secret.ok_or_else(|| format!("{RELAY_SECRET} is invalid"))
}

fn services_of(updates: &mut Updates, application: &str) -> Option<Services> {
    let all = updates.borrow_and_update();
    all.as_ref().map(|all| all.get(application).cloned().unwrap_or_default())
}

/// Mirrors the jobs and their instances. While the cluster is unreachable, the last list stays.
async fn follow(client: &Client, sender: &watch::Sender<Option<Applications>>) {
    let (mut records, mut instances) = (client.mirror(JOB_RECORDS), client.mirror(SERVICES));
    let mut secrets = client.mirror(RELAY_SECRET);
    let mut jobs = Vec::new();
    loop {
        let changed = tokio::select! {
            changed = records.changed() => changed.map(|()| jobs = isolated_jobs(&records)),
            changed = instances.changed() => changed,
            changed = secrets.changed() => changed,
        };
        let secret = secrets.entries().get(RELAY_SECRET.as_bytes());
        let secret = secret.and_then(|entry| decode::<String>(&entry.value));
        if let Err(e) = changed {
            tracing::debug!(error = %e, "cannot follow the services of applications");
            tokio::time::sleep(RETRY_DELAY).await;
        } else if let Some(secret) = secret
            && records.revision() > 0
            && instances.revision() > 0
        {
            let all = Some(applications(&jobs, &secret, |job| instances_of(&instances, job)));
            if *sender.borrow() != all {
                sender.send_replace(all);
            }
        }
    }
}

fn isolated_jobs(records: &Mirror) -> Vec<Job> {
    let all = records.entries().values().filter_map(|entry| decode::<JobRecord>(&entry.value));
    let isolated = all.filter(|record| !record.stopped && record.job.isolation.is_some());
    isolated.map(|record| record.job).collect()
}

fn instances_of(instances: &Mirror, job: &str) -> Vec<InstanceRecord> {
    let prefix = Bytes::from(instance_key(job, ""));
    let from_prefix = instances.entries().range(prefix.clone()..);
    let own = from_prefix.take_while(|(key, _)| key.starts_with(&prefix));
    own.filter_map(|(_, entry)| InstanceRecord::decode(&entry.value)).collect()
}

async fn publish(mut updates: Updates, application: String, bundle: PathBuf) {
    let (mut written, mut has_warned) = (None, false);
    loop {
        let services = services_of(&mut updates, &application);
        if let Some(new) = services.as_ref().filter(|_| services != written) {
            let table = NameTable::load(&bundle);
            if let Err(e) = table.and_then(|table| table.updated(new).save(&bundle)) {
                if !std::mem::replace(&mut has_warned, true) {
                    let file = bundle.display();
                    tracing::warn!(%file, error = %e, "cannot update a container's service names");
                }
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
        }
        (written, has_warned) = (services, false);
        if updates.changed().await.is_err() {
            return;
        }
    }
}
