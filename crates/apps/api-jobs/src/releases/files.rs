//! The secret files and certificates that releases read, write and delete.

use crate::replica::Replica;
use crate::service::job_error;
use bytes::Bytes;
use synod_diagnose::CERTIFICATES;
use synod_jobs::JobError;
use synod_jobs::model::releases::{Chores, StoredFile, secret_file, version_directory};
use synod_kv_coordination::ErrorCode;
use synod_kv_coordination::file::{Expect, FILES, FilePath, Node};
use synod_kv_coordination::{prefix_range, txn};
use synod_kv_services::file::{self, DeleteFileRequest, SetRequest};
use synod_kv_services::sealing::SealState;
use synod_kv_services::{Error, Keyspace};
use synod_kv_state::{Command, KeyValue};

pub(crate) fn read(
    keyspace: &Keyspace,
    replica: &Replica,
    file: &str,
) -> Result<Option<StoredFile>, JobError> {
    let key = file::node_path(file).map_err(job_error)?.key();
    let Some(entry) = replica.get(&key)? else { return Ok(None) };
    let create_revision = entry.created;
    let mod_revision = entry.modified;
    let pair =
        KeyValue { key, value: entry.value, create_revision, mod_revision, ..KeyValue::default() };
    let node = Node::decode(&pair).map_err(|e| JobError::Invalid(format!("{file}: {e}")))?;
    let value = keyspace.sealer().open(&pair.key, &node.contents).map_err(job_error)?;
    Ok(Some(StoredFile { value, generation: node.generation }))
}

/// Lists the files in one of an application's directories.
pub(crate) fn list(replica: &Replica, directory: &str) -> Result<Vec<String>, JobError> {
    let level = format!("{FILES}node/{:02}/", directory.split('/').count() + 1);
    let range = prefix_range(format!("{level}{directory}/").as_bytes());
    let keys = replica.reader()(range.key, range.end, 0)?.into_keys();
    Ok(keys.map(|key| String::from_utf8_lossy(&key[level.len()..]).into_owned()).collect())
}

pub(super) fn can_seal(keyspace: &Keyspace) -> bool {
    !matches!(keyspace.sealer().state(), SealState::NoKey | SealState::Unsealed)
}

pub(super) fn sealing_notice(keyspace: &Keyspace, files: &[(String, Bytes)]) -> Option<String> {
    let notice =
        "secrets are stored in clear text, because sealing (encryption of secrets) is not enabled";
    (!files.is_empty() && !can_seal(keyspace)).then(|| notice.to_owned())
}

async fn write(
    keyspace: &Keyspace,
    path: &str,
    contents: Bytes,
    expect: Expect,
) -> Result<(), Error> {
    let path = path.to_owned();
    let secret = can_seal(keyspace);
    let request =
        SetRequest { path, contents, secret, expect, parents: true, ..SetRequest::default() };
    file::set(keyspace, request).await.map(drop)
}

pub(crate) async fn write_all(
    keyspace: &Keyspace,
    files: &[(String, Bytes)],
) -> Result<(), JobError> {
    for (path, value) in files {
        write(keyspace, path, value.clone(), Expect::default()).await.map_err(job_error)?;
    }
    Ok(())
}

/// Returns whether a file is gone, or is not as its writer expects.
fn is_rejection(error: &Error) -> bool {
    matches!(
        error,
        Error::Precondition(_)
            | Error::Specific(ErrorCode::NotFound | ErrorCode::FailedPrecondition, ..)
    )
}

/// Deletes a file, unless it has children, or has changed since the replica's revision.
pub(super) async fn delete(
    keyspace: &Keyspace,
    replica: &Replica,
    path: String,
) -> Result<(), JobError> {
    let Ok(key) = path.parse::<FilePath>().map(|path| path.key()) else { return Ok(()) };
    let Some(entry) = replica.get(&key)? else { return Ok(()) };
    let request = DeleteFileRequest {
        path,
        expect: Expect::Generation(entry.modified),
        ..DeleteFileRequest::default()
    };
    match file::delete(keyspace, request).await {
        Ok(_) => Ok(()),
        Err(error) if is_rejection(&error) => Ok(()),
        Err(error) => Err(job_error(error)),
    }
}

/// Does a run's chores. Each write is conditional on the replica's state, in which the run was finishing,
/// so a leader that has been replaced meanwhile does no harm.
pub(super) async fn finish(
    keyspace: &Keyspace,
    replica: &Replica,
    application: &str,
    chores: &Chores,
) -> Result<(), JobError> {
    for (file, version) in &chores.secrets {
        let Some(own) = read(keyspace, replica, file)? else { continue };
        let value = own.clone().or_newer(read(keyspace, replica, version)?).value;
        if value != own.value {
            match write(keyspace, file, value, Expect::Generation(own.generation)).await {
                Ok(()) => {}
                // Someone has just set it by hand.
                Err(error) if is_rejection(&error) => {}
                Err(error) => return Err(job_error(error)),
            }
        }
    }
    let versions = version_directory(application);
    let secrets = secret_file(application, "");
    let mut unused = Vec::new();
    if let Some(kept) = &chores.kept_versions {
        unused.extend(list(replica, &versions)?.into_iter().filter(|file| !kept.contains(file)));
        unused.extend(kept.is_empty().then_some(versions));
    }
    if chores.deletes_secrets {
        let directory = secrets.trim_end_matches('/');
        unused.extend(list(replica, directory)?.into_iter().chain([directory.to_owned()]));
        let is_directory =
            read(keyspace, replica, application)?.is_some_and(|own| own.value.is_empty());
        unused.extend(is_directory.then(|| application.to_owned()));
    }
    let mut retired_hosts = chores.retired_hosts.clone();
    if let Some(host) = crate::routes::console_host(replica)? {
        retired_hosts.remove(&host);
    }
    for host in &retired_hosts {
        let key = format!("{CERTIFICATES}{host}");
        let Some(record) = replica.get(key.as_bytes())? else { continue };
        let unchanged = txn::mod_revision_eq(key.clone(), record.modified);
        let removal =
            Command::Txn(txn::change_if(vec![unchanged], vec![txn::delete(txn::single_key(key))]));
        keyspace.commit_if_permitted(&removal, |_| Ok(())).await.map_err(job_error)?;
    }
    unused
        .extend(retired_hosts.iter().map(|host| synod_api_records::routes::certificate_file(host)));
    for path in unused {
        delete(keyspace, replica, path).await?;
    }
    Ok(())
}
