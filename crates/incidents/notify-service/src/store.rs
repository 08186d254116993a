//! The receivers, their ledgers and the silences in the keyspace. Callers must run as the member.

use crate::weekly::ATTEMPTS;
use bytes::Bytes;
use synod_diagnose::{CERTIFICATES, CertificateRecord};
use synod_facts::{Listing, Record, Schema, Table};
use synod_kv_coordination::txn::{change_if, compare_eq, delete, mod_revision_eq, put, single_key};
use synod_kv_coordination::{KEYRING, prefix_range};
use synod_kv_services::sealing::{SealState, is_sealed};
use synod_kv_services::{Error, Keyspace, Result};
use synod_kv_state::{Command, Compare, CompareTarget, KeyRange, KeyValue, Op, Outcome};
use synod_notify::{ErrorRecord, IncidentRecord, Ledger, Receiver, Silence};

pub(crate) const OPEN: Table<IncidentRecord> = Table::new(synod_diagnose::OPEN_INCIDENTS);
pub(crate) const PAST: Table<IncidentRecord> = Table::new("synod/keyring/incident/past/");
pub(crate) const ERRORS: Table<ErrorRecord> = Table::new("synod/keyring/incident/error/");
const LEDGERS: Table<Ledger> = Table::new("synod/keyring/notify/ledger/");
const SILENCES: Table<Silence> = Table::new("synod/keyring/notify/silence/");

pub const SCHEMAS: &[Schema] = &[
    OPEN.schema(),
    PAST.schema(),
    ERRORS.schema(),
    LEDGERS.schema(),
    SILENCES.schema(),
    ATTEMPTS.schema(),
];

/// Returns a key below the keyring. Every release refuses clients' writes there, so no permission on
/// keys lets a user add a receiver, or wipe one.
fn receiver_key(name: &str) -> String {
    format!("{KEYRING}/notify/receiver/{name}")
}

fn ledger_key(name: &str) -> String {
    LEDGERS.key(name)
}

fn silence_key(id: &str) -> String {
    SILENCES.key(id)
}

/// A receiver's record.
#[derive(Clone)]
pub(crate) struct StoredReceiver {
    pub name: String,
    /// The record's create revision, which tells it from an earlier receiver of the same name.
    pub created: i64,
    pub is_sealed: bool,
    /// The settings, or why this node cannot read them.
    pub receiver: std::result::Result<Receiver, String>,
}

impl StoredReceiver {
    pub fn still_exists(&self) -> Compare {
        compare_eq(receiver_key(&self.name), CompareTarget::Create(self.created))
    }
}

pub(crate) struct Store(pub Keyspace);

impl Store {
    pub fn page(&self, range: &KeyRange) -> Result<Vec<KeyValue>> {
        Ok(self.0.handle().published().page(range, usize::MAX, usize::MAX)?)
    }

    /// Lists the records whose names have a prefix.
    pub fn list<T: serde::de::DeserializeOwned>(
        &self,
        table: &Table<T>,
        prefix: &str,
    ) -> Result<Listing<T>> {
        let pairs = self.page(&prefix_range(table.key(prefix).as_bytes()))?;
        Ok(table.list(&mut pairs.iter().map(|kv| (&kv.key[..], &kv.value[..]))))
    }

    /// Returns whether the condition held.
    pub async fn commit(&self, condition: Compare, changes: Vec<Op>) -> Result<bool> {
        let (outcome, _) =
            self.0.commit(&Command::Txn(change_if(vec![condition], changes))).await?;
        Ok(matches!(outcome, Outcome::Txn(result) if result.succeeded))
    }

    /// Returns whether new values are sealed.
    pub fn seals(&self) -> bool {
        self.0.sealer().state() == SealState::Sealed
    }

    fn put_sealed(&self, name: &str, receiver: &Receiver) -> Result<Op> {
        let key = receiver_key(name);
        let json = serde_json::json!(receiver).to_string();
        let value = self.0.sealer().seal(key.as_bytes(), json.as_bytes())?;
        Ok(put(key, value, 0))
    }

