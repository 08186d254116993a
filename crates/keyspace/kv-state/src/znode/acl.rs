//! ZooKeeper access control lists (ACLs).
//!
//! | key | value |
//! |---|---|
//! | `synod/znode/a/PATH` | the znode's ACL and ACL version; absent if it has always been open to all |
//! | `synod/znode/i/ID` | a session's authenticated identities; attached to its lease |

use bytes::Bytes;
use core::net::IpAddr;
use synod_base::codec::{DecodeError, Reader, put_bytes, put_varint};

const ACL_PREFIX: &[u8] = b"synod/znode/a/";
const AUTH_IDS_PREFIX: &[u8] = b"synod/znode/i/";

/// ZooKeeper's permissions.
pub mod perms {
    /// Read the data and list the children.
    pub const READ: i32 = 1;
    /// Write the data.
    pub const WRITE: i32 = 2;
    /// Create children.
    pub const CREATE: i32 = 4;
    /// Delete children.
    pub const DELETE: i32 = 8;
    /// Change the ACL.
    pub const ADMIN: i32 = 16;
    /// All permissions.
    pub const ALL: i32 = 31;
}

/// An identity in ZooKeeper's notation, such as scheme `digest` with ID `name::hash`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AuthId {
    /// The authentication scheme.
    pub scheme: Bytes,
    /// The identity within the scheme.
    pub id: Bytes,
}

impl AuthId {
    /// The superuser, who bypasses all ACLs.
    pub const SUPER: AuthId =
        AuthId { scheme: Bytes::from_static(b"super"), id: Bytes::from_static(b"") };
    /// The identity that matches every client.
    pub const ANYONE: AuthId =
        AuthId { scheme: Bytes::from_static(b"world"), id: Bytes::from_static(b"anyone") };

    /// Returns whether an ACL entry for this identity applies to `identity`.
    fn covers(&self, identity: &AuthId) -> bool {
        self == identity
            || self.scheme == "ip" && identity.scheme == "ip" && is_in_cidr(&identity.id, &self.id)
    }
}

/// An ACL entry, which grants permissions to an identity.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AclEntry {
    /// A bit mask of [`perms`].
    pub perms: i32,
    pub grantee: AuthId,
}

/// A znode's ACL. An empty ACL is open to all.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Acl(pub Vec<AclEntry>);

impl Acl {
    /// Returns whether a client with `ids` has at least one of `perms`.
    pub fn allows(&self, ids: &[AuthId], perms: i32) -> bool {
        let applies_to =
            |to: &AuthId| *to == AuthId::ANYONE || ids.iter().any(|identity| to.covers(identity));
        self.0.is_empty()
            || ids.contains(&AuthId::SUPER)
            || self.0.iter().any(|entry| entry.perms & perms != 0 && applies_to(&entry.grantee))
    }

    /// Returns the entries as ZooKeeper reports them.
    pub fn entries(&self) -> Vec<AclEntry> {
        if self.0.is_empty() {
            vec![AclEntry { perms: perms::ALL, grantee: AuthId::ANYONE }]
        } else {
            self.0.clone()
        }
    }
}

/// Parses an IP address or a CIDR block such as `10.0.0.0/8`.
fn parse_cidr(text: &[u8]) -> Option<(IpAddr, u32)> {
    let text = std::str::from_utf8(text).ok()?;
    let (address, bits) = match text.split_once('/') {
        Some((address, bits)) => (address, Some(bits.parse().ok()?)),
        None => (text, None),
    };
    let address: IpAddr = address.parse().ok()?;
    let max_bits = if address.is_ipv4() { 32 } else { 128 };
    let bits = bits.unwrap_or(max_bits);
    (bits <= max_bits).then_some((address, bits))
}

/// Returns whether `text` is a valid IP address or CIDR block.
pub fn is_network(text: &[u8]) -> bool {
    parse_cidr(text).is_some()
}

fn is_in_cidr(address: &[u8], range: &[u8]) -> bool {
    let number = |address: IpAddr| match address {
        IpAddr::V4(v4) => (u128::from(u32::from(v4)), 32),
        IpAddr::V6(v6) => (u128::from(v6), 128),
    };
    let (Some((address, _)), Some((range, bits))) = (parse_cidr(address), parse_cidr(range)) else {
        return false;
    };
    let ((address, width), (range, other)) = (number(address), number(range));
    width == other && (address ^ range).checked_shr(width - bits).unwrap_or_default() == 0
}

pub fn znode_acl_key(path: &[u8]) -> Bytes {
    [ACL_PREFIX, path].concat().into()
}

/// Returns the key of a session's identities.
pub fn znode_ids_key(session: i64) -> Bytes {
    [AUTH_IDS_PREFIX, format!("{session:016x}").as_bytes()].concat().into()
}

