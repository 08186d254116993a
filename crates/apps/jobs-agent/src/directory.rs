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
use synod_jobs::model::services::applications::{
    Applications, applications, calls_in_clear_text, reachable,
};
use synod_jobs::model::state::keys::{self, OFFERS};
use synod_jobs::model::state::records::decode;
use synod_jobs::{Entries, Isolation, Job, JobRecord, NodeOffer};
use synod_jobs_containers::{NameTable, Services};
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
/// The same for a container that release 0.3 started, which has a table of all names for itself. It is
/// well below the time for which a draining instance waits for its callers to learn of it.
const TABLE_INTERVAL: Duration = Duration::from_millis(250);

/// Lets one container at a time update its names, so that the runtime can renew sessions in between.
static UPDATE_TURN: Mutex<()> = Mutex::const_new(());

/// How often the relay secret is fetched. Relays retry for longer than this, so a rotation does not
/// fail any calls.
const SECRET_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long clear text is still accepted after the last node that needs it is gone. A node has no
/// offer while it restarts, but its containers keep running.
const CLEAR_TEXT_GRACE: Duration = Duration::from_secs(60);

#[derive(Clone, PartialEq, Eq, Default)]
pub(crate) struct Listing {
    secret: String,
    pub applications: Arc<Applications>,
    pub owners: Arc<NameOwners>,
    /// The jobs whose volumes fail over.
    pub fenced_jobs: Arc<BTreeSet<String>>,
    /// Whether the cluster has relays without TLS.
    has_old_relays: bool,
}

/// The latest listing, or `None` until all of it has been read.
pub(crate) type Updates = watch::Receiver<Option<Listing>>;

/// The data that a container needs to call the services of its application, and to be called.
#[derive(PartialEq, Eq)]
pub(crate) struct Peers {
    pub secret: String,
    /// Empty, unless release 0.3 has started the container.
    pub services: Services,
    /// Whether relays of release 0.2 may call it.
    pub has_old_relays: bool,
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
        peers_of(&mut updates, None).ok_or_else(|| {
            format!(
                "this node cannot list the application's services; it needs read access to \
                 {SERVICES} and write access to {JOBS}"
            )
        })
    }

    /// Keeps the keys in a container's bundle current until the result is dropped.
    pub fn publish(&self, client: &Client, isolation: &Isolation, bundle: &Path) -> JoinSet<()> {
        let mut task = JoinSet::new();
        let has_own_table = NameTable::load(bundle).is_ok_and(|table| table.membership.is_none());
        let isolation = has_own_table.then(|| isolation.clone());
        task.spawn(synod_task::boxed(publish(
            self.subscribe(client),
            isolation,
            bundle.to_owned(),
        )));
        task
    }
}

/// `isolation` is that of a container with a table of its own.
fn peers_of(updates: &mut Updates, isolation: Option<&Isolation>) -> Option<Peers> {
    let Listing { secret, applications, has_old_relays, .. } =
        updates.borrow_and_update().clone()?;
    let mut services = isolation.map(|one| reachable(&applications, one)).unwrap_or_default();
    let apis = isolation.into_iter().flat_map(crate::gateway::names);
    services.extend(apis.map(|name| (name.to_owned(), Vec::new())));
    Some(Peers { secret, services, has_old_relays })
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

/// Reports whether any node has relays that call others without TLS.
async fn watch_old_relays(mut offers: Mirror, sender: watch::Sender<Option<bool>>) {
    let report = |is_old: bool| sender.send_if_modified(|old| old.replace(is_old) != Some(is_old));
    let mut grace_ends = None;
    loop {
        let changed = tokio::select! {
            changed = offers.changed() => changed,
            () = sleep_until(grace_ends.unwrap_or_else(Instant::now)), if grace_ends.is_some() => {
                grace_ends = None;
                report(false);
                continue;
            }
        };
        if let Err(e) = changed {
            tracing::debug!(error = %e, "cannot watch the offers of nodes");
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        }
        let mut all =
            offers.entries().values().filter_map(|entry| decode::<NodeOffer>(&entry.value));
        let is_old = all.any(|offer| calls_in_clear_text(&offer));
        if !is_old && *sender.borrow() == Some(true) {
            grace_ends.get_or_insert(Instant::now() + CLEAR_TEXT_GRACE);
        } else {
            grace_ends = None;
            report(is_old);
        }
    }
}

/// Mirrors the jobs and their instances. Keeps the last list while the cluster is unreachable.
async fn follow(client: &Client, sender: &watch::Sender<Option<Listing>>) {
    let mut records = client.mirror(JOB_RECORDS);
    let mut instances = client.mirror(SERVICES);
    let (secret_sender, mut secrets) = watch::channel(None);
    let mut poller = JoinSet::new();
    poller.spawn(synod_task::boxed(poll_secret(client.clone(), secret_sender)));
    let (old_sender, mut old_relays) = watch::channel(None);
    poller.spawn(synod_task::boxed(watch_old_relays(client.mirror(OFFERS), old_sender)));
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
            Ok(()) = old_relays.changed() => Some(Ok(())),
            () = sleep_until(due), if is_outdated => None,
        };
        if let Some(Err(e)) = changed {
            tracing::debug!(error = %e, "cannot watch the services of applications");
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        }
        is_outdated = Instant::now() < due;
        let known = secrets.borrow().clone().zip(*old_relays.borrow());
        if let Some((secret, has_old_relays)) = known.filter(|_| !is_outdated)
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
            let latest =
                Some(Listing { secret, applications, owners, fenced_jobs, has_old_relays });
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

async fn publish(mut updates: Updates, isolation: Option<Isolation>, bundle: PathBuf) {
    let mut written = None;
    let mut has_warned = false;
    loop {
        let turn = UPDATE_TURN.lock().await;
        tokio::task::yield_now().await;
        let peers = peers_of(&mut updates, isolation.as_ref());
        let new = peers.as_ref().filter(|_| peers != written);
        let result = new.map_or(Ok(()), |new| IsolatedTask::update(&bundle, new));
        drop(turn);
        if let Err(e) = result {
            if !std::mem::replace(&mut has_warned, true) {
                let file = bundle.display();
                tracing::warn!(%file, error = %e, "cannot update a container's service names");
            }
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        }
        (written, has_warned) = (peers, false);
        tokio::time::sleep(TABLE_INTERVAL).await;
        if updates.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_client::Entry;

    #[test]
    fn unreadable_service_keeps_its_names_and_a_deleted_one_does_not() {
        let isolated =
            |name: &str| Job { isolation: Some(Isolation::default()), ..Job::service(name) };
        let entry = Entry { value: "{".into(), created: 1, modified: 2, session: 0 };
        let records = Entries::from([(keys::job("db").into(), entry)]);
        assert_eq!(isolated_jobs(&records, &["db", "web"].map(isolated)), [isolated("db")]);
    }
}
