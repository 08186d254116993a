//! The cryptography of sealing, and its stored formats.
//!
//! - The keyring is JSON: `{"keys": [[WRAP, ...], ...]}`, one list for each data key, oldest first. A wrap
//!   is the data key encrypted with one master key, in Base64. Data keys are never removed.
//! - A sealed value is [`MAGIC`], the index of its data key (u32, little-endian), and the encrypted
//!   value. It is bound to the key under which it is stored.
//! - Encryption is ChaCha20-Poly1305, stored as a random nonce, the ciphertext and the tag.
//! - A sealed field has no magic, and a key that is derived from the data key. Its nonce is a keyed hash
//!   of its name and value, so a field that has not changed is equal in two backups.

use crate::{Error, Result};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Neither text nor JSON begins with these bytes. The last one is the format's version.
const MAGIC: &[u8] = b"\xff\0synod-sealed\0\x01";
const FIELD_PURPOSE: &str = "fields";
const WRAP_CONTEXT: &[u8] = b"data key";

type Key = [u8; 32];

fn random<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(|e| Error::Internal(format!("no entropy: {e}")))?;
    Ok(bytes)
}

pub(super) fn derive(material: &[u8], purpose: &str) -> Key {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, material), purpose.as_bytes());
    let mut key = [0; 32];
    key.copy_from_slice(tag.as_ref());
    key
}

fn cipher(key: &Key) -> Option<LessSafeKey> {
    UnboundKey::new(&CHACHA20_POLY1305, &derive(key, "encryption")).ok().map(LessSafeKey::new)
}

fn encrypt(key: &Key, context: &[u8], plain: &[u8]) -> Result<Vec<u8>> {
    encrypt_with(random()?, key, context, plain)
}

fn encrypt_with(
    nonce: [u8; NONCE_LEN],
    key: &Key,
    context: &[u8],
    plain: &[u8],
) -> Result<Vec<u8>> {
    let failed = || Error::Internal("encryption failed".into());
    let mut text = plain.to_vec();
    cipher(key)
        .ok_or_else(failed)?
        .seal_in_place_append_tag(
            Nonce::assume_unique_for_key(nonce),
            Aad::from(context),
            &mut text,
        )
        .map_err(|_| failed())?;
    Ok([nonce.as_slice(), text.as_slice()].concat())
}

fn decrypt(key: &Key, context: &[u8], encrypted: &[u8]) -> Option<Vec<u8>> {
    let (nonce, text) = encrypted.split_first_chunk::<NONCE_LEN>()?;
    let nonce = Nonce::assume_unique_for_key(*nonce);
    let mut text = text.to_vec();
    let length = cipher(key)?.open_in_place(nonce, Aad::from(context), &mut text).ok()?.len();
    text.truncate(length);
    Some(text)
}

fn wrap(master: &Key, key: &Key) -> Result<String> {
    Ok(BASE64_STANDARD.encode(encrypt(master, WRAP_CONTEXT, key)?))
}

fn unwrap_any(master: &Key, wraps: &[String]) -> Option<Key> {
    wraps.iter().find_map(|text| {
        let encrypted = BASE64_STANDARD.decode(text).ok()?;
        Key::try_from(decrypt(master, WRAP_CONTEXT, &encrypted)?).ok()
    })
}

fn wrong_key() -> Error {
    Error::Precondition(
        "this node does not have the key to unseal the secrets: start it \
         with the cluster-file or sealing-key-file that they were sealed \
         with. If that file is lost, see `synod admin secrets rotate --help`"
            .into(),
    )
}

/// Returns whether a stored value is sealed.
pub fn is_sealed(value: &[u8]) -> bool {
    value.starts_with(MAGIC)
}

/// The keys that a node reads from files outside its data directory. Each of them opens the keyring.
#[derive(Clone, Default)]
pub struct MasterKeys(Vec<Key>);

impl fmt::Debug for MasterKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MasterKeys({})", self.0.len())
    }
}

impl MasterKeys {
    /// Derives a master key from high-entropy material and adds it.
    pub fn add(&mut self, material: &[u8]) {
        self.0.push(derive(material, "synod master key"));
    }

