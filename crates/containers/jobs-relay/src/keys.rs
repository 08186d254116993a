//! Derives the keys of relays from the cluster's relay secret.
//!
//! A caller on the same machine sends `derive_key(secret, id)` in clear text.
//! The other keys therefore differ in the HMAC's key, and not only in its message.

use ring::hmac;
use serde::{Deserialize, Serialize};

pub(crate) fn sign(key: &str, message: &str) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes()), message.as_bytes())
}

/// Returns the first 128 bits of `HMAC-SHA256(secret, id)`, in hexadecimal.
pub fn derive_key(secret: &str, id: &str) -> String {
    let tag = sign(secret, id);
    let prefix = tag.as_ref().iter().take(16);
    format!("{:032x}", prefix.fold(0_u128, |bits, byte| (bits << 8) | u128::from(*byte)))
}

/// Returns the secret from which balancers derive their key for each relay.
pub fn balancer_secret(relay_secret: &str) -> String {
    derive_key(&format!("balancers/{relay_secret}"), "")
}

/// The keys that one relay shares with its callers.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct RelayKeys {
    /// The key of other relays.
    pub containers: String,
    /// The key of balancers and monitors.
    pub balancers: String,
}

impl RelayKeys {
    /// Derives the keys of the relay with this public ID.
    pub fn derive(relay_secret: &str, id: &str) -> RelayKeys {
        let balancers = derive_key(&balancer_secret(relay_secret), id);
        RelayKeys { containers: RelayKeys::for_containers(relay_secret, id), balancers }
    }

    /// Derives only [`RelayKeys::containers`].
    pub fn for_containers(relay_secret: &str, id: &str) -> String {
        derive_key(&format!("containers/{relay_secret}"), id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formulas_are_those_of_other_releases() {
        let RelayKeys { containers, balancers } = RelayKeys::derive("secret", "id");
        assert_eq!(derive_key("secret", "id"), "0da5b4052abdeb0bbd119978c4947989");
        assert_eq!(containers, "9da7845b857669e6fa05ff6b2ed18a9b");
        assert_eq!(balancers, "3fc995866882ec6158d2a2fc1d9f5c17");
    }
}
