//! Stores the certificates that users bring, where the balancers keep those from ACME.
//!
//! **Invariant**: a private key goes only into its host's secret file, which no application's role covers.

use super::files;
use super::own_certificate::OwnCertificate;
use crate::access::{Permissions, granted_hosts};
use crate::replica::Replica;
use crate::routes::{console_host, owner_of, stored_routes};
use crate::service::{JobApi, job_error};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, Ordering};
use synod_api_records::routes::{
    CERTIFICATE_ORDERS, CertificateRequest, certificate_file, certificate_key, covering_grants,
    host_of, wildcard_of,
};
use synod_diagnose::{CERTIFICATES, CertificateRecord};
use synod_facts::ErrorKind;
use synod_http::Caller;
use synod_jobs::model::releases::Deployment;
use synod_jobs::model::state::records::{decode, encode};
use synod_jobs::{JobError, now_ms};
use synod_kv_coordination::file::FilePath;
use synod_kv_coordination::{Principal, key_of_file, matches_pattern, prefix_range, txn};
use synod_kv_services::Keyspace;
use synod_kv_services::access::run_as;
use synod_kv_state::KeyPermission::Write;
use synod_kv_state::{AuthStore, Command, Outcome};

/// A checked change of a host's certificate.
pub(super) struct CertificateChange {
    host: String,
    application: String,
    /// The application, if a grant makes the host its own.
    team: Option<String>,
    /// `None` returns the host to ACME.
    own: Option<OwnCertificate>,
    /// The host's record, and the revision of its key.
    stored: (CertificateRecord, i64),
    pub notice: String,
}

fn now_s() -> i64 {
    (now_ms() / 1_000) as i64
}

/// Decodes a host's record. An unreadable one may be that of a user's certificate, which must stay.
pub(crate) fn read_record(key: &str, value: &[u8]) -> Result<CertificateRecord, JobError> {
    decode(value).ok_or_else(|| {
        JobError::Invalid(format!(
            "the certificate's record {key:?} is damaged, or needs a newer version: finish the upgrade, or ask an administrator to delete that key"
        ))
    })
}

fn certified_host(route: &str) -> Result<String, JobError> {
    Ok(certificate_key(route).map_err(JobError::Invalid)?.split_off(CERTIFICATES.len()))
}

/// Takes the private keys out of a deployment. Returns each certified host's PEM, or `None` for ACME.
pub(super) fn take(
    deployment: &mut Deployment,
) -> Result<BTreeMap<String, Option<String>>, JobError> {
    let by_service = std::mem::take(&mut deployment.certificates);
    let mut by_host = BTreeMap::new();
    for (route, target) in deployment.routes.iter().filter(|(_, target)| target.certificate) {
        let pem = by_service.get(&target.service).cloned();
        if by_host.insert(certified_host(route)?, pem.clone()).is_some_and(|other| other != pem) {
            return Err(JobError::Invalid(format!(
                "{route}: another service gives this host another `certificate`"
            )));
        }
    }
    Ok(by_host)
}

/// Returns the application of each of a host's routes, which is empty if there is none.
fn route_owners(replica: &Replica, users: &AuthStore, host: &str) -> Result<Vec<String>, JobError> {
    let permissions = Permissions { users, principal: &Principal::Member };
    let mut owners = Vec::new();
    if console_host(replica)?.as_deref() == Some(host) {
        // No application's name has a space.
        owners.push("the console".to_owned());
    }
    for prefix in [host.to_owned(), format!("tls:{host}")] {
        let routes = stored_routes(replica, &prefix)?;
        routes.check_host(host)?;

        for (route, target) in routes.readable {
            if host_of(&route) == host {
                owners.push(owner_of(replica, permissions, &target.service)?.unwrap_or_default());
            }
        }
    }
    Ok(owners)
}

/// Returns whether a team has a host's narrowest grant, and is among the `owners` of its routes, if any.
fn holds(users: &AuthStore, team: &str, host: &str, owners: &[String]) -> bool {
    let is_granted = covering_grants(host).find_map(|grant| {
        let holders = granted_hosts(users).filter(|(_, one)| one.eq_ignore_ascii_case(&grant));
        holders.map(|(holder, _)| holder == team || matches_pattern(holder, team)).max()
    });
    is_granted == Some(true) && (owners.is_empty() || owners.iter().any(|one| one == team))
}

