//! Ties a user's key pair to the certificate with which it was fetched. The access key names the
//! certificate, and the secret key is derived from that name, so nothing is stored.

use std::fmt;
use synod_kv_coordination::REVOKED_PREFIX;
use synod_kv_state::AuthStore;

/// Separates the parts of an access key. A user's name has it only percent-encoded.
pub(crate) const SEPARATOR: char = '@';

/// The certificate with which a key pair ends.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CertificateBinding {
    /// Its serial number, as in the record of its revocation.
    pub serial: String,
    /// The Unix time at which the pair ends even without a revocation, in seconds.
    pub expires_s: Option<u64>,
}

impl CertificateBinding {
    /// Parses the part of an access key behind the user's name.
    pub(crate) fn parse(text: &str) -> Option<CertificateBinding> {
        let (serial, expires_s) = match text.split_once(SEPARATOR) {
            Some((serial, expiry)) => (serial, Some(expiry.parse().ok()?)),
            None => (text, None),
        };
        Some(CertificateBinding { serial: serial.to_owned(), expires_s })
    }

    /// Returns whether the certificate is revoked or has expired.
    pub(crate) fn has_ended(&self, users: &AuthStore, now_s: u64) -> bool {
        users.roles.contains_key(&format!("{REVOKED_PREFIX}{}", self.serial))
            || self.expires_s.is_some_and(|expires_s| expires_s <= now_s)
    }
}

impl fmt::Display for CertificateBinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.serial)?;
        self.expires_s.map_or(Ok(()), |expires_s| write!(f, "{SEPARATOR}{expires_s}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pair_ends_when_its_certificate_expires_or_is_revoked() {
        let mut users = AuthStore::default();
        let binding = CertificateBinding::parse("ab12@100").unwrap();
        assert_eq!(binding.to_string(), "ab12@100");
        assert!(!binding.has_ended(&users, 99));
        assert!(binding.has_ended(&users, 100));

        users.roles.insert(format!("{REVOKED_PREFIX}ab12"), Default::default());
        assert!(binding.has_ended(&users, 99));
        assert!(!CertificateBinding::parse("ab13").unwrap().has_ended(&users, u64::MAX));
    }
}
