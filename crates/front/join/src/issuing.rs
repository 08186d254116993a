//! The node side of credentials: signs their keys, lists them and revokes them.

use crate::messages::{
    ClusterInfo, CredentialInfo, CredentialRequest, CredentialRevoked, IssuedCredential,
    LeftoverKind,
};
use crate::records::{credential_key, decode};
use crate::service::{JoinService, Refusal, parse_key};
use serde_json::json;
use std::time::{Duration, UNIX_EPOCH};
use synod_clock::now_ms;
use synod_jobs_records::volumes::operations::{ACTIVE, LOGOUTS, Operation};
use synod_kv_coordination::txn::{change_if, delete, mod_revision_eq, put, single_key};
use synod_kv_coordination::{Principal, REVOKED_PREFIX, UserDeletion, UserId, prefix_range};
use synod_kv_services::users;
use synod_kv_state::{AuthChange, AuthStore};
use synod_tls::MEMBER_COMMON_NAME;

const TTL_MAX_DAYS: u64 = 1_825;
/// Maximum credentials that have not expired.
const CREDENTIALS_MAX: usize = 1_000;
/// Maximum expired records that one request deletes.
const DELETIONS_MAX: usize = 100;
const NAME_BYTES_MAX: usize = 100;
/// The ID is the end of the serial number, which is random.
const ID_DIGITS: usize = 12;

/// Returns a certificate's serial number in the form of [`REVOKED_PREFIX`].
fn serial_of(certificate: &str) -> Option<String> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(certificate.as_bytes()).ok()?;
    let digits = pem.parse_x509().ok()?.raw_serial_as_string().replace(':', "");
    Some(digits.trim_start_matches('0').to_owned())
}

fn logout_key(serial: &str) -> String {
    format!("{LOGOUTS}{serial}")
}

/// Returns the key that exists while the certificate with this serial number is a listed credential.
pub fn key_of_serial(serial: &str) -> String {
    credential_key(id_of(serial))
}

fn id_of(serial: &str) -> &str {
    &serial[serial.len().saturating_sub(ID_DIGITS)..]
}

/// Decodes a record for the list. An unreadable one may still work, for as long as any credential can.
fn listed(key: &[u8], value: &[u8], now_ms: u64) -> CredentialInfo {
    decode(key, value).unwrap_or_else(|reason| CredentialInfo {
        id: String::from_utf8_lossy(&key[credential_key("").len()..]).into_owned(),
        name: reason,
        user: "?".into(),
        created_by: "?".into(),
        expires_ms: now_ms + TTL_MAX_DAYS * 86_400_000,
        serial: String::new(),
        issued_ms: None,
        is_user_deleted: false,
        origin: Vec::new(),
        users_revision: None,
    })
}

/// Returns whether a credential has certainly ended with its user. A namesake does not revive it.
fn is_user_deleted(info: &CredentialInfo, users: &AuthStore) -> bool {
    let Some(deletion) = UserDeletion::last(users, &info.user) else { return false };

    !users.users.contains_key(&info.user) || info.issued_ms.is_some_and(|ms| ms <= deletion.at_ms)
}

impl JoinService {
    /// Lists the credentials, sorted by expiry.
    pub async fn credentials(&self) -> Result<Vec<CredentialInfo>, Refusal> {
        self.keyspace.barrier().await?;
        let pairs = self.page(&prefix_range(credential_key("").as_bytes()))?;
        let mut all = Vec::from_iter(pairs.iter().map(|kv| listed(&kv.key, &kv.value, now_ms())));

        let users = self.keyspace.users();
        for info in &mut all {
            info.is_user_deleted = is_user_deleted(info, &users);
        }

        all.sort_by_key(|info| info.expires_ms);
        Ok(all)
    }

    /// Issues a credential, and deletes the records of those that have expired.
    pub async fn issue_credential(
        &self,
        request: CredentialRequest,
        principal: &Principal,
    ) -> Result<IssuedCredential, Refusal> {
        let caller = principal.user().map_or("", |name| &**name);
        let CredentialRequest { name, user, ttl_s, public_key } = request;
        let authority = self.authority().map_err(|refusal| match refusal {
            Refusal::Conflict(_) => Refusal::Conflict(
                "credentials need a cluster with users, whose nodes use only their cluster-file for TLS".into(),
            ),
            other => other,
        })?;
        let known = self.credentials().await?;
        let users = self.keyspace.users();
        let now_ms = now_ms();
        let (expired, live) = known.split_at(known.partition_point(|one| one.expires_ms <= now_ms));
        let user = user.unwrap_or_else(|| caller.to_owned());
        let invalid = |reason: String| Err(Refusal::Invalid(reason));
        if !(1..=TTL_MAX_DAYS * 86_400).contains(&ttl_s) {
            return invalid(format!("--ttl must be between 1 second and {TTL_MAX_DAYS} days"));
        } else if !(1..=NAME_BYTES_MAX).contains(&name.len()) {
            return invalid(format!("the name must have 1 to {NAME_BYTES_MAX} bytes"));
        } else if !users.users.contains_key(&user) || user == MEMBER_COMMON_NAME {
            return invalid(format!("there is no user {user:?}; `synod user list` shows them"));
        } else if live.len() >= CREDENTIALS_MAX {
            return invalid(format!(
                "the limit of {CREDENTIALS_MAX} credentials is reached: revoke some"
            ));
        }
        // The node that deleted an earlier user of this name may have a clock that is ahead.
        let deleted_ms = UserDeletion::last(&users, &user).map_or(0, |deletion| deletion.at_ms);
        let issued_ms = now_ms.max(deleted_ms + 1);
        let issued = UNIX_EPOCH + Duration::from_millis(issued_ms);
        let lifetime = Duration::from_secs(ttl_s);
        let key = parse_key(&public_key)?;
        let certificate = authority.certify(&user, Vec::new(), lifetime, issued, &key);
        let certificate = certificate.map_err(Refusal::Invalid)?;
        let serial = serial_of(&certificate)
            .ok_or_else(|| Refusal::Unavailable("cannot read the new certificate".into()))?;
        let id = id_of(&serial).to_owned();
        let key = credential_key(&id);
        let expires_ms = now_ms + ttl_s * 1_000;
        let is_upgraded = self.keyspace.handle().published().cluster_version().is_recorded();
        let info = CredentialInfo {
            id,
            name,
            user,
            created_by: caller.into(),
            expires_ms,
            serial,
            issued_ms: Some(issued_ms),
            is_user_deleted: false,
            origin: self.origin_of(principal)?,
            users_revision: is_upgraded.then_some(users.revision),
        };
        let expiry_time_ms = synod_clock::expiry_time_ms(TTL_MAX_DAYS * 86_400_000);
        let deletions =
            expired.iter().filter(|one| one.expires_ms <= expiry_time_ms).take(DELETIONS_MAX);
        let deletions = deletions.map(|one| delete(single_key(credential_key(&one.id))));
        let changes = deletions.chain([put(key.clone(), json!(info).to_string(), 0)]).collect();
        self.commit(change_if(vec![mod_revision_eq(key, 0)], changes)).await?;
        let cluster = ClusterInfo { ca: authority.pem(), endpoints: self.endpoints() };
        Ok(IssuedCredential { info, certificate, cluster })
    }

