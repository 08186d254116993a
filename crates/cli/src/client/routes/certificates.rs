//! Asks the balancers for certificates, and shows their state.

use crate::CliResult;
use crate::client::ConnectArgs;
use serde_json::json;
use synod_api_records::routes::{certificate_file, certificate_key};
use synod_client::{Change, Client, Condition, Error, SessionOptions};
use synod_diagnose::{CERTIFICATES, CertificateRecord};
use synod_supervisor::printable;

fn now_secs() -> i64 {
    (synod_jobs::now_ms() / 1_000) as i64
}

/// Requests a certificate for a route's host. If the last order failed, schedules an immediate
/// retry, unless the CA has asked to wait.
pub(crate) async fn request(client: &Client, route: &str) -> CliResult {
    let key = certificate_key(route)?;
    let request_error = |e: Error| format!("cannot request a certificate ({key}): {e}");
    let (_, entries) = client.read_all(&key).await.map_err(request_error)?;
    let stored = entries.get(key.as_bytes());
    let Some(record) = CertificateRecord::requested(
        stored.and_then(|entry| serde_json::from_slice(&entry.value).ok()),
        now_secs(),
    ) else {
        return Ok(());
    };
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
        serde_json::from_slice(&entries.get(key.as_bytes())?.value).ok()?;
    let pending = || "it is being ordered: `synod route certificates` shows the result".to_owned();
    // The error of an order that is being repeated may have been repaired.
    let problem = record
        .problem(now_secs())
        .filter(|_| record.error.is_empty() || record.retry_at > now_secs());
    (record.generation == 0 || record.not_after <= now_secs())
        .then(|| problem.unwrap_or_else(pending))
}

/// Deletes the certificate of a route's host, with its private key.
pub(super) async fn remove(client: &Client, route: &str) -> CliResult {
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
    removal.await.map_err(|e: Error| e.to_string())
}

pub(super) async fn list(client: &Client, connect: &ConnectArgs) -> CliResult {
    let stored = client.list(CERTIFICATES).await.map_err(|e| e.to_string())?;
    let records = stored.iter().map(|(key, value)| {
        let host = String::from_utf8_lossy(&key[CERTIFICATES.len()..]).into_owned();
        (host, serde_json::from_slice(value).unwrap_or_default())
    });
    let json = |(host, record): (String, CertificateRecord)| {
        let not_after = (record.generation != 0).then_some(record.not_after);
        let (next, problem) = (record.due_at(), record.problem(now_secs()));
        json!({ "host": host, "not_after": not_after, "next_order": next, "problem": problem })
    };
    let row = |(host, record): (String, CertificateRecord)| {
        [host, record.validity(now_secs()), record.problem(now_secs()).unwrap_or_default()]
    };
    connect.print_list(records, json, ["HOST", "CERTIFICATE", "PROBLEM"], row);
    Ok(())
}
