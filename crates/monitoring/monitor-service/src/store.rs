//! The documents in the keyspace. Callers must run as the member.
//!
//! | key below `synod/keyring/monitor/` | content |
//! |---|---|
//! | `current/OWNER/KIND/NAME` | a document |
//! | `history/OWNER/VERSION` | one of the owner's last changes |
//!
//! `OWNER` is `cluster`, or `application/NAME`. A change writes both keys in one transaction, which fails
//! if the owner has had another change since it was checked.

use crate::unavailable;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde::{Deserialize, Serialize};
use synod_api_records::monitoring::{CURRENT_KEYS, Document, DocumentId, Kind};
use synod_facts::{Error, ErrorKind, Listing, Schema, Table};
use synod_kv_coordination::prefix_range;
use synod_kv_coordination::txn::{between, change_if, delete, put, single_key, unwritten_since};
use synod_kv_services::Keyspace;
use synod_kv_services::sealing::SealState;
use synod_kv_state::{Command, KeyRange, KeyValue, Outcome, TxnRequest};

const CURRENT: Table<Record> = Table::new(CURRENT_KEYS);
const HISTORY: Table<Record> = Table::new("synod/keyring/monitor/history/");
pub const SCHEMAS: &[Schema] =
    &[CURRENT.schema(), HISTORY.schema(), crate::accounts::ACCOUNTS.schema()];

/// The number of changes that are kept of the cluster, and of each application.
const HISTORY_MAX: u64 = 100;

#[derive(Serialize, Deserialize, Clone)]
pub(crate) struct Record {
    pub id: DocumentId,
    pub version: u64,
    pub at_ms: u64,
    pub user: Option<String>,
    /// The time since which its application had had its name, or 0 for the cluster.
    pub tenure_ms: u64,
    /// `None` for a removal.
    pub text: Option<Text>,
}

#[derive(Serialize, Deserialize, Clone)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Text {
    Plain(String),
    /// In Base64, and sealed if the cluster is.
    Secret(String),
}

impl Record {
    /// Returns whether an earlier application with the same name has stored it.
    pub fn precedes(&self, tenure_ms: u64) -> bool {
        self.tenure_ms < tenure_ms
    }

    pub fn describe(&self) -> Document {
        Document {
            version: Some(self.version),
            at_ms: self.at_ms,
            user: self.user.clone(),
            is_removal: self.text.is_none(),
            ..Document::new(self.id.clone())
        }
    }
}

fn owner_prefix(application: Option<&str>) -> String {
    application.map_or("cluster/".into(), |name| format!("application/{name}/"))
}

fn current_key(id: &DocumentId) -> String {
    let owner = owner_prefix(id.application.as_deref());
    CURRENT.key(&format!("{owner}{}/{}", id.kind.name(), id.name))
}

/// Returns the document that a key of [`CURRENT_KEYS`] holds, even if its value cannot be read.
pub(crate) fn id_of(key: &[u8]) -> Option<DocumentId> {
    let rest = std::str::from_utf8(key).ok()?.strip_prefix(CURRENT_KEYS)?;
    if let Some(path) = rest.strip_prefix("cluster/") {
        return DocumentId::parse(None, path).ok();
    }

    let (application, path) = rest.strip_prefix("application/")?.split_once('/')?;
    DocumentId::parse(Some(application), path).ok()
}

fn history_prefix(application: Option<&str>) -> String {
    HISTORY.key(&owner_prefix(application))
}

/// An owner's documents at one revision, on which a change is based.
pub(crate) struct Basis {
    revision: i64,
    pub last_version: u64,
    /// Each with its record, unless that cannot be read.
    pub documents: Vec<(DocumentId, Option<Record>)>,
}

impl Basis {
    /// Returns the transaction that stores a change. It also deletes the oldest change, and the documents
    /// of an earlier application with this name.
    pub fn transaction(&self, record: &Record) -> TxnRequest {
        let history = history_prefix(record.id.application.as_deref());
        let entry_key = |version: u64| format!("{history}{version:020}");
        let json = serde_json::json!(record).to_string();

        let mut changes = vec![match record.text {
            Some(_) => put(current_key(&record.id), json.clone(), 0),
            None => delete(single_key(current_key(&record.id))),
        }];
        changes.push(put(entry_key(record.version), json, 0));

        if record.version > HISTORY_MAX {
            changes
                .push(delete(between(entry_key(0), entry_key(record.version - HISTORY_MAX + 1))));
        }
        for (id, old) in self.documents.iter().filter(|(id, _)| *id != record.id) {
            if old.as_ref().is_some_and(|old| old.precedes(record.tenure_ms)) {
                changes.push(delete(single_key(current_key(id))));
            }
        }

        change_if(vec![unwritten_since(prefix_range(history.as_bytes()), self.revision)], changes)
    }
}

pub(crate) struct Store(pub Keyspace);

impl Store {
    pub fn page(&self, range: &KeyRange) -> Result<Vec<KeyValue>, Error> {
        self.0.handle().published().page(range, usize::MAX, usize::MAX).map_err(unavailable)
    }