    /// Returns whether a node with these keys could use a stored keyring.
    pub fn open(&self, keyring: &[u8]) -> Result<bool> {
        Keyring::decode(keyring, self).map(|ring| ring.is_empty() || ring.check().is_ok())
    }

    /// Returns the number of keys.
    pub fn count(&self) -> usize {
        self.0.len()
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Record {
    keys: Vec<Vec<String>>,
}

/// The cluster's data keys. It is empty in a cluster that is not sealed.
#[derive(Clone, Default)]
pub(super) struct Keyring {
    record: Record,
    /// One for each entry of the record; `None` if no master key of this node opens it.
    keys: Vec<Option<Key>>,
}

impl Keyring {
    pub fn decode(value: &[u8], masters: &MasterKeys) -> Result<Keyring> {
        let record: Record = synod_facts::decode(synod_kv_coordination::KEYRING.as_bytes(), value)
            .map_err(|e| Error::Corrupt(format!("the keyring is damaged: {e}")))?;
        let keys = (record.keys.iter())
            .map(|wraps| masters.0.iter().find_map(|master| unwrap_any(master, wraps)))
            .collect();
        Ok(Keyring { record, keys })
    }

    pub fn encode(&self) -> Result<Vec<u8>> {
        serde_json::to_vec(&self.record).map_err(|e| Error::Internal(e.to_string()))
    }

    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    fn current(&self) -> Result<Key> {
        self.keys.last().copied().flatten().ok_or_else(wrong_key)
    }

    /// Fails unless this node has the newest data key.
    pub fn check(&self) -> Result<()> {
        self.current().map(drop)
    }

    /// Returns the secret that signs tokens and tickets. It changes with each rotation.
    pub fn signing_secret(&self) -> Result<Bytes> {
        Ok(Bytes::copy_from_slice(&derive(&self.current()?, "signing")))
    }

    pub fn signing_secrets(&self) -> Vec<Bytes> {
        self.keys
            .iter()
            .rev()
            .flatten()
            .map(|key| Bytes::copy_from_slice(&derive(key, "signing")))
            .collect()
    }

    /// Adds a data key, and rewraps every key that this node can open with only `masters`. Other
    /// keys are unchanged, because their master key may be recovered.
    pub fn rotated(&self, masters: &MasterKeys) -> Result<Keyring> {
        let mut next = self.clone();
        next.keys.push(Some(random()?));
        next.record.keys.push(Vec::new());
        for (key, wraps) in next.keys.iter().zip(&mut next.record.keys) {
            if let Some(key) = key {
                *wraps = masters.0.iter().map(|master| wrap(master, key)).collect::<Result<_>>()?;
            }
        }
        Ok(next)
    }

    /// Wraps the data keys for each of `masters` that has no wrap yet. Returns `None` if no wrap
    /// was added.
    pub fn shared_with(&self, masters: &MasterKeys) -> Result<Option<Keyring>> {
        let mut next = self.clone();
        for (key, wraps) in self.keys.iter().zip(&mut next.record.keys) {
            let Some(key) = key else { continue };
            for master in &masters.0 {
                if unwrap_any(master, wraps).is_none() {
                    wraps.push(wrap(master, key)?);
                }
            }
        }
        Ok((next.record.keys != self.record.keys).then_some(next))
    }

    /// Seals a value that will be stored under `name`.
    pub fn seal(&self, name: &[u8], value: &[u8]) -> Result<Bytes> {
        let encrypted = encrypt(&self.current()?, name, value)?;
        Ok([MAGIC, self.current_index().as_slice(), encrypted.as_slice()].concat().into())
    }

    /// Decrypts the value stored under `name`. An unsealed value is returned unchanged.
    pub fn open(&self, name: &[u8], value: &Bytes) -> Result<Bytes> {
        let Some(rest) = value.strip_prefix(MAGIC) else { return Ok(value.clone()) };
        self.decrypt_indexed(name, rest, |key| key)
    }

    /// Seals a part of the value that will be stored under `name`.
    pub fn seal_field(&self, name: &[u8], value: &[u8]) -> Result<Vec<u8>> {
        let key = derive(&self.current()?, FIELD_PURPOSE);
        let nonce_key = hmac::Key::new(hmac::HMAC_SHA256, &derive(&key, "nonces"));
        let hash =
            hmac::sign(&nonce_key, &[&(name.len() as u64).to_le_bytes()[..], name, value].concat());
        let mut nonce = [0; NONCE_LEN];
        nonce.copy_from_slice(&hash.as_ref()[..NONCE_LEN]);

        Ok([&self.current_index()[..], &encrypt_with(nonce, &key, name, value)?[..]].concat())
    }

    pub fn open_field(&self, name: &[u8], sealed: &[u8]) -> Result<Bytes> {
        self.decrypt_indexed(name, sealed, |key| derive(&key, FIELD_PURPOSE))
    }

    fn current_index(&self) -> [u8; 4] {
        ((self.keys.len() - 1) as u32).to_le_bytes()
    }

    /// Decrypts what follows the index of a data key. `subkey` maps that key to the one to use.
    fn decrypt_indexed(&self, name: &[u8], sealed: &[u8], subkey: fn(Key) -> Key) -> Result<Bytes> {
        let damaged =
            || Error::Corrupt(format!("the sealed value of {} is damaged", name.escape_ascii()));
        let (index, encrypted) = sealed.split_first_chunk::<4>().ok_or_else(damaged)?;
        let key = self.keys.get(u32::from_le_bytes(*index) as usize).copied().flatten();
        let key = subkey(key.ok_or_else(wrong_key)?);
        decrypt(&key, name, encrypted).map(Bytes::from).ok_or_else(damaged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn masters(names: &[&str]) -> MasterKeys {
        let mut keys = MasterKeys::default();
        names.iter().for_each(|name| keys.add(name.as_bytes()));
        keys
    }

    /// Decodes the keyring as a node with these master keys would.
    fn read(keyring: &Keyring, names: &[&str]) -> Keyring {
        Keyring::decode(&keyring.encode().unwrap(), &masters(names)).unwrap()
    }

    fn sealed_with_old() -> (Keyring, Bytes) {
        let keyring = Keyring::default().rotated(&masters(&["old"])).unwrap();
        let sealed = keyring.seal(b"name", b"value").unwrap();
        (keyring, sealed)
    }

    #[test]
    fn decryption_needs_right_key_name_and_intact_data() {
        let (keyring, sealed) = sealed_with_old();
        assert_eq!(read(&keyring, &["old"]).open(b"name", &sealed), Ok(Bytes::from("value")));
        assert_eq!(read(&keyring, &["other"]).open(b"name", &sealed), Err(wrong_key()));
        assert_eq!(read(&keyring, &[]).signing_secret(), Err(wrong_key()));
        assert!(keyring.open(b"other name", &sealed).is_err());
        for pos in MAGIC.len()..sealed.len() {
            let mut changed = sealed.to_vec();
            changed[pos] ^= 1;
            assert!(keyring.open(b"name", &Bytes::from(changed)).is_err(), "{pos}");
            assert!(keyring.open(b"name", &sealed.slice(..pos)).is_err(), "{pos}");
        }
    }

    #[test]
    fn new_master_key_replaces_old_one() {
        let (keyring, sealed) = sealed_with_old();
        let both_masters = masters(&["old", "new"]);
        let shared = keyring.shared_with(&both_masters).unwrap().unwrap();
        assert!(shared.shared_with(&both_masters).unwrap().is_none());
        let rotated = read(&shared, &["new"]).rotated(&masters(&["new"])).unwrap();
        assert!(read(&rotated, &["new"]).open(b"name", &sealed).is_ok());
        assert_eq!(read(&rotated, &["old"]).open(b"name", &sealed), Err(wrong_key()));
        assert_ne!(rotated.signing_secret(), keyring.signing_secret());
    }

    #[test]
    fn recovered_master_key_decrypts_its_values() {
        let (keyring, sealed) = sealed_with_old();
        let rotated = read(&keyring, &["new"]).rotated(&masters(&["new"])).unwrap();
        assert_eq!(rotated.check(), Ok(()));
        assert_eq!(rotated.open(b"name", &sealed), Err(wrong_key()));
        assert!(read(&rotated, &["new", "old"]).open(b"name", &sealed).is_ok());
    }
}
