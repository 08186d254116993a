//! Connects the applications' histories to this node's commits, and serves them. The decisions are in
//! [`synod_jobs::model::history`].

use crate::access::Permissions;
use crate::replica::Replica;
use crate::service::{JobApi, job_error};
use crate::writes::transaction;
use std::net::IpAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use synod_client::{Change, Condition};
use synod_http::Caller;
use synod_jobs::model::history::{self, Author, Commit, Entry, Kind, Page, Query, Setting, Verb};
use synod_jobs::model::state::keys;
use synod_jobs::{JobError, Scope, Visibility, now_ms};
use synod_kv_coordination::{Principal, UserId};
use synod_kv_services::history::{Historian, TrackedWrite, Writer};
use synod_kv_services::{Error, Keyspace};
use synod_kv_state::{Command, Op};

pub(crate) const HISTORIAN: Historian =
    Historian { prefixes: history::TRACKED_PREFIXES, tracks: history::tracks, record };

/// Returns whether a user is a process that a node has started for a backup, a move or a restore.
pub(crate) fn is_own_process(user: &UserId) -> bool {
    &**user.name() == "root" && user.serial().is_some_and(synod_tls::is_own_serial)
}

fn author(principal: &Principal, address: Option<IpAddr>) -> Author {
    let address = address.map(|address| address.to_string());
    match principal {
        Principal::Member => Author::synod(),
        Principal::User(user) if is_own_process(user) => Author::synod(),
        Principal::User(user) => Author {
            is_synod: false,
            user: Some(user.name().to_string()),
            credential: user.serial().map(str::to_owned),
            address,
        },
        Principal::Anonymous | Principal::Guest => Author { address, ..Author::default() },
    }
}

fn record(keyspace: &Keyspace, writer: &Writer, writes: &[TrackedWrite]) -> Result<Vec<Op>, Error> {
    let principal = &writer.caller.principal;
    let mut author = author(principal, writer.caller.address);
    author.is_synod |= writer.is_scheduler;

    let replica = Replica::from_keyspace(keyspace);
    let users = keyspace.users();
    let owner_of_name = |name: &str| Permissions { users: &users, principal }.owner_of_name(name);
    let read = replica.reader();
    let commit = Commit { read, writes, author, now_ms: now_ms(), owner_of_name: &owner_of_name };

    let changes = derive(&commit, writer.has_space).map_err(Error::Internal)?;
    Ok(transaction(&[], &changes).success)
}

/// Returns the changes that record a commit. A fault that stems from the data recurs on every member,
/// and must not block a failover. So Synod's own writes then go without entries, but a user's fails.
fn derive(commit: &Commit<'_>, has_space: bool) -> Result<Vec<Change>, String> {
    let record = || if has_space { commit.record() } else { commit.record_without_space() };
    let error = match catch_unwind(AssertUnwindSafe(record)) {
        Ok(Ok(changes)) => return Ok(changes),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "describing the change caused a panic".to_owned(),
    };
    if !commit.author.is_synod {
        return Err(error);
    }

    tracing::error!(%error, "cannot add Synod's own change to its application's history");
    commit.record_owners().map_err(|error| error.to_string())
}

/// Records a command in the background, because a shell must open without a quorum too.
pub(crate) fn record_command(
    keyspace: &Keyspace,
    caller: &Caller,
    (job, task): (&str, u32),
    program: String,
    is_for_backup: bool,
) {
    let author = author(&caller.identity, Some(caller.address.ip()));
    if author.is_synod || is_for_backup && !author.has_name() {
        return;
    }

    let mut entry = Entry::new("", Kind::Command, &format!("{job}/{task}"), Verb::Started);
    entry.at_ms = now_ms();
    entry.author = author;
    entry.job = Some(job.to_owned());
    entry.is_manual = !is_for_backup;
    entry.reason = is_for_backup.then(|| "for a backup or a restore".into());
    entry.settings.push(Setting { name: "program".into(), before: None, after: Some(program) });

    let stored = store_command(keyspace.clone(), job.to_owned(), entry);
    synod_task::spawn(async move {
        if let Err(error) = stored.await {
            tracing::warn!(%error, "cannot add a command to its application's history");
        }
    });
}

async fn store_command(keyspace: Keyspace, job: String, mut entry: Entry) -> Result<(), JobError> {
    let replica = Replica::from_keyspace(&keyspace);
    let plan = keyspace.run_blocking(move || -> Result<_, JobError> {
        let view = replica.view(&Scope::Job(job.clone()), Visibility::All)?;
        let stored = view.jobs.get(&job).ok_or_else(|| JobError::NotFound(job.clone()))?;
        entry.application = stored.record.job.application_name().to_owned();

        // The application may be removed meanwhile.
        let exists = Condition::Created(keys::job(&job), stored.created);
        Ok(transaction(&[exists], &history::append(replica.reader(), entry)?))
    });

    let command = Command::Txn(plan.await.map_err(job_error)??);
    keyspace.commit_if_permitted(&command, |_| Ok(())).await.map(drop).map_err(job_error)
}

impl JobApi {
    pub(crate) async fn history(&self, query: Query, caller: &Caller) -> Result<Page, JobError> {
        let read = self.with_state(caller, move |replica, permissions| {
            permissions.with_visibility(|visibility| query.answer(replica.reader(), visibility))
        });
        read.await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use serde_json::json;
    use synod_jobs::model::releases::secret_file;
    use synod_jobs::{Entries, ReadRange, VolumeRecord};
    use synod_kv_coordination::file::FilePath;

    #[test]
    fn keys_that_other_crates_lay_out_are_tracked() {
        let secret: FilePath = secret_file("shop", "token").parse().unwrap();
        assert!(history::tracks(&secret.key(), b""));
        assert_eq!(history::CERTIFICATES, synod_diagnose::CERTIFICATES);
    }

    fn failing(_: Bytes, _: Bytes, _: usize) -> Result<Entries, JobError> {
        Err(JobError::Invalid("unreadable".into()))
    }

    fn panicking(_: Bytes, _: Bytes, _: usize) -> Result<Entries, JobError> {
        panic!("odd data")
    }

    #[test]
    fn fault_of_the_history_stops_users_and_creations_but_no_failover() {
        let volume = |node: &str| {
            let record = VolumeRecord {
                application: "shop".into(),
                node: node.into(),
                ..VolumeRecord::default()
            };
            Some(Bytes::from(json!(record).to_string()))
        };
        let key = format!("{}shop_data/0", keys::VOLUMES);
        let failover: TrackedWrite = (key.into(), [volume("lost"), volume("heir")]);
        let creation: TrackedWrite = (keys::target("shop").into(), [None, Some("{}".into())]);

        let passes = |read: ReadRange<'_>, author: Author, write: &TrackedWrite| {
            let writes = std::slice::from_ref(write);
            derive(&Commit { read, writes, author, now_ms: 1, owner_of_name: &|_| None }, true)
                .is_ok()
        };
        assert!(passes(&failing, Author::synod(), &failover));
        assert!(passes(&panicking, Author::synod(), &failover));

        assert!(!passes(&failing, Author::default(), &failover));
        assert!(!passes(&panicking, Author::default(), &failover));
        assert!(!passes(&failing, Author::synod(), &creation));
    }
}
