//! Ties a user's key pair to the certificate with which it was fetched. The access key names the
//! certificate, and the secret key is derived from that name, so nothing is stored.

use std::fmt;
use synod_kv_coordination::{ClientCertificate, Principal, REVOKED_PREFIX, worker_name};
use synod_kv_state::{AuthStore, ROOT};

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
    /// Returns the certificate with which a caller's pair is to end, if any. `is_credential` says whether
    /// the cluster lists the caller's certificate as a credential, and must be read before `users`.
    pub fn for_caller(
        users: &AuthStore,
        caller: &Principal,
        certificate: Option<&ClientCertificate>,
        is_credential: bool,
    ) -> Option<CertificateBinding> {
        let Principal::User(user) = caller else { return None };
        let serial = user.serial()?.to_owned();

        // The cluster file gives root a new certificate for each command, and a worker ends with its user.
        // A credential that was revoked just now has lost its record, and must not pass for one of these.
        let is_lasting = &**user.name() == ROOT || worker_name(users, caller).is_some();
        if is_lasting && !is_credential && !user.is_revoked(users) {
            return None;
        }

        // Other certificates are renewed, and their programs keep the pair.
        let expiring = certificate.filter(|_| is_credential);
        let expires_s = expiring.map(|certificate| certificate.expires_ms() / 1_000);
        Some(CertificateBinding { serial, expires_s })
    }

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
    fn only_roots_unlisted_certificate_gets_a_lasting_pair() {
        let binding = |users: &AuthStore, user: &str, is_credential| {
            let certificate = ClientCertificate::new(Some(user.into()), "1f", 0).expiring(9_000);
            let caller = certificate.principal(users);
            CertificateBinding::for_caller(users, &caller, Some(&certificate), is_credential)
                .map(|binding| binding.to_string())
        };

        let mut users = AuthStore::default();
        assert_eq!(binding(&users, ROOT, false), None);
        assert_eq!(binding(&users, ROOT, true).unwrap(), "1f@9");
        assert_eq!(binding(&users, "ann", false).unwrap(), "1f");

        users.roles.insert(format!("{REVOKED_PREFIX}1f"), Vec::new());
        assert_eq!(binding(&users, ROOT, false).unwrap(), "1f");
    }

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
