//! Finds znodes that clients could not write after a migration, and maps ACLs to fix that.

use bytes::Bytes;
use synod_api_zookeeper::Limits;
use synod_kv_state::{Acl, AclEntry, AuthId, is_network, perms};

/// Bytes of a `setData` request besides path and data: id, type, two lengths and the version.
const SET_DATA_OVERHEAD: usize = 20;

/// Replacement rules for ACL ids. The first match wins.
pub struct AclMap(Vec<(AuthId, AuthId)>);

impl AclMap {
    /// Parses the values of `--map-acl`: pairs of `SCHEME:ID`.
    pub fn parse(values: &[String]) -> Result<AclMap, String> {
        let mut rules = Vec::new();
        for pair in values.chunks(2) {
            let [from, to] = pair else { return Err("--map-acl requires FROM and TO".into()) };
            let rule = (parse_id(from)?, parse_id(to)?);
            if !is_supported(&rule.1) {
                return Err(format!(
                    "--map-acl: {to:?} is not one of digest:NAME:HASH, sasl:NAME, x509:SUBJECT, \
                     ip:ADDRESS[/BITS] and world:anyone"
                ));
            }
            rules.push(rule);
        }
        Ok(AclMap(rules))
    }

    /// Replaces the ids in an ACL, keeping the permissions.
    pub fn apply(&self, acl: Acl) -> Acl {
        let mut entries = Vec::new();
        for mut entry in acl.0 {
            let rule = self.0.iter().find(|(from, _)| {
                from.scheme == entry.grantee.scheme
                    && (from.id == "*" || from.id == entry.grantee.id)
            });
            if let Some((_, to)) = rule {
                entry.grantee = to.clone();
            }
            if !entries.contains(&entry) {
                entries.push(entry);
            }
        }
        let is_open = entries == [AclEntry { perms: perms::ALL, grantee: AuthId::ANYONE }];
        if is_open { Acl::default() } else { Acl(entries) }
    }
}

fn parse_id(text: &str) -> Result<AuthId, String> {
    let parts = text.split_once(':');
    let (scheme, id) = parts.ok_or_else(|| format!("--map-acl: {text:?} is not SCHEME:ID"))?;
    Ok(AuthId { scheme: Bytes::from(scheme.to_owned()), id: Bytes::from(id.to_owned()) })
}

/// Returns whether a Synod client can authenticate as this id.
fn is_supported(to: &AuthId) -> bool {
    match &to.scheme[..] {
        b"digest" => to.id.splitn(2, |byte| *byte == b':').nth(1).is_some_and(|h| !h.is_empty()),
        b"ip" => is_network(&to.id),
        // A name with a realm is a Kerberos principal.
        b"sasl" => !to.id.is_empty() && !to.id.contains(&b'@'),
        b"x509" => to.id.contains(&b'='),
        _ => *to == AuthId::ANYONE,
    }
}

/// Returns a warning for each reason why a client that can write this znode in ZooKeeper could not
/// write it in Synod.
pub fn warnings(path: &[u8], data_bytes: usize, acl: &Acl) -> Vec<String> {
    let display_path = String::from_utf8_lossy(path);
    let world_entries = acl.0.iter().filter(|entry| entry.grantee == AuthId::ANYONE);
    let world_perms = world_entries.fold(0, |perms, entry| perms | entry.perms);
    let unsupported = acl
        .0
        .iter()
        .filter(|entry| !is_supported(&entry.grantee) && entry.perms & !world_perms != 0);
    let describe = |entry: &AclEntry| {
        let id = [&entry.grantee.scheme[..], &b":"[..], &entry.grantee.id[..]].concat();
        let id = String::from_utf8_lossy(&id);
        format!(
            "{display_path:?}: no client can authenticate as {id:?}: use --map-acl to replace this ID in the ACL"
        )
    };
    let mut lines: Vec<String> = unsupported.map(describe).collect();
    let max_bytes = Limits::default().message_bytes.saturating_sub(SET_DATA_OVERHEAD + path.len());
    if data_bytes > max_bytes {
        lines.push(format!(
            "{display_path:?}: the znode has {data_bytes} bytes, but a client can write at most \
             {max_bytes}: split or shrink its data, or raise zookeeper-max-request-bytes"
        ));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acl(entries: &[(i32, &str)]) -> Acl {
        let entries = entries.iter();
        let entries =
            entries.map(|&(perms, id)| AclEntry { perms, grantee: parse_id(id).expect(id) });
        Acl(entries.collect())
    }

    fn map(values: &str) -> Result<AclMap, String> {
        AclMap::parse(&values.split(' ').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn warns_about_acls_that_no_client_can_satisfy() {
        let kafka = acl(&[(perms::ALL, "sasl:kafka@SHOP"), (perms::READ, "world:anyone")]);
        let lines = warnings(b"/brokers", 0, &kafka);
        assert_eq!(lines.len(), 1);
        assert!(lines[0].contains("/brokers") && lines[0].contains("sasl:kafka"), "{lines:?}");
        assert_eq!(warnings(b"/a", 0, &acl(&[(perms::WRITE, "custom:a")])).len(), 1);
        for usable in [
            Acl::default(),
            acl(&[(perms::ALL, "digest:ann:hash="), (perms::READ, "ip:10.0.0.0/8")]),
            acl(&[(perms::ALL, "sasl:kafka"), (perms::ALL, "x509:CN=a")]),
            acl(&[(perms::READ, "sasl:kafka@SHOP"), (perms::READ, "world:anyone")]),
        ] {
            assert!(warnings(b"/a", 0, &usable).is_empty(), "{usable:?}");
        }
    }

    #[test]
    fn warns_about_data_over_the_request_size_limit() {
        let max_bytes = (1 << 20) - 22;
        assert!(warnings(b"/a", max_bytes, &Acl::default()).is_empty());
        assert!(warnings(b"/a", max_bytes + 1, &Acl::default())[0].contains("split or shrink"));
    }

    #[test]
    fn ids_are_mapped_and_keep_their_permissions() {
        let rules = map("sasl:kafka digest:kafka:hash= sasl:* ip:10.0.0.0/8").unwrap();
        let before = acl(&[(31, "sasl:kafka"), (1, "sasl:a"), (1, "sasl:b"), (2, "x509:kafka")]);
        let after = acl(&[(31, "digest:kafka:hash="), (1, "ip:10.0.0.0/8"), (2, "x509:kafka")]);
        assert_eq!(rules.apply(before), after);
        let open = map("x509:CN=a world:anyone").unwrap();
        assert_eq!(open.apply(acl(&[(perms::ALL, "x509:CN=a")])), Acl::default());
        for bad in ["sasl:a", "a world:anyone", "sasl:a custom:b", "sasl:a digest:a", "sasl:a ip:x"]
        {
            assert!(map(bad).is_err(), "{bad}");
        }
    }
}
