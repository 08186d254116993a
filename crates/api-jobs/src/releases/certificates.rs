//! Stores the certificates that users bring, where the balancers keep those from ACME.
//!
//! **Invariant**: a private key goes only into its host's secret file, which no application's role covers.

use super::files;
use crate::access::Permissions;
use crate::replica::Replica;
use crate::routes::{owner_of, stored_routes};
use crate::service::{JobApi, job_error};
use bytes::Bytes;
use std::collections::BTreeMap;
use synod_diagnose::{CERTIFICATES, CertificateRecord};
use synod_http::Caller;
use synod_jobs::model::releases::Deployment;
use synod_jobs::model::state::records::{decode, encode};
use synod_jobs::{JobError, now_ms};
use synod_kv_coordination::file::FilePath;
use synod_kv_coordination::{Principal, key_of_file, txn};
use synod_kv_services::access::run_as;
use synod_kv_state::KeyPermission::Write;
use synod_proxy::OwnCertificate;
use synod_proxy::routes::{
    CERTIFICATE_ORDERS, CertificateRequest, certificate_file, certificate_key, host_of,
};

/// A checked change of a host's certificate.
pub(super) struct CertificateChange {
    host: String,
    application: String,
    /// `None` returns the host to ACME.
    own: Option<OwnCertificate>,
    /// The host's record, and the revision of its key.
    stored: (CertificateRecord, i64),
    pub notice: String,
}

fn now_s() -> i64 {
    (now_ms() / 1_000) as i64
}

fn certified_host(route: &str) -> Result<String, JobError> {
    Ok(certificate_key(route).map_err(JobError::Invalid)?.split_off(CERTIFICATES.len()))
}

/// Takes the private keys out of a deployment. Returns each certified host's PEM, or `None` for ACME.
pub(super) fn take(
    deployment: &mut Deployment,
) -> Result<BTreeMap<String, Option<String>>, JobError> {
    let (by_service, mut by_host) = (std::mem::take(&mut deployment.certificates), BTreeMap::new());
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
    let mut is_own = permissions.has_host(application, host);
    for prefix in [host.to_owned(), format!("tls:{host}")] {
        for (route, target) in stored_routes(replica, &prefix)? {
            is_own &= host_of(&route) != host
                || owner_of(replica, permissions, &target.service)?.as_deref() == Some(application);
        }
    }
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
                let entry = replica.get(format!("{CERTIFICATES}{host}").as_bytes())?;
                let record: CertificateRecord = entry.as_ref().and_then(|entry| decode(&entry.value)).unwrap_or_default();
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
                changes.push(CertificateChange { host, application: application.clone(), own, stored, notice });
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
        let CertificateChange { host, application, own, stored: (old, revision), .. } = change;
        let contended = || {
            JobError::Invalid(format!(
                "the certificate for {host} was changed concurrently; try again"
            ))
        };
        let record = match own {
            Some(OwnCertificate { pem, not_before, not_after }) => {
                let (path, pem) = (certificate_file(&host), Bytes::from(pem));
                let file = [(path.clone(), pem.clone())];
                run_as(Principal::Member, files::write_all(&self.keyspace, &file)).await?;
                self.keyspace.barrier().await.map_err(job_error)?;
                let written =
                    files::read(&self.keyspace, &Replica::from_keyspace(&self.keyspace), &path)?;
                let written = written.filter(|file| file.value == pem).ok_or_else(contended)?;
                CertificateRecord::own(written.generation, not_before, not_after)
            }
            None => old.automatic(now_s()),
        };
        let (key, replica) =
            (format!("{CERTIFICATES}{host}"), Replica::from_keyspace(&self.keyspace));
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

    /// Gives a route's host the caller's certificate, and returns the notices.
    pub(crate) async fn set_certificate(
        &self,
        CertificateRequest { route, service, pem, dry_run }: CertificateRequest,
        caller: &Caller,
    ) -> Result<Vec<String>, JobError> {
        let wanted = BTreeMap::from([(certified_host(&route)?, Some(pem))]);
        let owner = self.with_state(caller, move |replica, permissions| {
            owner_of(replica, permissions, &service)
        });
        let (application, mut notices) = (owner.await?.unwrap_or_default(), Vec::new());
        for change in self.plan_own_certificates(application, wanted, caller).await? {
            notices.push(change.notice.clone());
            if !dry_run {
                self.store_certificate(change, caller).await?;
            }
        }
        Ok(notices)
    }
}