/// Returns each host whose certificate is that of a team that has lost it, with the write that ends this.
fn withdrawals(replica: &Replica, users: &AuthStore) -> Result<Vec<(String, Command)>, JobError> {
    let range = prefix_range(CERTIFICATES.as_bytes());
    let mut due = Vec::new();
    for (key, entry) in replica.reader()(range.key, range.end, 0)? {
        let key = String::from_utf8_lossy(&key).into_owned();
        let host = key[CERTIFICATES.len()..].to_owned();
        let Ok(record) = read_record(&key, &entry.value) else {
            static WARNED: AtomicI64 = AtomicI64::new(0);
            if WARNED.fetch_max(entry.modified, Ordering::Relaxed) < entry.modified {
                tracing::warn!(%host, "cannot read a certificate's record, so it is not renewed or withdrawn");
            }
            continue;
        };
        let Some(team) = &record.team else { continue };
        let owners = match route_owners(replica, users, &host) {
            // The route may be the team's, so only the loss of its grant withdraws the certificate.
            Err(error) if error.kind() == ErrorKind::Unreadable => vec![team.clone()],
            owners => owners?,
        };
        if holds(users, team, &host, &owners) {
            continue;
        }
        let unchanged = txn::mod_revision_eq(key.clone(), entry.modified);
        let write = if owners.is_empty() && record.is_own() {
            txn::delete(txn::single_key(key))
        } else {
            txn::put(key, encode(&record.without_certificate(now_s())), 0)
        };
        due.push((host, Command::Txn(txn::change_if(vec![unchanged], vec![write]))));
    }
    Ok(due)
}

/// Deletes the teams' certificates for the hosts that they have lost. A routed host returns to ACME.
pub(crate) async fn withdraw_lost(keyspace: &Keyspace) -> Result<(), JobError> {
    let shared = keyspace.clone();
    let read = keyspace.run_blocking(move || {
        let replica = Replica::from_keyspace(&shared);
        let due = withdrawals(&replica, &shared.users());
        (replica, due)
    });
    let (replica, due) = read.await.map_err(job_error)?;
    for (host, command) in due? {
        let (outcome, _) =
            keyspace.commit_if_permitted(&command, |_| Ok(())).await.map_err(job_error)?;
        if matches!(outcome, Outcome::Txn(result) if result.succeeded) {
            tracing::warn!(%host, "a team has lost a host, so its certificate is withdrawn");
            files::delete(keyspace, &replica, certificate_file(&host)).await?;
        }
    }
    Ok(())
}

/// Checks that the caller could write a host's certificate directly, or that the host is the
/// application's alone. Several applications can have the same grant.
fn check_right(
    replica: &Replica,
    permissions: Permissions<'_>,
    application: &str,
    host: &str,
) -> Result<(), JobError> {
    let file = certificate_file(host).parse::<FilePath>();
    if file.is_ok_and(|path| permissions.has_permission(&key_of_file(&path), Write))
        && permissions.has_permission(&txn::single_key(format!("{CERTIFICATES}{host}")), Write)
    {
        return Ok(());
    }
    if console_host(replica)?
        .is_some_and(|one| one == host || wildcard_of(&one).as_deref() == Some(host))
    {
        return Err(JobError::Denied(format!(
            "a certificate for {host:?} covers the console's host, so only an administrator can change it"
        )));
    }
    let is_own = permissions.has_host(application, host)
        && route_owners(replica, permissions.users, host)?.iter().all(|one| one == application);
    is_own.then_some(()).ok_or_else(|| JobError::Denied(format!(
        "to change the certificate of {host:?}, that host name and all its routes must belong to the user's application"
    )))
}

impl JobApi {
    /// Returns the changes that give each host its wanted certificate.
    pub(super) async fn plan_own_certificates(
        &self,
        application: String,
        wanted: BTreeMap<String, Option<String>>,
        caller: &Caller,
    ) -> Result<Vec<CertificateChange>, JobError> {
        let keyspace = self.keyspace.clone();
        let plan = self.with_state(caller, move |replica, permissions| {
            let mut changes = Vec::new();
            for (host, pem) in wanted {
                let key = format!("{CERTIFICATES}{host}");
                let entry = replica.get(key.as_bytes())?;
                let record = entry.as_ref().map(|entry| read_record(&key, &entry.value));
                let record = record.transpose()?.unwrap_or_default();
                // An unchanged certificate does not stop a deployment, even after it has expired.
                let is_current = match &pem {
                    Some(pem) => record.is_own() && files::read(&keyspace, replica, &certificate_file(&host))?
                        .is_some_and(|file| file.generation == record.generation && file.value == pem.as_bytes()),
                    None => !record.is_own(),
                };
                if is_current {
                    continue;
                }
                check_right(replica, permissions, &application, &host)?;
                let refuse = |reason: String| JobError::Invalid(format!("the certificate for {host} is refused: {reason}"));
                let own = pem.map(|pem| OwnCertificate::check(pem, &host, now_s()));
                let own = own.transpose().map_err(refuse)?;
                if replica.get(format!("{CERTIFICATE_ORDERS}{host}").as_bytes())?.is_some() {
                    return Err(refuse("a balancer is ordering one right now; try again in a minute".into()));
                }
                let notice = match (&own, files::can_seal(&keyspace)) {
                    (None, _) => format!("{host}: an automatic certificate replaces your own"),
                    (_, true) => format!("{host}: gets your certificate"),
                    (_, false) => format!("{host}: gets your certificate, whose key is stored in clear text, because sealing (encryption of secrets) is not enabled"),
                };
                let stored = (record, entry.map_or(0, |entry| entry.modified));
                let owners = route_owners(replica, permissions.users, &host)?;
                let team = holds(permissions.users, &application, &host, &owners).then(|| application.clone());
                changes.push(CertificateChange { host, team, application: application.clone(), own, stored, notice });
            }
            Ok(changes)
        });
        plan.await
    }

