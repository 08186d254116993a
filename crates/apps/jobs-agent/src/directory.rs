//! Watches the services of all applications, and keeps each isolated container's keys up to date.

use crate::isolated::IsolatedTask;
use crate::network::NameOwners;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use synod_client::{Client, InstanceRecord, Mirror};
use synod_jobs::api::RELAY_SECRET_PATH;
use synod_jobs::model::services::names::{Applications, applications};
use synod_jobs::model::state::keys;
use synod_jobs::model::state::records::decode;
use synod_jobs::{Entries, Job, JobRecord};
use synod_kv_coordination::{JOB_RECORDS, JOBS, SERVICES, instance_key};
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

/// Delay before retrying a failed read or write.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The time a new container waits for the node's first list of services.
const LOAD_TIMEOUT: Duration = Duration::from_secs(30);

/// The time for which changes are batched.
const BATCH_INTERVAL: Duration = Duration::from_millis(20);

/// Lets one container at a time update its keys, so that the runtime can renew sessions in between.
static UPDATE_TURN: Mutex<()> = Mutex::const_new(());

/// How often the relay secret is fetched. Relays retry for longer than this, so a rotation does not
/// fail any calls.
const SECRET_POLL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone, PartialEq, Eq, Default)]
pub(crate) struct Listing {
    secret: String,
    pub applications: Arc<Applications>,
    pub owners: Arc<NameOwners>,
    /// The jobs whose volumes fail over.
    pub fenced_jobs: Arc<BTreeSet<String>>,
}

/// The latest listing, or `None` until all of it has been read.
pub(crate) type Updates = watch::Receiver<Option<Listing>>;

/// The data that a container needs to call the services of its application, and to be called.
#[derive(PartialEq, Eq)]
pub(crate) struct Peers {
    pub secret: String,
}

/// A node's view of the applications. It starts watching the cluster on first use, so it costs
/// nothing on a node without isolated containers.
#[derive(Clone, Default)]
pub(crate) struct Directory(Arc<OnceLock<Updates>>);

impl Directory {
    pub fn subscribe(&self, client: &Client) -> Updates {
        let start = || {
            let (sender, updates) = watch::channel(None);
            let client = client.clone();
            synod_task::spawn(async move {
                tokio::select! {
                    () = follow(&client, &sender) => {}
                    () = sender.closed() => {}
                }
            });
            updates
        };
        self.0.get_or_init(start).clone()
    }

    /// Returns what a new container needs.
    pub async fn peers(&self, client: &Client) -> Result<Peers, String> {
        let mut updates = self.subscribe(client);
        let loaded = async { updates.wait_for(Option::is_some).await.is_ok() };
        let _ = tokio::time::timeout(LOAD_TIMEOUT, loaded).await;
        peers_of(&mut updates).ok_or_else(|| {
            format!(
                "this node cannot list the application's services; it needs read access to \
                 {SERVICES} and write access to {JOBS}"
            )
        })
    }

    /// Keeps the keys in a container's bundle current until the result is dropped.
    pub fn publish(&self, client: &Client, bundle: &Path) -> JoinSet<()> {
        let mut task = JoinSet::new();
        task.spawn(synod_task::boxed(publish(self.subscribe(client), bundle.to_owned())));
        task
    }
}

fn peers_of(updates: &mut Updates) -> Option<Peers> {
    Some(Peers { secret: updates.borrow_and_update().as_ref()?.secret.clone() })
}

/// Polls the relay secret. It is not stored in a key, so it cannot be watched.
async fn poll_secret(client: Client, sender: watch::Sender<Option<String>>) {
    loop {
        match client.fetch(RELAY_SECRET_PATH).await {
            Ok(body) => {
                let secret = Some(String::from_utf8_lossy(&body).into_owned());
                if *sender.borrow() != secret {
                    sender.send_replace(secret);
                }
            }
            Err(e) => {
                tracing::debug!(error = %e, "cannot fetch the secret that authenticates connections between containers")
            }
        }
        crate::wakeups::sleep_aligned(SECRET_POLL_INTERVAL).await;
    }
}

