//! Reads the documents that apply: those that were stored by a change, and those of each application's
//! last release that has succeeded. It decodes only what has changed since its last reading.

use crate::store::id_of;
use crate::{Service, unavailable};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use synod_api_records::monitoring::{CURRENT_KEYS, Document, DocumentId};
use synod_diagnose_collector::history::with_reader;
use synod_facts::Error;
use synod_jobs_records::history::owned_since_ms;
use synod_jobs_records::releases::Archive;
use synod_jobs_records::{JobError, lone_service};
use synod_kv_coordination::{JOB_TARGETS, prefix_range};
use synod_kv_state::{KeyValue, RangeRequest};
use synod_monitor_rules::Owner;

#[derive(Clone)]
pub(crate) struct Entry {
    pub document: Document,
    /// `None` if it has never been readable.
    pub text: Option<Arc<str>>,
}

/// A document that a change has stored, and the tenure of its owner at that time, if that is known.
#[derive(Clone)]
struct Stored {
    entry: Entry,
    tenure_ms: Option<u64>,
}

/// What applies at one time.
#[derive(Default)]
pub(crate) struct Contents {
    pub entries: BTreeMap<DocumentId, Entry>,
    /// The stored documents whose names a release has taken.
    pub shadowed: Vec<Document>,
    /// The applications that have documents.
    pub owners: BTreeMap<String, Arc<Owner>>,
    /// Why the releases of applications cannot be read.
    pub unreadable_releases: BTreeMap<String, String>,
}

/// All documents in the keyspace, including those of applications that are gone.
struct Reading {
    stored: Vec<Stored>,
    /// By application. It has every application with releases.
    released: BTreeMap<String, Vec<Entry>>,
    unreadable_releases: BTreeMap<String, String>,
}

impl Reading {
    fn applications(&self) -> BTreeSet<&str> {
        let stored = self.stored.iter().map(|one| &one.entry);
        let entries = stored.chain(self.released.values().flatten());
        entries.filter_map(|entry| entry.document.id.application.as_deref()).collect()
    }

    fn into_contents(self, owners: BTreeMap<String, Arc<Owner>>) -> Contents {
        let mut entries = BTreeMap::new();
        for Stored { entry, tenure_ms } in self.stored {
            let is_present_owner = |name: &String| {
                owners
                    .get(name)
                    .is_some_and(|now| tenure_ms.is_none_or(|then| then >= now.since_ms))
            };
            if entry.document.id.application.as_ref().is_none_or(is_present_owner) {
                entries.insert(entry.document.id.clone(), entry);
            }
        }

        let mut shadowed = Vec::new();
        for entry in self.released.into_values().flatten() {
            if let Some(Entry { document, .. }) = entries.insert(entry.document.id.clone(), entry) {
                let error =
                    Some("the release has a file of this name, which applies instead".into());
                shadowed.push(Document { error, ..document });
            }
        }
        Contents { entries, shadowed, owners, unreadable_releases: self.unreadable_releases }
    }
}

/// The last readable state of each key, with its revision.
#[derive(Default)]
struct Cache {
    stored: BTreeMap<DocumentId, (i64, Stored)>,
    releases: BTreeMap<String, (i64, Vec<Entry>)>,
}

#[derive(Default)]
pub(crate) struct Catalog(Mutex<Cache>);

impl Service {
    pub(crate) async fn contents(self: &Arc<Self>) -> Result<Contents, Error> {
        let reading = self.run_blocking(Service::read_all).await?;

        let jobs = match reading.applications().is_empty() {
            true => BTreeMap::new(),
            false => self
                .config
                .viewers
                .owners()
                .await
                .ok_or_else(|| unavailable("cannot read the jobs"))?,
        };

        self.run_blocking(move |service| {
            let mut owners = BTreeMap::new();
            for name in reading.applications() {
                let own = jobs.iter().filter(|(_, owner)| *owner == name);
                let jobs = BTreeSet::from_iter(own.map(|(job, _)| job.clone()));

                // The tenure of a removed application would be sought among all jobs.
                if (!jobs.is_empty() || reading.released.contains_key(name))
                    && let Some(since_ms) = service.tenure_ms(name)?
                {
                    let owner = Owner { application: name.to_owned(), jobs, since_ms };
                    owners.insert(name.to_owned(), Arc::new(owner));
                }
            }
            Ok(reading.into_contents(owners))
        })
        .await
    }

