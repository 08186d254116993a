//! Tells the event service of the members, the bucket, the jobs and the callers' rights.

use super::unavailable;
use crate::access::Permissions;
use crate::applications::known_names;
use crate::replica::Replica;
use crate::{Config, OpenBucket};
use bytes::Bytes;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use synod_event_service::{BUCKET, Bucket, Cluster, LostInstance, PEER_PATH, Peer, Right, Scope};
use synod_events::{Error, label, nanos};
use synod_jobs::model::history::owned_since_ms;
use synod_jobs::{JobSnapshot, QuotaKind, RunEnd, TaskState, Visibility, now_ms};
use synod_jobs_secrets::{KnownSecrets, SecretCache};
use synod_kv_coordination::{AuthAction, JOBS, Principal, RequiredAccess};
use synod_kv_services::Keyspace;
use synod_kv_state::KeyPermission;
use synod_s3::SystemBucket;
use synod_task::BoxFuture;

/// A sealed file has at most a head's events, which may not compress.
const FILE_BYTES_MAX: usize = 512 << 20;
/// How long queries share one reading of all jobs.
const JOBS_TTL: Duration = Duration::from_secs(3);

/// Posts a body to a URL with a member's credentials, and returns the body of a successful response.
pub type CallMember =
    Arc<dyn Fn(String, Bytes) -> BoxFuture<'static, Result<Bytes, String>> + Send + Sync>;

pub(super) struct Member {
    keyspace: Keyspace,
    secrets: SecretCache,
    open_bucket: OpenBucket,
    call: CallMember,
    lost: Mutex<Option<(Instant, Vec<LostInstance>)>>,
}

impl Member {
    pub fn new(keyspace: &Keyspace, secrets: &SecretCache, config: &Config) -> Member {
        Member {
            keyspace: keyspace.clone(),
            secrets: secrets.clone(),
            open_bucket: config.open_bucket.clone(),
            call: config.call_member.clone(),
            lost: Mutex::default(),
        }
    }

    fn tenures<'a>(&self, applications: impl Iterator<Item = &'a str>) -> Result<Scope, Error> {
        let replica = Replica::from_keyspace(&self.keyspace);
        let tenure = |name: &str| {
            let since_ms = owned_since_ms(replica.reader(), name).map_err(unavailable)?;
            Ok((name.to_owned(), nanos(since_ms)))
        };
        applications.map(tenure).collect::<Result<_, _>>().map(Scope::Applications)
    }

    fn read_jobs(&self) -> Result<Arc<JobSnapshot>, Error> {
        let replica = Replica::from_keyspace(&self.keyspace);
        replica.view(&synod_jobs::Scope::All, Visibility::All).map_err(unavailable)
    }
}

impl Cluster for Member {
    fn peers(&self) -> Vec<Peer> {
        let handle = self.keyspace.handle();
        let published = handle.published();

        // A member without a URL has never started, so it has no events.
        let others = published.members().iter().filter(|(id, _)| **id != handle.id());
        let peer = |(_, member): (_, &synod_kv_state::MemberInfo)| {
            let url = member.client_urls.first()?.trim_end_matches('/').to_owned();
            Some(Peer { name: member.name.clone(), url })
        };
        others.filter_map(peer).collect()
    }

    fn call(&self, peer: &Peer, body: Bytes) -> BoxFuture<'static, Result<Bytes, String>> {
        (self.call)(format!("{}{PEER_PATH}", peer.url), body)
    }

    fn bucket(&self) -> Option<Arc<dyn Bucket>> {
        Some(Arc::new(Files((self.open_bucket)(BUCKET)?)))
    }

    fn quota(&self, application: &str) -> Option<u64> {
        let quota = crate::find_quota(self.keyspace.handle(), application, QuotaKind::Logs);
        quota.map(|(bytes, _)| bytes)
    }

    fn secrets(&self) -> Result<Arc<KnownSecrets>, String> {
        self.secrets.current()
    }

    fn scope(&self, caller: &Principal, right: Right, named: Option<&str>) -> Result<Scope, Error> {
        let (permission, verb) = match right {
            Right::Read => (KeyPermission::Read, "read"),
            Right::Write => (KeyPermission::Write, "change"),
        };
        let users = self.keyspace.users();
        let permissions = Permissions { users: &users, principal: caller };
        if permissions.allows(AuthAction::Call(RequiredAccess::Api(JOBS, permission))) {
            return Ok(Scope::All);
        }

        let is_allowed = |name: &&str| permissions.has_application(name, permission);
        match named {
            Some(name) if is_allowed(&name) => self.tenures([name].into_iter()),
            Some(name) => Err(Error::Denied(format!(
                "none of the user's roles may {verb} the events of application {name:?}"
            ))),
            None => {
                let view = self.read_jobs()?;
                self.tenures(known_names(&view, &users).into_iter().filter(is_allowed))
            }
        }
    }

    fn lost_instances(&self) -> Result<Vec<LostInstance>, Error> {
        let mut cached = self.lost.lock().unwrap_or_else(PoisonError::into_inner);
        let (_, lost) = match cached.take().filter(|(at, _)| at.elapsed() < JOBS_TTL) {
            Some(recent) => cached.insert(recent),
            None => cached.insert((Instant::now(), lost_instances(&*self.read_jobs()?, now_ms()))),
        };
        Ok(lost.clone())
    }
}

/// A machine that returns sends the lines that it has kept.
fn lost_instances(view: &JobSnapshot, now_ms: u64) -> Vec<LostInstance> {
    let mut lost = Vec::new();
    for ((name, number), task) in &view.tasks {
        let Some(job) = view.jobs.get(name).map(|stored| &stored.record.job) else { continue };

        let earlier = task.record.attempts.iter().filter(|run| run.end == RunEnd::NodeLost);
        let latest = match &task.record.state {
            TaskState::Running { node, .. } => Some((node, now_ms)),
            TaskState::Ended { node, at_ms, end: RunEnd::NodeLost, .. } => Some((node, *at_ms)),
            _ => None,
        };

        let runs = earlier.map(|run| (&run.node, run.at_ms)).chain(latest);
        for (node, at_ms) in runs.filter(|(node, _)| !view.offers.contains_key(*node)) {
            let mut labels = synod_jobs_output::job_labels(name, job.application_name());
            labels.insert(label::NODE.into(), node.clone());
            labels.insert(label::INSTANCE.into(), format!("{number}@{node}"));
            lost.push(LostInstance { labels, at_ms });
        }
    }
    lost
}

struct Files(SystemBucket);

impl Bucket for Files {
    fn list(&self, prefix: String) -> BoxFuture<'_, io::Result<Vec<(String, u64)>>> {
        Box::pin(async move { self.0.list(&prefix).await })
    }

    fn catch_up(&self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(self.0.catch_up())
    }

    fn get(&self, key: String) -> BoxFuture<'_, io::Result<Bytes>> {
        Box::pin(self.0.get(key, FILE_BYTES_MAX))
    }

    fn put(&self, key: String, bytes: Bytes) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(self.0.put(key, bytes, "application/vnd.apache.parquet"))
    }

    fn delete(&self, key: String) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(self.0.delete(key))
    }
}