    /// Returns a credential whose holder has logged out during an operation.
    fn logged_out(&self, id: &str) -> Result<Option<CredentialInfo>, Refusal> {
        let logouts = self.page(&prefix_range(LOGOUTS.as_bytes()))?;
        let found =
            logouts.iter().find(|kv| id.len() == ID_DIGITS && kv.key.ends_with(id.as_bytes()));

        found.map(|kv| decode(&kv.key, &kv.value).map_err(Refusal::Conflict)).transpose()
    }

    /// Lets a credential's operations outlive it, and forgets the logouts whose operations have ended.
    async fn spare_operations(&self, info: &CredentialInfo, revision: i64) -> Result<(), Refusal> {
        let logouts = self.page(&prefix_range(LOGOUTS.as_bytes()))?;
        let active = self.page(&prefix_range(ACTIVE.as_bytes()))?;
        let needed = Vec::from_iter(active.iter().filter_map(|kv| {
            let identity = Operation::decode(ACTIVE, &kv.key, &kv.value).identity?;
            UserId::decode(identity.as_bytes())?.serial().map(logout_key)
        }));

        let own = logout_key(&info.serial);
        if !needed.contains(&own) {
            return Ok(());
        }

        let mut changes = vec![put(own, json!(info).to_string(), 0)];
        for kv in logouts.iter().take(DELETIONS_MAX) {
            let key = String::from_utf8_lossy(&kv.key).into_owned();
            if !needed.contains(&key) {
                changes.push(delete(single_key(key)));
            }
        }

        // A concurrent revocation must win.
        let unchanged = mod_revision_eq(credential_key(&info.id), revision);
        self.commit(change_if(vec![unchanged], changes)).await
    }

    /// Revokes a credential of the caller or, if the caller has the role `root`, of anyone. That cancels its
    /// operations, unless it has the serial number `leaving`, with which the caller is logging out.
    pub async fn revoke_credential(
        &self,
        id: &str,
        caller: &str,
        leaving: Option<&str>,
    ) -> Result<CredentialRevoked, Refusal> {
        self.keyspace.barrier().await?;
        let users = self.keyspace.users();
        let key = credential_key(id);

        let (stored, revision) = self.read::<CredentialInfo>(key.clone())?;
        let info = if stored.is_some() { stored } else { self.logged_out(id)? };
        let info =
            info.filter(|info| info.user == caller || users.is_root(caller)).ok_or_else(|| {
                Refusal::Invalid(format!(
                    "credential {id:?} not found; `synod credential list` shows the IDs"
                ))
            })?;

        let mut deletions = vec![delete(single_key(key))];
        let is_logout = leaving == Some(info.serial.as_str());
        if !is_logout {
            deletions.push(delete(single_key(logout_key(&info.serial))));
        } else if revision != 0 {
            self.spare_operations(&info, revision).await?;
        }

        // The record goes last, so that a credential that works is always listed.
        let revocation = format!("{REVOKED_PREFIX}{}", info.serial);
        if !users.roles.contains_key(&revocation) {
            users::change(&self.keyspace, AuthChange::AddRole(revocation)).await?;
        }

        // The list comes before the deletion too, so that a request that fails can be repeated.
        let mut rotate = None;
        if !is_logout {
            self.end_loans(&info.user).await?;
        }
        if !is_logout && users.is_root(caller) {
            // The present users include those whose passwords were set until the revocation.
            let users = self.keyspace.users();
            let mut all = self.leftovers(&users, &info.user, Some(&info)).await?;
            all.retain(|one| one.kind != LeftoverKind::Credential || one.name != info.id);
            rotate = Some(all);
        }

        self.commit(change_if(Vec::new(), deletions)).await?;
        Ok(CredentialRevoked { rotate })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_credential_is_listed_and_does_not_expire() {
        let info = listed(credential_key("ab12").as_bytes(), b"{", 7);
        assert!(info.id == "ab12" && info.name.contains("cannot be read") && info.expires_ms > 7);
    }
}
