//! Client identities and ACL validation.
//!
//! **Invariant**: ACLs are expanded before they reach the tree, so none contains the `auth` scheme.

use crate::budget::{ACL_BYTES, ACL_ENTRIES, Limit};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use std::net::IpAddr;
use synod_kv_state::{Acl, AclEntry, AuthId, is_network, perms};

fn auth_id(scheme: &'static str, id: String) -> AuthId {
    AuthId { scheme: Bytes::from_static(scheme.as_bytes()), id: id.into() }
}

/// Returns the `ip` identity of an address.
pub fn ip_identity(address: IpAddr) -> AuthId {
    auth_id("ip", address.to_canonical().to_string())
}

/// Returns the identity of a user who has logged in with SASL.
pub fn sasl_identity(user: String) -> AuthId {
    auth_id("sasl", user)
}

/// Returns the identity of a client certificate with this subject.
pub fn x509_identity(subject: &str) -> AuthId {
    auth_id("x509", subject.to_owned())
}

/// Returns the identity for these credentials, or `None` for an unknown scheme.
pub fn authenticate(scheme: &[u8], credentials: &[u8]) -> Option<AuthId> {
    match scheme {
        // Any name and password are accepted, but only the same pair yields the same identity.
        b"digest" => {
            let name = credentials.split(|b| *b == b':').next().unwrap_or_default();
            let hash = STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, credentials));
            Some(auth_id("digest", format!("{}:{hash}", String::from_utf8_lossy(name))))
        }
        _ => None,
    }
}

fn is_valid(grantee: &AuthId) -> bool {
    let is_pair = |id: &[u8]| {
        let mut parts = id.splitn(2, |b| *b == b':');
        parts.next().is_some() && parts.next().is_some_and(|hash| !hash.is_empty())
    };
    match &grantee.scheme[..] {
        b"world" => *grantee == AuthId::ANYONE,
        b"digest" => is_pair(&grantee.id),
        b"ip" => is_network(&grantee.id),
        b"sasl" => !grantee.id.is_empty(),
        b"x509" => grantee.id.contains(&b'='),
        _ => false,
    }
}

/// The approximate encoded size of an ACL.
pub fn acl_bytes(acl: &Acl) -> usize {
    acl.0.iter().map(|entry| entry.grantee.scheme.len() + entry.grantee.id.len() + 8).sum()
}

/// Fails if an ACL is too large to be stored.
pub fn check_size(acl: &Acl) -> Result<(), Limit> {
    ACL_ENTRIES.check(acl.0.len())?;
    ACL_BYTES.check(acl_bytes(acl))
}

/// Expands `auth` entries with the client's identities. Returns `None` if the ACL is invalid.
pub fn expand_acl(requested: &Acl, ids: &[AuthId]) -> Option<Acl> {
    let mut acl = Vec::<AclEntry>::new();
    for (i, AclEntry { perms, grantee }) in requested.0.iter().enumerate() {
        if requested.0[..i].contains(&requested.0[i]) {
            continue;
        }
        let entry_for = |grantee: &AuthId| AclEntry { perms: *perms, grantee: grantee.clone() };
        if grantee.scheme == "auth" {
            let before = acl.len();
            let is_authenticated =
                |id: &&AuthId| matches!(&id.scheme[..], b"digest" | b"sasl" | b"x509");
            acl.extend(ids.iter().filter(is_authenticated).map(entry_for));
            if acl.len() == before {
                return None;
            }
        } else if is_valid(grantee) {
            acl.push(entry_for(grantee));
        } else {
            return None;
        }
    }
    match &acl[..] {
        [] => None,
        [AclEntry { perms: perms::ALL, grantee }] if *grantee == AuthId::ANYONE => {
            Some(Acl::default())
        }
        _ => Some(Acl(acl)),
    }
}

/// Masks password digests, for clients without the admin permission.
pub fn mask_digests(entries: Vec<AclEntry>) -> Vec<AclEntry> {
    let mask = |mut entry: AclEntry| {
        if entry.grantee.scheme == "digest" {
            let name = entry.grantee.id.split(|b| *b == b':').next().unwrap_or_default();
            entry.grantee.id = [name, b":x"].concat().into();
        }
        entry
    };
    entries.into_iter().map(mask).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acl(entries: &[(i32, &'static str, &'static str)]) -> Acl {
        let entry = |(perms, scheme, name): &(i32, &'static str, &'static str)| AclEntry {
            perms: *perms,
            grantee: auth_id(scheme, (*name).to_owned()),
        };
        Acl(entries.iter().map(entry).collect())
    }

    #[test]
    fn digest_matches_zookeeper() {
        let super_test = authenticate(b"digest", b"super:test").unwrap();
        assert_eq!(super_test.id, "super:D/InIHSb7yEEbrWz8b9l71RjZJU=");
        assert_eq!(authenticate(b"sasl", b"x"), None);
    }

    #[test]
    fn acls_are_validated_and_auth_scheme_is_expanded() {
        let ann = authenticate(b"digest", b"ann:secret").unwrap();
        let ids = [ip_identity([127, 0, 0, 1].into()), ann.clone()];
        let open = [(31, "world", "anyone")];
        assert_eq!(expand_acl(&acl(&open), &ids), Some(Acl::default()));
        let expected = Acl(vec![AclEntry { perms: 31, grantee: ann }]);
        assert_eq!(expand_acl(&acl(&[(31, "auth", "")]), &ids), Some(expected));
        let with_duplicate =
            acl(&[(1, "ip", "10.0.0.0/8"), (1, "ip", "10.0.0.0/8"), (2, "digest", "a:b")]);
        assert_eq!(expand_acl(&with_duplicate, &ids).map(|acl| acl.0.len()), Some(2));
        assert_eq!(expand_acl(&acl(&[(31, "auth", "")]), &ids[..1]), None);
        for (scheme, name) in
            [("world", "all"), ("digest", "a"), ("digest", "a:"), ("ip", "x"), ("x509", "a")]
        {
            assert_eq!(
                expand_acl(&acl(&[open[0], (1, scheme, name)]), &ids),
                None,
                "{scheme}:{name}"
            );
        }
        assert_eq!(expand_acl(&Acl::default(), &ids), None);
        assert_eq!(mask_digests(with_duplicate.0)[2].grantee.id, "a:x");
    }
}