    /// Reads the record under a key of [`CURRENT_KEYS`].
    pub fn record(&self, key: &[u8]) -> Result<Option<Record>, Error> {
        let found = self.page(&single_key(key.to_vec()))?.pop();
        Ok(found.map(|pair| synod_facts::decode(key, &pair.value)).transpose()?)
    }

    /// Lists an owner's changes, oldest first.
    pub fn history(&self, application: Option<&str>) -> Result<Listing<Record>, Error> {
        let pairs = self.page(&prefix_range(history_prefix(application).as_bytes()))?;
        Ok(HISTORY.list(&mut pairs.iter().map(|pair| (&pair.key[..], &pair.value[..]))))
    }

    pub fn basis(&self, application: Option<&str>) -> Result<Basis, Error> {
        // Reading the revision first makes the write fail if anything changes meanwhile.
        let revision = self.0.handle().published().revision();

        let prefix = history_prefix(application);
        let version =
            |pair: &KeyValue| std::str::from_utf8(&pair.key[prefix.len()..]).ok()?.parse().ok();
        let entries = self.page(&prefix_range(prefix.as_bytes()))?;
        let last_version = entries.iter().filter_map(version).max().unwrap_or(0);

        let pairs = self.page(&prefix_range(CURRENT.key(&owner_prefix(application)).as_bytes()))?;
        let document =
            |pair: &KeyValue| Some((id_of(&pair.key)?, synod_facts::if_readable(&pair.value)));
        Ok(Basis { revision, last_version, documents: pairs.iter().filter_map(document).collect() })
    }

    /// Returns whether the conditions held.
    pub async fn commit(&self, txn: TxnRequest) -> Result<bool, Error> {
        let in_doubt = |error| {
            unavailable(format!("{error}; the history shows whether the change was stored"))
        };
        let (outcome, _) = self.0.commit(&Command::Txn(txn)).await.map_err(in_doubt)?;
        Ok(matches!(outcome, Outcome::Txn(result) if result.succeeded))
    }

    /// Returns whether new secrets are sealed.
    pub fn seals(&self) -> bool {
        self.0.sealer().state() == SealState::Sealed
    }

    /// Returns the stored form of a text. A scrape configuration may have passwords.
    pub fn encode(&self, id: &DocumentId, text: &str) -> Result<Text, Error> {
        if id.kind != Kind::Scrape {
            return Ok(Text::Plain(text.to_owned()));
        }

        let sealed = self.0.sealer().seal(current_key(id).as_bytes(), text.as_bytes());
        Ok(Text::Secret(BASE64_STANDARD.encode(sealed.map_err(unavailable)?)))
    }

    pub fn text_of(&self, record: &Record) -> Result<String, Error> {
        let unreadable = |reason: String| {
            Error::new(ErrorKind::Unreadable, format!("{} cannot be unsealed: {reason}", record.id))
        };

        match &record.text {
            None => {
                Err(Error::new(ErrorKind::NotFound, format!("that change removed {}", record.id)))
            }
            Some(Text::Plain(text)) => Ok(text.clone()),
            Some(Text::Secret(encoded)) => {
                let sealed =
                    BASE64_STANDARD.decode(encoded).map_err(|e| unreadable(e.to_string()))?;
                let opened =
                    self.0.sealer().open(current_key(&record.id).as_bytes(), &sealed.into());

                let bytes = opened.map_err(|e| unreadable(e.to_string()))?;
                String::from_utf8(bytes.into()).map_err(|e| unreadable(e.to_string()))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(name: &str, version: u64, tenure_ms: u64) -> Record {
        let id = DocumentId::parse(Some("shop"), &format!("rules/{name}")).unwrap();
        Record { id, version, at_ms: 0, user: None, tenure_ms, text: Some(Text::Plain("".into())) }
    }

    #[test]
    fn key_names_its_document() {
        for application in [None, Some("cluster"), Some("application")] {
            let id = DocumentId::parse(application, "log-rules/a").unwrap();
            assert_eq!(id_of(current_key(&id).as_bytes()), Some(id));
        }
    }

    #[test]
    fn change_deletes_only_its_oldest_entry_and_an_earlier_owners_documents() {
        let unreadable = (record("unreadable", 0, 0).id, None);
        let known = [record("earlier", 1, 5), record("own", 2, 9), record("new", 3, 5)];
        let documents =
            known.map(|one| (one.id.clone(), Some(one))).into_iter().chain([unreadable]);
        let basis =
            Basis { revision: 7, last_version: HISTORY_MAX, documents: documents.collect() };

        let changes = basis.transaction(&record("new", HISTORY_MAX + 1, 9)).success;

        let entry = |version: u64| format!("{}{version:020}", history_prefix(Some("shop")));
        let earlier = single_key(current_key(&record("earlier", 0, 0).id));
        assert_eq!(changes[2..], [delete(between(entry(0), entry(2))), delete(earlier)]);
    }
}
