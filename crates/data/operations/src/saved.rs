//! Reads the jobs and the routes in a backup.

use crate::model::moment_copy::without_temporary_jobs;
use crate::{Context, OpResult};
use synod_api_records::console::ROUTE_VALUE;
use synod_api_records::routes::ROUTES;
use synod_backup::{Manifest, Repository, read_keys};
use synod_client::Entry;
use synod_jobs_client::JobClient;
use synod_jobs_records::api::{SavedRecords, methods};
use synod_jobs_records::spec::private;
use synod_jobs_records::state::keys;
use synod_jobs_records::{ApplicationKeys, Entries, JobError, JobSnapshot, etcd_prefix};
use synod_kv_coordination::{JOBS, KEYRING};
use synod_kv_state::KeyValue;

/// The bytes of records in one request to unseal them.
const BATCH_BYTES_MAX: usize = 512 << 10;

/// The state of the applications when a backup was made.
pub struct Saved {
    pub jobs: JobSnapshot,
    pub routes: Vec<KeyValue>,
    /// The names of the temporary jobs, which `jobs` lacks.
    pub temporary: Vec<String>,
}

impl Saved {
    /// Reads without a cluster, so the jobs' variables and arguments may be sealed.
    pub fn read(
        context: &Context,
        repository: &Repository,
        manifest: &Manifest,
    ) -> OpResult<Saved> {
        Saved::read_with(context, repository, manifest, |_, _| Ok(()))
    }

    /// Reads jobs that are to run again. A value stays sealed if the cluster lacks the backup's key, or
    /// the user the right to all jobs. The cluster then refuses to start that job.
    pub fn read_unsealed(
        context: &Context,
        repository: &Repository,
        manifest: &Manifest,
    ) -> OpResult<Saved> {
        Saved::read_with(context, repository, manifest, |keyring, entries| {
            let batches = sealed_batches(entries);
            if batches.is_empty() {
                return Ok(());
            }

            crate::new_runtime()?.block_on(unseal(context, keyring, batches, entries))
        })
    }

    /// `open` gets the backup's keyring, and the keys of its jobs.
    fn read_with(
        context: &Context,
        repository: &Repository,
        manifest: &Manifest,
        open: impl FnOnce(&str, &mut Entries) -> OpResult,
    ) -> OpResult<Saved> {
        let main = manifest.cells.first().ok_or("the backup has no cells")?;
        let mut entries = Entries::new();
        let mut routes = Vec::new();
        let mut keyring = String::new();
        let read = read_keys(repository, main, b"", |pairs| {
            for pair in pairs {
                if pair.key.starts_with(JOBS.as_bytes()) {
                    let created = pair.create_revision;
                    let modified = pair.mod_revision;
                    let entry = Entry { value: pair.value, created, modified, session: pair.lease };
                    entries.insert(pair.key, entry);
                } else if pair.key.starts_with(ROUTES.as_bytes()) && pair.value != ROUTE_VALUE {
                    routes.push(pair);
                } else if pair.key == KEYRING {
                    keyring = String::from_utf8_lossy(&pair.value).into_owned();
                }
            }
            Ok(())
        });
        read.map_err(|e| e.to_string())?;
        open(&keyring, &mut entries)?;

        let all = JobSnapshot::from_entries(&entries);
        let temporary = all.jobs.iter().filter(|(_, stored)| stored.record.job.is_temporary());
        let temporary = temporary.map(|(name, _)| name.clone()).collect();

        let jobs = without_temporary_jobs(all);
        for key in jobs.unreadable.keys() {
            context.warn(&format!("the record {key:?} in backup {} cannot be read", manifest.id));
        }
        Ok(Saved { jobs, routes, temporary })
    }
}

/// Returns the name and the record of each job that has sealed values, in batches that fit a request.
fn sealed_batches(entries: &Entries) -> Vec<Vec<(String, String)>> {
    let mut batches = Vec::<Vec<(String, String)>>::new();
    let mut bytes = 0;
    for (key, entry) in entries {
        let Some(keys::Key::Job(name)) = keys::parse(key) else { continue };
        let record = String::from_utf8_lossy(&entry.value).into_owned();
        if !private::has_tokens(&record) {
            continue;
        }

        bytes += record.len();
        match batches.last_mut().filter(|_| bytes <= BATCH_BYTES_MAX) {
            Some(batch) => batch.push((name, record)),
            None => {
                bytes = record.len();
                batches.push(vec![(name, record)]);
            }
        }
    }
    batches
}

async fn unseal(
    context: &Context,
    keyring: &str,
    batches: Vec<Vec<(String, String)>>,
    entries: &mut Entries,
) -> OpResult {
    let jobs = JobClient::new(context.client().await?);
    for records in batches {
        let request = SavedRecords { keyring: keyring.to_owned(), records };
        let call = jobs.call::<methods::OpenSaved>(&request);
        let opened = match context.await_quorum(call).await? {
            Ok(opened) => opened,
            Err(JobError::Denied(_)) => return Ok(()),
            Err(error) => return Err(format!("cannot unseal the backup's variables: {error}")),
        };

        for (name, record) in opened.records {
            if let Some(entry) = entries.get_mut(keys::job(&name).as_bytes()) {
                entry.value = record.into();
            }
        }
    }
    Ok(())
}

/// Reads the keys of an application's containers.
pub(super) fn application_keys(
    repository: &Repository,
    manifest: &Manifest,
    application: &str,
) -> OpResult<ApplicationKeys> {
    let main = manifest.cells.first().ok_or("the backup has no cells")?;
    let mut keys = ApplicationKeys::new();
    let read = read_keys(repository, main, etcd_prefix(application).as_bytes(), |pairs| {
        for pair in pairs {
            keys.insert(String::from_utf8_lossy(&pair.key).into_owned(), pair.value);
        }
        Ok(())
    });
    read.map(|()| keys).map_err(|e| e.to_string())
}

/// Returns how far a database's WAL archive reached at the end of a backup, in Unix ms.
pub(super) fn archived_until_ms(
    repository: &Repository,
    manifest: &Manifest,
    service: &str,
) -> OpResult<u64> {
    let main = manifest.cells.first().ok_or("the backup has no cells")?;
    let key = format!("{}{service}", synod_backup::status::ARCHIVES);
    let mut until_ms = 0;
    let read = read_keys(repository, main, key.as_bytes(), |pairs| {
        for pair in pairs.into_iter().filter(|pair| pair.key == key) {
            until_ms = String::from_utf8_lossy(&pair.value).parse().unwrap_or(u64::MAX);
        }
        Ok(())
    });
    read.map(|()| until_ms).map_err(|e| e.to_string())
}