/// Mirrors the jobs and their instances. Keeps the last list while the cluster is unreachable.
async fn follow(client: &Client, sender: &watch::Sender<Option<Listing>>) {
    let mut records = client.mirror(JOB_RECORDS);
    let mut instances = client.mirror(SERVICES);
    let (secret_sender, mut secrets) = watch::channel(None);
    let mut poller = JoinSet::new();
    poller.spawn(synod_task::boxed(poll_secret(client.clone(), secret_sender)));
    let mut jobs = Vec::new();
    let mut decoded_revision = 0;
    let mut owners = Arc::default();
    let mut is_outdated = false;
    let mut due = Instant::now();
    loop {
        let changed = tokio::select! {
            changed = records.changed() => Some(changed),
            changed = instances.changed() => Some(changed),
            Ok(()) = secrets.changed() => Some(Ok(())),
            () = sleep_until(due), if is_outdated => None,
        };
        if let Some(Err(e)) = changed {
            tracing::debug!(error = %e, "cannot watch the services of applications");
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        }
        is_outdated = Instant::now() < due;
        let secret = secrets.borrow().clone();
        if let Some(secret) = secret.filter(|_| !is_outdated)
            && records.revision() > 0
            && instances.revision() > 0
        {
            if std::mem::replace(&mut decoded_revision, records.revision()) != records.revision() {
                jobs = isolated_jobs(records.entries(), &jobs);
                owners = Arc::new(NameOwners::of(&jobs));
            }
            let by_application = applications(&jobs, &secret, |job| instances_of(&instances, job));
            let applications = by_application.into();
            let fenced_jobs = fenced_jobs(&jobs).into();
            let owners = owners.clone();
            let latest = Some(Listing { secret, applications, owners, fenced_jobs });
            if *sender.borrow() != latest {
                sender.send_replace(latest);
            }
            due = Instant::now() + BATCH_INTERVAL;
        }
    }
}

/// A job whose record cannot be read keeps its `known` spec, so that its callers still reach it.
fn isolated_jobs(records: &Entries, known: &[Job]) -> Vec<Job> {
    let jobs = records.iter().filter_map(|(key, entry)| match decode::<JobRecord>(&entry.value) {
        Some(record) => (!record.stopped).then_some(record.job),
        None => known.iter().find(|job| *key == keys::job(&job.name)).cloned(),
    });
    jobs.filter(|job| job.isolation.is_some()).collect()
}

fn fenced_jobs(jobs: &[Job]) -> BTreeSet<String> {
    jobs.iter().filter(|job| job.has_failover()).map(|job| job.name.clone()).collect()
}

fn instances_of(instances: &Mirror, job: &str) -> Vec<(String, InstanceRecord)> {
    let prefix = Bytes::from(instance_key(job, ""));
    let from_prefix = instances.entries().range(prefix.clone()..);
    let job_entries = from_prefix.take_while(|(key, _)| key.starts_with(&prefix));
    let name = |key: &Bytes| String::from_utf8_lossy(&key[prefix.len()..]).into_owned();
    job_entries
        .filter_map(|(key, entry)| Some((name(key), InstanceRecord::decode(&entry.value)?)))
        .collect()
}

async fn publish(mut updates: Updates, bundle: PathBuf) {
    let mut written = None;
    let mut has_warned = false;
    loop {
        let turn = UPDATE_TURN.lock().await;
        tokio::task::yield_now().await;
        let peers = peers_of(&mut updates);
        let new = peers.as_ref().filter(|_| peers != written);
        let result = new.map_or(Ok(()), |new| IsolatedTask::update(&bundle, new));
        drop(turn);
        if let Err(e) = result {
            if !std::mem::replace(&mut has_warned, true) {
                let file = bundle.display();
                tracing::warn!(%file, error = %e, "cannot update a container's keys");
            }
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        }
        (written, has_warned) = (peers, false);
        if updates.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_client::Entry;
    use synod_jobs::Isolation;

    #[test]
    fn unreadable_service_keeps_its_names_and_a_deleted_one_does_not() {
        let isolated =
            |name: &str| Job { isolation: Some(Isolation::default()), ..Job::service(name) };
        let entry = Entry { value: "{".into(), created: 1, modified: 2, session: 0 };
        let records = Entries::from([(keys::job("db").into(), entry)]);
        assert_eq!(isolated_jobs(&records, &["db", "web"].map(isolated)), [isolated("db")]);
    }
}