    /// Lists the receivers in this node's replica.
    pub fn receivers(&self) -> Result<Vec<StoredReceiver>> {
        let prefix = receiver_key("");
        let parse = |json: Bytes| {
            synod_facts::if_readable(&json).ok_or_else(|| "this version cannot read it".to_owned())
        };
        let stored = |kv: KeyValue| StoredReceiver {
            name: String::from_utf8_lossy(&kv.key[prefix.len()..]).into_owned(),
            created: kv.create_revision,
            is_sealed: is_sealed(&kv.value),
            receiver: self
                .0
                .sealer()
                .open(&kv.key, &kv.value)
                .map_err(|e: Error| e.to_string())
                .and_then(parse),
        };
        Ok(self.page(&prefix_range(prefix.as_bytes()))?.into_iter().map(stored).collect())
    }

    /// Stores a new receiver. Returns `false` if the name is taken.
    pub async fn add(&self, name: &str, receiver: &Receiver) -> Result<bool> {
        self.commit(mod_revision_eq(receiver_key(name), 0), vec![self.put_sealed(name, receiver)?])
            .await
    }

    /// Seals a receiver that was added before the cluster was sealed.
    pub async fn reseal(&self, stored: &StoredReceiver, receiver: &Receiver) -> Result<bool> {
        self.commit(stored.still_exists(), vec![self.put_sealed(&stored.name, receiver)?]).await
    }

    /// Deletes a receiver and its ledger. Returns `false` if it is gone already.
    pub async fn remove(&self, stored: &StoredReceiver) -> Result<bool> {
        let keys =
            [receiver_key(&stored.name), ledger_key(&stored.name), ATTEMPTS.key(&stored.name)];
        self.commit(stored.still_exists(), keys.map(|key| delete(single_key(key))).into()).await
    }

    fn stored_ledger(&self, name: &str) -> Result<Record<Ledger>> {
        let found = self.page(&single_key(ledger_key(name)))?.pop();
        Ok(LEDGERS.read(name, found.as_ref().map(|kv| &kv.value[..])))
    }

    pub fn ledger(&self, name: &str) -> Result<Ledger> {
        match self.stored_ledger(name)? {
            Record::Present(ledger) => Ok(ledger),
            // Repeating a message is better than sending none.
            Record::Absent | Record::Unreadable(_) => Ok(Ledger::default()),
        }
    }

    /// Lists the silences in this node's replica, with those that have expired. An unreadable one mutes
    /// nothing.
    pub fn silences(&self) -> Result<Vec<Silence>> {
        Ok(self.list(&SILENCES, "")?.present.into_iter().map(|(_, silence)| silence).collect())
    }

    /// Returns `false` if the ID is taken.
    pub async fn add_silence(&self, silence: &Silence) -> Result<bool> {
        let key = silence_key(&silence.id);
        let json = serde_json::json!(silence).to_string();
        self.commit(mod_revision_eq(key.clone(), 0), vec![put(key, json, 0)]).await
    }

    pub async fn remove_silence(&self, id: &str) -> Result<()> {
        let txn = change_if(Vec::new(), vec![delete(single_key(silence_key(id)))]);
        self.0.commit(&Command::Txn(txn)).await.map(drop)
    }

    /// Lists the hosts for which the balancers obtain certificates.
    pub fn certificates(&self) -> Result<Listing<CertificateRecord>> {
        self.list(&Table::new(CERTIFICATES), "")
    }

    /// Stores a ledger, unless its receiver has been removed. An unreadable one stays as it is.
    pub async fn save_ledger(&self, stored: &StoredReceiver, ledger: &Ledger) -> Result<bool> {
        let is_unreadable = self.stored_ledger(&stored.name)?.known().is_err();
        if is_unreadable {
            return self.commit(stored.still_exists(), Vec::new()).await;
        }

        let json = serde_json::json!(ledger).to_string();
        self.commit(stored.still_exists(), vec![put(ledger_key(&stored.name), json, 0)]).await
    }
}
