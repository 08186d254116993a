//! Asks the balancers for certificates, and shows their state.

use super::https::Obstacle;
use super::options::read_text;
use crate::CliResult;
use crate::client::ConnectArgs;
use clap::Args;
use serde_json::json;
use std::path::PathBuf;
use synod_api_records::routes::{CertificateRequest, certificate_file, certificate_key};
use synod_cli_base::printable;
use synod_client::{Change, Client, Condition, Error, SessionOptions};
use synod_diagnose::{CERTIFICATES, CertificateRecord};
use synod_facts::Unreadable;
use synod_jobs_client::JobClient;

/// Maximum size of a file with a chain or a key.
const PEM_BYTES_MAX: usize = 64 << 10;
/// The prefix under which each balancer that orders certificates has a key.
const ACME_BALANCERS: &str = "synod/acme/balancer/";

#[derive(Args)]
pub(crate) struct OwnCertificateArgs {
    /// Serve the host with your own certificate, followed by its chain (PEM)
    #[arg(long, requires = "certificate_key", conflicts_with = "certificate", value_name = "FILE")]
    certificate_file: Option<PathBuf>,
    /// Private key for --certificate-file (PEM)
    #[arg(long, requires = "certificate_file", value_name = "FILE")]
    certificate_key: Option<PathBuf>,
}

impl OwnCertificateArgs {
    pub fn is_given(&self) -> bool {
        self.certificate_file.is_some()
    }

    /// Has the cluster check the files, if there are any, and returns the request that stores them.
    pub async fn check(
        &self,
        client: &Client,
        route: &str,
        service: &str,
    ) -> CliResult<Option<CertificateRequest>> {
        let (Some(file), Some(key)) = (&self.certificate_file, &self.certificate_key) else {
            return Ok(None);
        };
        let pem =
            format!("{}\n{}", read_text(file, PEM_BYTES_MAX)?, read_text(key, PEM_BYTES_MAX)?);
        let request = CertificateRequest {
            route: route.into(),
            service: service.into(),
            pem: Some(pem),
            dry_run: true,
        };
        upload(client, &request).await?;
        Ok(Some(CertificateRequest { dry_run: false, ..request }))
    }
}

/// Sends the user's own certificate, and returns the cluster's notices.
pub(crate) async fn upload(
    client: &Client,
    request: &CertificateRequest,
) -> CliResult<Vec<String>> {
    let answer = JobClient::new(client.clone())
        .call_once::<synod_changes::routes::SetCertificate>(request)
        .await;
    answer.map_err(|e| e.to_string())
}

fn now_secs() -> i64 {
    (synod_jobs_client::now_ms() / 1_000) as i64
}

/// Requests a certificate for a route's host. If the last order failed, schedules an immediate
/// retry, unless the CA has asked to wait.
pub(crate) async fn request(client: &Client, route: &str) -> CliResult {
    let key = certificate_key(route)?;
    let request_error = |e: Error| format!("cannot request a certificate ({key}): {e}");
    let (_, entries) = client.read_all(&key).await.map_err(request_error)?;
    let stored = entries.get(key.as_bytes());
    let old =
        stored.map(|entry| synod_facts::decode::<CertificateRecord>(key.as_bytes(), &entry.value));
    let old = old.transpose().map_err(|_| {
        format!(
            "no certificate was requested, because the record {key:?} is damaged, or needs a newer version: upgrade this program, or first delete the certificate with --certificate none"
        )
    })?;
    let record = match old {
        Some(own) if own.is_own() => Some(own.automatic(now_secs())),
        other => CertificateRecord::requested(other, now_secs()),
    };
    let Some(record) = record else { return Ok(()) };
    if let Some(problem) = record.problem(now_secs()).filter(|_| record.retry_at > now_secs()) {
        eprintln!("note: {}: {}", &key[CERTIFICATES.len()..], printable(&problem));
    }
    // If the record has changed, a balancer has just updated it.
    let unchanged = Condition::Modified(key.clone(), stored.map_or(0, |entry| entry.modified));
    let put = Change::Put(key.clone(), json!(record).to_string().into(), 0);
    client.write_if(vec![unchanged], vec![put], None).await.map(drop).map_err(request_error)
}

