//! Asks the CA when to renew each certificate (ACME Renewal Information, RFC 9773).

use super::Certificates;
use super::protocol::{as_throttle, describe, renewal_advice};
use super::renewal::{AcmeSettings, CHECK_INTERVAL, Entries, RETRY_DELAY};
use super::renewal::{decode, entries_under, now, replace_record};
use super::schedule::{POLL_RETRY_S, POLL_S_MAX};
use instant_acme::CertificateIdentifier;
use synod_client::{Client, Entry, Error};
use synod_diagnose::{CERTIFICATES, CertificateRecord};
use tokio::sync::watch;
use tokio::time::sleep;

pub(super) async fn poll_forever(
    store: &Certificates,
    client: &Client,
    settings: &AcmeSettings,
    entries: watch::Receiver<Entries>,
) {
    loop {
        sleep(CHECK_INTERVAL).await;
        let current = entries.borrow().clone();
        for (host, entry) in entries_under(&current, CERTIFICATES) {
            let Some(record) = super::renewal::try_decode(entry) else { continue };
            if settings.authority.should_poll(&record, now())
                && let Some(id) = store.inspect(host, &record, |loaded| loaded.id.clone()).flatten()
                && let Err(e) = poll(client, settings, host, entry, &id).await
            {
                tracing::warn!(target: "synod::proxy", host, error = %e, "cannot record a certificate's renewal information in the cluster");
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Asks about one certificate and records the answer, unless another balancer is first.
async fn poll(
    client: &Client,
    settings: &AcmeSettings,
    host: &str,
    entry: &Entry,
    id: &CertificateIdentifier<'_>,
) -> Result<(), Error> {
    // Postponing the next request claims this one, and is all that a failure has to record.
    let record = CertificateRecord { poll_at: now() + POLL_RETRY_S, ..decode(entry) };
    let Some(claimed) = replace_record(client, host, entry.modified, &record).await? else {
        return Ok(());
    };
    let updated = match renewal_advice(settings.http.clone(), &settings.directory, id).await {
        Ok(Some((advice, explanation))) => {
            let updated = advice.apply(&record, synod_base::hash64(&[id.serial.as_bytes()]), now());
            if updated.renew_at != record.renew_at {
                tracing::info!(target: "synod::proxy", host, seconds = (updated.due_at() - now()).max(0), reason = explanation, "scheduled a renewal as the CA suggests");
            }
            updated
        }
        Ok(None) => CertificateRecord { renew_at: None, poll_at: now() + POLL_S_MAX, ..record },
        Err(error) => {
            let delay_s = as_throttle(&error).map_or(0, |throttle| throttle.delay_s);
            tracing::warn!(target: "synod::proxy", host, error = describe(error), "cannot get renewal information; the renewal stays as scheduled");
            CertificateRecord { poll_at: record.poll_at.max(now() + delay_s), ..record }
        }
    };
    replace_record(client, host, claimed, &updated).await.map(drop)
}