    /// Writes the file, and then the record that makes the balancers load it.
    pub(super) async fn store_certificate(
        &self,
        change: CertificateChange,
        caller: &Caller,
    ) -> Result<(), JobError> {
        let CertificateChange { host, application, team, own, stored: (old, revision), .. } =
            change;
        let contended = || {
            JobError::Invalid(format!(
                "the certificate for {host} was changed concurrently; try again"
            ))
        };
        let record = match own {
            Some(OwnCertificate { pem, not_before, not_after }) => {
                let path = certificate_file(&host);
                let pem = Bytes::from(pem);
                let file = [(path.clone(), pem.clone())];
                run_as(Principal::Member, files::write_all(&self.keyspace, &file)).await?;
                self.keyspace.barrier().await.map_err(job_error)?;
                let written =
                    files::read(&self.keyspace, &Replica::from_keyspace(&self.keyspace), &path)?;
                let written = written.filter(|file| file.value == pem).ok_or_else(contended)?;
                let own = CertificateRecord::own(written.generation, not_before, not_after);
                CertificateRecord { team, ..own }
            }
            None => old.automatic(now_s()),
        };
        let key = format!("{CERTIFICATES}{host}");
        let replica = Replica::from_keyspace(&self.keyspace);
        let conditions = vec![
            txn::mod_revision_eq(key.clone(), revision),
            txn::mod_revision_eq(format!("{CERTIFICATE_ORDERS}{host}"), 0),
        ];
        let write = txn::change_if(conditions, vec![txn::put(key, encode(&record), 0)]);
        let check =
            |permissions: Permissions<'_>| check_right(&replica, permissions, &application, &host);
        let has_held =
            self.commit_for(caller, write, ("CertificateWrite", host.as_str()), check).await?;
        has_held.then_some(()).ok_or_else(contended)
    }

    /// Gives a route's host the caller's certificate or none, and returns the notices.
    pub(crate) async fn set_certificate(
        &self,
        CertificateRequest { route, service, pem, dry_run }: CertificateRequest,
        caller: &Caller,
    ) -> Result<Vec<String>, JobError> {
        let host = certified_host(&route)?;
        let owner = self.with_state(caller, move |replica, permissions| {
            owner_of(replica, permissions, &service)
        });
        let application = owner.await?.unwrap_or_default();
        let mut notices = Vec::new();
        if pem.is_none() && !dry_run {
            let replica = Replica::from_keyspace(&self.keyspace);
            let delete = txn::delete(txn::single_key(format!("{CERTIFICATES}{host}")));
            let write = txn::change_if(Vec::new(), vec![delete]);
            let check = |permissions: Permissions<'_>| {
                check_right(&replica, permissions, &application, &host)
            };
            self.commit_for(caller, write, ("CertificateWrite", host.as_str()), check).await?;
            let removal = files::delete(&self.keyspace, &replica, certificate_file(&host));
            return run_as(Principal::Member, removal).await.map(|()| notices);
        }
        let wanted = BTreeMap::from([(host, pem)]);
        for change in self.plan_own_certificates(application, wanted, caller).await? {
            notices.push(change.notice.clone());
            if !dry_run {
                self.store_certificate(change, caller).await?;
            }
        }
        Ok(notices)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undecodable_record_is_not_an_empty_one() {
        assert!(read_record("a.test", &encode(&CertificateRecord::own(1, 2, 3))).unwrap().is_own());
        for value in ["", "{", r#"{"generation":"one"}"#] {
            let error = read_record("a.test", value.as_bytes()).unwrap_err().to_string();
            assert!(error.contains("a.test"), "{error}");
        }
    }
}
