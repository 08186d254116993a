//! Seals the private fields of JSON records, such as a job's variables. The rest of a record stays
//! readable, also in a backup and for a node without the key.
//!
//! A *token* is a JSON string, `"(sealed:BASE64)"`, that stands for the JSON text of the values that it
//! has replaced. So a record is opened without being parsed.
//!
//! **Invariants**
//! - Every commit passes here, so no writer has to remember to seal.
//! - A token opens only under the key at which it was sealed, and one that does not open stays.
//! - A client gets such a record only through a [`Viewer`].

use super::keyring::Keyring;
use super::{SealState, Sealer};
use crate::access::{Principal, current_principal};
use crate::{Keyspace, Result};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use bytes::Bytes;
use memchr::memmem;
use std::sync::Arc;
use synod_base::Version;
use synod_kv_state::{Command, KeyRange, KeyValue, Op, OpResult, PutRequest, TxnRequest};

/// The text before and after the ciphertext, with the quotes of the JSON string.
const TOKEN_START: &str = "\"(sealed:";
const TOKEN_END: &str = ")\"";

/// Returns the token for some JSON text, without its quotes.
pub type SealField<'a> = &'a dyn Fn(&str) -> Result<String>;

/// The knowledge of a higher layer about its records, which this crate cannot decode.
#[derive(Clone, Copy)]
pub struct PrivateFields {
    /// The prefixes of all keys for which `holds` is true.
    pub prefixes: &'static [&'static str],
    /// Returns whether a key's record may have private fields. Every write calls it.
    pub holds: fn(&[u8]) -> bool,
    /// Checks a record, and replaces its private fields if it gets a function for that. Returns `None`
    /// if nothing changes.
    pub seal: fn(&[u8], Option<SealField<'_>>) -> Result<Option<Bytes>>,
    /// Hides the fields of an opened record that a principal may not see.
    pub restrict: fn(&Keyspace, &Principal, &mut KeyValue),
}

impl PrivateFields {
    fn overlaps(&self, KeyRange { key, end }: &KeyRange) -> bool {
        self.prefixes.iter().map(|prefix| prefix.as_bytes()).any(|prefix| {
            key.starts_with(prefix) || key[..] < *prefix && (end[..] == [0] || end[..] > *prefix)
        })
    }

    fn is_written_by_txn(&self, txn: &TxnRequest) -> bool {
        txn.success.iter().chain(&txn.failure).any(|op| match op {
            Op::Put(put) => (self.holds)(&put.key),
            Op::Txn(inner) => self.is_written_by_txn(inner),
            Op::Range(_) | Op::Delete(_) => false,
        })
    }

    pub(crate) fn is_written_by(&self, command: &Command) -> bool {
        match command {
            Command::Put(put) => (self.holds)(&put.key),
            Command::Txn(txn) => self.is_written_by_txn(txn),
            _ => false,
        }
    }

    fn seal_put(&self, keyring: Option<&Keyring>, put: &mut PutRequest) -> Result<()> {
        if !(self.holds)(&put.key) {
            return Ok(());
        }

        let key = put.key.clone();
        let seal = keyring.map(|keyring| move |text: &str| token(keyring, &key, text));
        if let Some(sealed) = (self.seal)(&put.value, seal.as_ref().map(|seal| seal as _))? {
            put.value = sealed;
        }
        Ok(())
    }

    fn seal_txn(&self, keyring: Option<&Keyring>, txn: &mut TxnRequest) -> Result<()> {
        txn.success.iter_mut().chain(&mut txn.failure).try_for_each(|op| match op {
            Op::Put(put) => self.seal_put(keyring, put),
            Op::Txn(inner) => self.seal_txn(keyring, inner),
            Op::Range(_) | Op::Delete(_) => Ok(()),
        })
    }
}

fn token(keyring: &Keyring, key: &[u8], text: &str) -> Result<String> {
    let sealed = BASE64_URL_SAFE_NO_PAD.encode(keyring.seal_field(key, text.as_bytes())?);
    Ok(format!("{TOKEN_START}{sealed}{TOKEN_END}").trim_matches('"').to_owned())
}

fn open(keyring: &Keyring, key: &[u8], record: &Bytes) -> Bytes {
    let open_token = |text: &[u8]| {
        let length = memmem::find(text, TOKEN_END.as_bytes())?;
        let sealed = BASE64_URL_SAFE_NO_PAD.decode(&text[..length]).ok()?;
        Some((keyring.open_field(key, &sealed).ok()?, length + TOKEN_END.len()))
    };

    let mut opened = Vec::new();
    let mut copied = 0;
    for start in memmem::find_iter(record, TOKEN_START) {
        let inside = start + TOKEN_START.len();
        if start >= copied
            && let Some((text, length)) = open_token(&record[inside..])
        {
            opened.extend_from_slice(&record[copied..start]);
            opened.extend_from_slice(&text);
            copied = inside + length;
        }
    }

    if copied == 0 {
        return record.clone();
    }
    opened.extend_from_slice(&record[copied..]);
    opened.into()
}

impl Sealer {
    fn open_record(&self, pair: &mut KeyValue) {
        if let Ok(keyring) = self.keyring() {
            pair.value = open(&keyring, &pair.key, &pair.value);
        }
    }

