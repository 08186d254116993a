//! Connects the applications' histories to this node's commits, and serves them. The decisions are in
//! [`synod_jobs::model::history`].

use crate::access::Permissions;
use crate::replica::Replica;
use crate::service::{JobApi, job_error};
use crate::writes::transaction;
use serde_json::{Value, json};
use std::net::IpAddr;
use synod_client::Condition;
use synod_http::Caller;
use synod_jobs::model::history::{self, Author, Commit, Entry, Kind, Query, Setting, Verb};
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
        Principal::Anonymous => Author { address, ..Author::default() },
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

    let changes = commit.record().map_err(|error| Error::Internal(error.to_string()))?;
    Ok(transaction(&[], &changes).success)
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
        Ok(transaction(&[exists], &history::append(replica.reader(), vec![entry])?))
    });

    let command = Command::Txn(plan.await.map_err(job_error)??);
    keyspace.commit_if_permitted(&command, |_| Ok(())).await.map(drop).map_err(job_error)
}

impl JobApi {
    pub(crate) async fn history(&self, query: Query, caller: &Caller) -> Result<Value, JobError> {
        let read = self.with_state(caller, move |replica, permissions| {
            permissions.with_visibility(|visibility| query.answer(replica.reader(), visibility))
        });
        let page = read.await?;

        let entries = Vec::from_iter(page.entries.iter().map(Entry::to_json));
        Ok(json!({ "entries": entries, "has_more": page.has_more }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs::model::releases::secret_file;
    use synod_kv_coordination::file::FilePath;

    #[test]
    fn keys_that_other_crates_lay_out_are_tracked() {
        let secret: FilePath = secret_file("shop", "token").parse().unwrap();
        assert!(history::tracks(&secret.key(), b""));
        assert_eq!(history::CERTIFICATES, synod_diagnose::CERTIFICATES);
    }
}
