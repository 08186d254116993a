//! The receivers, their ledgers and the silences in the keyspace. Callers must run as the member.

use bytes::Bytes;
use synod_diagnose::{CERTIFICATES, CertificateRecord};
use synod_kv_coordination::txn::{change_if, compare_eq, delete, mod_revision_eq, put, single_key};
use synod_kv_coordination::{KEYRING, prefix_range};
use synod_kv_services::sealing::{SealState, is_sealed};
use synod_kv_services::{Error, Keyspace, Result};
use synod_kv_state::{Command, Compare, CompareTarget, KeyRange, KeyValue, Op, Outcome};
use synod_notify::{Ledger, Receiver, Silence};

/// Returns a key below the keyring. Every release refuses clients' writes there, so no permission on
/// keys lets a user add a receiver, or wipe one.
fn key(kind: &str, name: &str) -> String {
    format!("{KEYRING}/notify/{kind}/{name}")
}

fn receiver_key(name: &str) -> String {
    key("receiver", name)
}

fn ledger_key(name: &str) -> String {
    key("ledger", name)
}

fn silence_key(id: &str) -> String {
    key("silence", id)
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
    fn still_exists(&self) -> Compare {
        compare_eq(receiver_key(&self.name), CompareTarget::Create(self.created))
    }
}

pub(crate) struct Store(pub Keyspace);

impl Store {
    pub fn page(&self, range: &KeyRange) -> Result<Vec<KeyValue>> {
        Ok(self.0.handle().published().page(range, usize::MAX, usize::MAX)?)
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
        // A parser's error could quote the URL.
        let parse = |json: Bytes| {
            serde_json::from_slice(&json).map_err(|_| "this release cannot read it".to_owned())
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
        let keys = [receiver_key(&stored.name), ledger_key(&stored.name)];
        self.commit(stored.still_exists(), keys.map(|key| delete(single_key(key))).into()).await
    }

    pub fn ledger(&self, name: &str) -> Result<Ledger> {
        let found = self.page(&single_key(ledger_key(name)))?.pop();
        Ok(found.and_then(|kv| serde_json::from_slice(&kv.value).ok()).unwrap_or_default())
    }

    /// Lists the silences in this node's replica, with those that have expired.
    pub fn silences(&self) -> Result<Vec<Silence>> {
        let stored = self.page(&prefix_range(silence_key("").as_bytes()))?;
        Ok(stored.iter().filter_map(|kv| serde_json::from_slice(&kv.value).ok()).collect())
    }

    /// Returns `false` if the ID is taken.
    pub async fn add_silence(&self, silence: &Silence) -> Result<bool> {
        let (key, json) = (silence_key(&silence.id), serde_json::json!(silence).to_string());
        self.commit(mod_revision_eq(key.clone(), 0), vec![put(key, json, 0)]).await
    }

    pub async fn remove_silence(&self, id: &str) -> Result<()> {
        let txn = change_if(Vec::new(), vec![delete(single_key(silence_key(id)))]);
        self.0.commit(&Command::Txn(txn)).await.map(drop)
    }

    /// Lists the hosts for which the balancers obtain certificates.
    pub fn certificates(&self) -> Result<Vec<(String, CertificateRecord)>> {
        let parse = |kv: &KeyValue| {
            let host = String::from_utf8_lossy(&kv.key[CERTIFICATES.len()..]).into_owned();
            Some((host, serde_json::from_slice(&kv.value).ok()?))
        };
        Ok(self.page(&prefix_range(CERTIFICATES.as_bytes()))?.iter().filter_map(parse).collect())
    }

    /// Stores a ledger, unless its receiver has been removed.
    pub async fn save_ledger(&self, stored: &StoredReceiver, ledger: &Ledger) -> Result<bool> {
        let json = serde_json::json!(ledger).to_string();
        self.commit(stored.still_exists(), vec![put(ledger_key(&stored.name), json, 0)]).await
    }
}