    /// Returns the time since which an application has had its name, or `None` if it does not exist.
    /// Blocks.
    pub(crate) fn tenure_ms(&self, application: &str) -> Result<Option<u64>, Error> {
        with_reader(self.store.0.handle(), |read| {
            if !synod_jobs_records::history::application_exists(read, application)? {
                return Ok(None);
            }
            Ok(Some(owned_since_ms(read, application)?).filter(|since_ms| *since_ms != u64::MAX))
        })
        .map_err(|error: JobError| unavailable(error))
    }

    fn keys(&self, prefix: &str) -> Result<Vec<KeyValue>, Error> {
        let range = prefix_range(prefix.as_bytes());
        let request = RangeRequest { range, keys_only: true, ..RangeRequest::default() };

        let found = self.store.0.handle().published().range(&request).map_err(unavailable)?;
        Ok(found.map_err(|error| unavailable(format!("{error:?}")))?.kvs)
    }

    fn read_all(&self) -> Result<Reading, Error> {
        let mut cache = self.catalog.0.lock().unwrap_or_else(PoisonError::into_inner);
        let stored = self.read_stored(&mut cache)?;
        let unreadable_releases = self.read_releases(&mut cache)?;

        let released = cache.releases.iter().map(|(name, (_, all))| (name.clone(), all.clone()));
        Ok(Reading { stored, released: released.collect(), unreadable_releases })
    }

    fn read_stored(&self, cache: &mut Cache) -> Result<Vec<Stored>, Error> {
        let keys = self.keys(CURRENT_KEYS)?;
        let mut before = std::mem::take(&mut cache.stored);

        let mut all = Vec::new();
        for KeyValue { key, mod_revision, .. } in keys {
            let Some(id) = id_of(&key) else { continue };
            let mut known = before.remove(&id);

            let mut error = None;
            if known.as_ref().is_none_or(|(revision, _)| *revision != mod_revision) {
                match self.read_document(&key) {
                    Ok(Some(stored)) => known = Some((mod_revision, stored)),
                    Ok(None) => continue,
                    Err(failure) => error = Some(failure.to_string()),
                }
            }

            let unknown = || {
                let entry = Entry { document: Document::new(id.clone()), text: None };
                Stored { entry, tenure_ms: None }
            };
            let mut stored = known.as_ref().map_or_else(unknown, |(_, stored)| stored.clone());
            stored.entry.document.error = error;
            all.push(stored);
            cache.stored.extend(known.map(|known| (id, known)));
        }
        Ok(all)
    }

    fn read_document(&self, key: &[u8]) -> Result<Option<Stored>, Error> {
        let Some(record) = self.store.record(key)? else { return Ok(None) };

        let text = Some(self.store.text_of(&record)?.into());
        let entry = Entry { document: record.describe(), text };
        Ok(Some(Stored { entry, tenure_ms: Some(record.tenure_ms) }))
    }

    /// Updates the cache, and returns why the releases of some applications cannot be read.
    fn read_releases(&self, cache: &mut Cache) -> Result<BTreeMap<String, String>, Error> {
        let mut unreadable = BTreeMap::new();
        let keys = self.keys(JOB_TARGETS)?;
        let mut before = std::mem::take(&mut cache.releases);

        for KeyValue { key, mod_revision, create_revision, .. } in keys {
            let application = String::from_utf8_lossy(&key[JOB_TARGETS.len()..]).into_owned();
            if lone_service(&application).is_some() {
                continue;
            }

            // An older reading is that of an earlier application with this name.
            let mut known = before.remove(&application).filter(|it| it.0 >= create_revision);
            if known.as_ref().is_none_or(|(revision, _)| *revision != mod_revision) {
                match self.read_release(&application) {
                    Ok(entries) => known = Some((mod_revision, entries)),
                    Err(error) => drop(unreadable.insert(application.clone(), error.to_string())),
                }
            }
            cache.releases.extend(known.map(|known| (application, known)));
        }
        Ok(unreadable)
    }

    fn read_release(&self, application: &str) -> Result<Vec<Entry>, JobError> {
        with_reader(self.store.0.handle(), |read| {
            let archive = Archive { read, application };
            let Some(release) = archive.settled()? else { return Ok(Vec::new()) };

            let entry = |(path, hash): (&String, &String)| {
                let id = DocumentId::parse(Some(application), path).map_err(JobError::Invalid)?;
                let document = Document {
                    release: Some(release.number),
                    at_ms: release.at_ms,
                    user: release.user.clone(),
                    ..Document::new(id)
                };
                Ok(Entry { document, text: Some(archive.document(hash)?.into()) })
            };
            release.content.monitoring.documents.iter().map(entry).collect()
        })
    }
}