/// Says why a route's host has no valid certificate, if that is known to be so.
pub(crate) async fn obstacle(client: &Client, route: &str) -> Option<String> {
    let key = certificate_key(route).ok()?;
    let Ok((_, entries)) = client.read_all(&key).await else {
        return Some("this user cannot see whether it has one".into());
    };
    let record: CertificateRecord =
        match synod_facts::decode(key.as_bytes(), &entries.get(key.as_bytes())?.value) {
            Ok(record) => record,
            Err(unreadable) => return Some(unreadable.into()),
        };
    if record.is_covered() && record.retry_at > now_secs() {
        return None;
    }

    let pending = || "it is being ordered: `synod route certificates` shows the result".to_owned();
    // The error of an order that is being repeated may have been repaired.
    let problem = record
        .problem(now_secs())
        .filter(|_| record.error.is_empty() || record.retry_at > now_secs());
    (record.generation == 0 || record.not_after <= now_secs())
        .then(|| problem.unwrap_or_else(pending))
}

/// Lists a route's host with the reason why it has no valid certificate, if it has none.
pub(super) async fn observe(
    connect: &ConnectArgs,
    client: &Client,
    route: &str,
) -> CliResult<Vec<(String, Obstacle)>> {
    let key = certificate_key(route)?;
    let (_, entries) = connect.in_time(client.read_all(&key)).await?;
    let entry = entries.get(key.as_bytes()).ok_or("the request for the certificate was deleted")?;
    let record: CertificateRecord = synod_facts::decode(key.as_bytes(), &entry.value)?;

    let now = now_secs();
    let valid_until = if record.is_covered() { record.retry_at } else { record.not_after };
    if now < valid_until {
        return Ok(Vec::new());
    }

    let obstacle = match record.problem(now).filter(|_| record.retry_at > now) {
        Some(problem) => Obstacle::Failed(problem),
        // A user who may not see the balancers waits as if there were one.
        None => match connect.in_time(client.read_all(ACME_BALANCERS)).await {
            Ok((_, balancers)) if balancers.is_empty() => Obstacle::NoBalancer,
            Ok(_) | Err(_) => Obstacle::Ordering,
        },
    };
    Ok(vec![(key[CERTIFICATES.len()..].to_owned(), obstacle)])
}

/// Deletes the certificate of a route's host, with its private key.
pub(crate) async fn remove(client: &Client, route: &str, service: &str) -> CliResult {
    let key = certificate_key(route)?;
    let file = certificate_file(&key[CERTIFICATES.len()..]);
    let removal = async {
        client.write_if(Vec::new(), vec![Change::Delete(key)], None).await?;
        let session = client.open_session(SessionOptions::named("synod route")).await?;
        if session.files().get(&file).await?.is_some() {
            session.files().delete(&file, 0).await?;
        }
        session.close().await
    };
    if !super::is_confined(client).await {
        let removed: Result<(), Error> = removal.await;
        if !removed.as_ref().is_err_and(super::is_denied) {
            return removed.map_err(|e| e.to_string());
        }
    }

    let route = route.to_owned();
    let request = CertificateRequest { route, service: service.into(), pem: None, dry_run: false };
    upload(client, &request).await.map(drop)
}

pub(super) async fn list(client: &Client, connect: &ConnectArgs) -> CliResult {
    let stored = client.list(CERTIFICATES).await.map_err(|e| e.to_string())?;
    let records = stored.iter().map(|(key, value)| {
        let host = String::from_utf8_lossy(&key[CERTIFICATES.len()..]).into_owned();
        (host, synod_facts::decode::<CertificateRecord>(key, value))
    });
    let json = |(host, record): (String, Result<CertificateRecord, Unreadable>)| {
        let record = match record {
            Ok(record) => record,
            Err(unreadable) => {
                let problem = unreadable.to_string();
                return json!({ "host": host, "not_after": null, "next_order": null, "problem": problem, "own": null });
            }
        };

        let not_after = (record.generation != 0).then_some(record.not_after);
        let is_own = record.is_own();
        let problem = record.problem(now_secs());
        let next = (!is_own).then(|| record.due_at());
        json!({ "host": host, "not_after": not_after, "next_order": next, "problem": problem, "own": is_own })
    };
    let row = |(host, record): (String, Result<CertificateRecord, Unreadable>)| {
        let record = match record {
            Ok(record) => record,
            Err(unreadable) => return [host, "unknown".to_owned(), unreadable.to_string()],
        };

        let origin = if record.is_own() { " (your own)" } else { "" };
        [host, record.validity(now_secs()) + origin, record.problem(now_secs()).unwrap_or_default()]
    };
    connect.print_list(records, json, ["HOST", "CERTIFICATE", "PROBLEM"], row);
    Ok(())
}