fn put_id(out: &mut Vec<u8>, id: &AuthId) {
    put_bytes(out, &id.scheme);
    put_bytes(out, &id.id);
}

fn read_id(r: &mut Reader) -> Result<AuthId, DecodeError> {
    Ok(AuthId { scheme: r.bytes("scheme")?, id: r.bytes("id")? })
}

fn read_list<T>(
    r: &mut Reader,
    read_item: impl Fn(&mut Reader) -> Result<T, DecodeError>,
) -> Result<Vec<T>, DecodeError> {
    (0..r.count("length of a list")?).map(|_| read_item(r)).collect()
}

/// Encodes the value stored at [`znode_ids_key`].
pub fn encode_ids(ids: &[AuthId]) -> Bytes {
    let mut out = Vec::new();
    put_varint(&mut out, ids.len() as u64);
    ids.iter().for_each(|id| put_id(&mut out, id));
    out.into()
}

pub(crate) fn decode_ids(value: Bytes) -> Result<Vec<AuthId>, DecodeError> {
    read_list(&mut Reader::new(value), read_id)
}

pub(crate) fn put_acl(out: &mut Vec<u8>, acl: &Acl) {
    put_varint(out, acl.0.len() as u64);
    for entry in &acl.0 {
        put_varint(out, u64::from(entry.perms as u32));
        put_id(out, &entry.grantee);
    }
}

pub(crate) fn read_acl(r: &mut Reader) -> Result<Acl, DecodeError> {
    let entry = |r: &mut Reader| {
        Ok(AclEntry { perms: r.varint("permissions")? as u32 as i32, grantee: read_id(r)? })
    };
    read_list(r, entry).map(Acl)
}

/// The value at [`znode_acl_key`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StoredAcl {
    /// The number of ACL changes.
    pub version: i32,
    /// The current ACL.
    pub acl: Acl,
}

impl StoredAcl {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        put_varint(&mut out, u64::from(self.version as u32));
        put_acl(&mut out, &self.acl);
        out.into()
    }

    /// Decodes the stored value.
    pub fn decode(value: Bytes) -> Result<StoredAcl, DecodeError> {
        let mut r = Reader::new(value);
        Ok(StoredAcl { version: r.varint("version")? as u32 as i32, acl: read_acl(&mut r)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(scheme: &'static str, id: &'static str) -> AuthId {
        AuthId { scheme: scheme.into(), id: id.into() }
    }

    #[test]
    fn acl_allows_only_listed_identities() {
        let entry = |perms, grantee| AclEntry { perms, grantee };
        let acl = Acl(vec![
            entry(perms::READ, AuthId::ANYONE),
            entry(perms::WRITE | perms::CREATE, id("digest", "ann:hash")),
            entry(perms::ALL, id("ip", "10.1.0.0/16")),
        ]);
        let local = id("ip", "127.0.0.1");
        let ann = [local.clone(), id("digest", "ann:hash")];
        for (ids, perms, may) in [
            (&ann[..1], perms::READ, true),
            (&ann[..1], perms::WRITE, false),
            (&ann, perms::CREATE, true),
            (&ann, perms::ADMIN, false),
            (&ann, perms::ADMIN | perms::READ, true),
            (&[id("ip", "10.1.255.3")], perms::DELETE, true),
            (&[id("ip", "10.2.0.1")], perms::DELETE, false),
            (&[id("digest", "10.1.255.3")], perms::DELETE, false),
            (&[AuthId::SUPER], perms::ADMIN, true),
            (&[], perms::READ, true),
        ] {
            assert_eq!(acl.allows(ids, perms), may, "{ids:?} {perms}");
        }
        assert!(Acl::default().allows(&[], perms::ALL));
        let stored = StoredAcl { version: 3, acl };
        assert_eq!(StoredAcl::decode(stored.encode()), Ok(stored));
        assert_eq!(decode_ids(encode_ids(&ann)), Ok(ann.to_vec()));
    }

    #[test]
    fn addresses_match_cidr_ranges() {
        for (address, range, is_within) in [
            ("10.0.0.1", "10.0.0.1", true),
            ("10.0.0.1", "0.0.0.0/0", true),
            ("10.0.0.1", "::/0", false),
            ("2001:db8::7", "2001:db8::/32", true),
            ("2001:db9::7", "2001:db8::/32", false),
            ("10.0.0.129", "10.0.0.0/25", false),
        ] {
            assert_eq!(
                is_in_cidr(address.as_bytes(), range.as_bytes()),
                is_within,
                "{address} {range}"
            );
        }
        for wrong in ["", "x", "10.0.0.1/33", "10.0.0.1/-1", "10.0.0"] {
            assert!(!is_network(wrong.as_bytes()), "{wrong}");
        }
    }
}