    /// Opens the fields of a record from a backup, given that backup's keyring.
    pub fn open_saved(&self, keyring: &[u8], key: &[u8], record: &Bytes) -> Result<Bytes> {
        Ok(open(&Keyring::decode(keyring, &self.0.masters)?, key, record))
    }
}

/// Presents records to one caller.
#[derive(Clone)]
pub struct Viewer {
    keyspace: Keyspace,
    fields: PrivateFields,
    principal: Principal,
}

impl Viewer {
    /// Returns whether [`Viewer::show`] may change the record at a key.
    pub fn concerns(&self, key: &[u8]) -> bool {
        (self.fields.holds)(key)
    }

    /// Opens the private fields that the caller may see, and hides the others.
    pub fn show(&self, pair: &mut KeyValue) {
        if self.concerns(&pair.key) && !pair.value.is_empty() {
            self.keyspace.sealer().open_record(pair);
            (self.fields.restrict)(&self.keyspace, &self.principal, pair);
        }
    }

    /// Calls [`Viewer::show`] for each record that a transaction has returned.
    pub fn show_results(&self, results: &mut [OpResult]) {
        for result in results {
            match result {
                OpResult::Range(found) => found.kvs.iter_mut().for_each(|pair| self.show(pair)),
                OpResult::Put(previous) => previous.iter_mut().for_each(|pair| self.show(pair)),
                OpResult::Delete(_, gone) => gone.iter_mut().for_each(|pair| self.show(pair)),
                OpResult::Txn(inner) => self.show_results(&mut inner.responses),
            }
        }
    }
}

impl Keyspace {
    /// Has this cell's commits seal these fields, and lets [`synod_kv_runtime::MemberHandle::open`]
    /// open them. Only the first call has an effect.
    pub fn set_private_fields(&self, fields: PrivateFields) {
        let _ = self.private_fields().set(fields);

        // The sealer has the handle, so a strong reference would keep both alive.
        let sealer = Arc::downgrade(&self.sealer().0);
        self.handle().set_opener(Box::new(move |pair| {
            if (fields.holds)(&pair.key)
                && let Some(sealer) = sealer.upgrade()
            {
                Sealer(sealer).open_record(pair);
            }
        }));
    }

    /// Returns the viewer for a principal, unless this cell has no records with private fields.
    pub fn viewer(&self, principal: Principal) -> Option<Viewer> {
        let fields = *self.private_fields().get()?;
        Some(Viewer { keyspace: self.clone(), fields, principal })
    }

    /// Returns the current caller's viewer, if a range may have records with private fields.
    pub fn viewer_of(&self, range: &KeyRange) -> Option<Viewer> {
        self.private_fields().get().filter(|fields| fields.overlaps(range))?;
        self.viewer(current_principal())
    }

    /// Returns the current caller's viewer, if a transaction has returned any record.
    pub fn viewer_of_results(&self, results: &[OpResult]) -> Option<Viewer> {
        let has_records = results.iter().any(|result| !matches!(result, OpResult::Put(None)));
        has_records.then(|| self.viewer(current_principal()))?
    }

    /// Returns whether commits seal private fields, according to this node's applied state.
    pub fn seals_fields(&self) -> bool {
        self.handle().cluster_version().version >= Version::SEALED_SPECS
            && matches!(self.sealer().state(), SealState::Sealed | SealState::WrongKey)
    }

    /// Seals the private fields of the records that a command writes.
    pub(crate) async fn seal_fields(
        &self,
        fields: &PrivateFields,
        mut command: Box<Command>,
    ) -> Result<Box<Command>> {
        // This node may not know yet that sealing has begun.
        if !self.seals_fields() && self.sealer().state() != SealState::NoKey {
            self.barrier().await?;
        }

        let keyring = self.seals_fields().then(|| self.sealer().keyring()).transpose()?;
        match &mut *command {
            Command::Put(put) => fields.seal_put(keyring.as_deref(), put)?,
            Command::Txn(txn) => fields.seal_txn(keyring.as_deref(), txn)?,
            _ => {}
        }
        Ok(command)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sealing::MasterKeys;

    fn keyring() -> Keyring {
        let mut masters = MasterKeys::default();
        masters.add(b"material");
        Keyring::default().rotated(&masters).unwrap()
    }

    #[test]
    fn token_opens_only_at_its_key_and_with_its_keyring() {
        let own = keyring();
        let [words, value] = [r#""-p","a\"b""#, r#""c""#].map(|text| token(&own, b"k", text));
        let record = serde_json::json!(["x", words.unwrap(), "(sealed:)", value.unwrap()]);
        let record = Bytes::from(record.to_string());

        assert_eq!(open(&own, b"k", &record), r#"["x","-p","a\"b","(sealed:)","c"]"#);
        assert_eq!(open(&own, b"other", &record), record);
        assert_eq!(open(&keyring(), b"k", &record), record);
    }

    #[test]
    fn tokens_are_equal_only_for_one_text_at_one_key() {
        let own = keyring();
        assert_eq!(token(&own, b"k", "a"), token(&own, b"k", "a"));
        assert_ne!(token(&own, b"k", "a"), token(&own, b"k", "b"));
        assert_ne!(token(&own, b"k", "a"), token(&own, b"l", "a"));
    }
}
