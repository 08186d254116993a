//! The part of the object store's records that commands and backups read too.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::{Deserialize, Serialize};

/// The prefix of all object store keys.
pub const ROOT: &str = "synod/s3/";

/// An S3 key pair.
#[derive(Clone, Serialize, Deserialize)]
pub struct KeyPair {
    /// AWS_ACCESS_KEY_ID
    pub access_key: String,
    /// AWS_SECRET_ACCESS_KEY
    pub secret_key: String,
}

/// The key of the [`KeyPair`] record.
pub const KEY_PAIR_KEY: &str = synod_kv_coordination::S3_ACCESS;

#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct BlobRecord {
    pub size: u64,
    /// The replica holders, or the shard holders in shard order.
    pub nodes: Vec<String>,
    /// The number of data shards; the rest are parity. 1 means plain replication.
    #[serde(default = "one", skip_serializing_if = "is_one")]
    #[serde(rename = "data")]
    pub data_shards: usize,
    /// The object's bucket and key, if they differ from those that the blob was written for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object: Option<(String, String)>,
}

fn one() -> usize {
    1
}

fn is_one(data: &usize) -> bool {
    *data == 1
}

/// The length of an encryption key.
pub const KEY_BYTES: usize = 32;

/// How an object's key is obtained. Bytes are in Base64.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Encryption {
    /// A random key, sealed if the cluster's secrets are.
    Managed { key: String },
    /// The key is derived from the client's key and `salt`. `check` verifies that the client's key
    /// is correct.
    Customer { salt: String, check: String },
}

impl Encryption {
    /// Returns the record to store in the label of the object's files, so that the object can be
    /// recovered from them. An unsealed key is omitted.
    pub fn for_label(&self) -> Encryption {
        match self {
            Encryption::Managed { key }
                if BASE64_STANDARD
                    .decode(key.trim())
                    .ok()
                    .is_none_or(|key| key.len() == KEY_BYTES) =>
            {
                Encryption::Managed { key: String::new() }
            }
            other => other.clone(),
        }
    }

    /// Returns whether this record came from a label that omits the key.
    pub fn lacks_key(&self) -> bool {
        matches!(self, Encryption::Managed { key } if key.is_empty())
    }
}
