//! Credentials for another registry, or for a proxy.

use base64::prelude::{BASE64_STANDARD, Engine};

/// A user name with its password or access token.
#[derive(Clone, PartialEq, Eq)]
pub struct RegistryLogin {
    /// The user's name.
    pub username: String,
    pub password: String,
}

impl RegistryLogin {
    /// Returns the value of an `Authorization` header.
    pub(crate) fn basic(&self) -> String {
        format!("Basic {}", BASE64_STANDARD.encode(format!("{}:{}", self.username, self.password)))
    }
}
