//! One attempt to bring a zone up to date: it lists the zone, updates it, and lists it again.

use crate::metrics::{FAILURES, UPDATES};
use crate::provider::{Api, Pause};
use crate::{describe, unix_s};
use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use synod_client::{Client, SessionOptions};
use synod_public_dns::{Provider, Update, Wanted, ZoneStatus, keys, plan};

/// The time after which the remaining updates are left to an attempt with newer facts.
const TIMEOUT: Duration = Duration::from_secs(45);
/// Maximum length of a stored error, in characters.
const ERROR_MAX: usize = 500;

/// The observations of an attempt.
#[derive(Default)]
pub(crate) struct Outcome {
    pub status: ZoneStatus,
    /// The values of the challenges that the zone has.
    pub challenges: BTreeSet<String>,
    pause: Pause,
}

async fn read_token(client: &Client, zone: &str) -> Result<String, String> {
    let session = client.open_session(SessionOptions::named("dns")).await.map_err(describe)?;
    let file = session.files().get(&keys::token_file(zone)).await;
    let _ = session.close().await;
    let file = file.map_err(|e| format!("cannot read the token: {e}"))?;
    let token = file.map(|file| String::from_utf8_lossy(&file.contents).trim().to_owned());
    token.filter(|token| !token.is_empty()).ok_or_else(|| "the token is missing".to_owned())
}

impl Outcome {
    /// Lists the zone, and returns the updates that it needs.
    async fn observe(&mut self, api: &Api, wanted: &Wanted) -> Result<Vec<Update>, String> {
        let records = api.list().await?;
        let found = plan(wanted, &records, &self.status.hosts, unix_s());
        for (host, status) in &found.hosts {
            if self.status.hosts.get(host) != Some(status) {
                tracing::info!(target: "synod::dns", host = %host, address = ?status.records, reason = ?status.state, "observed a host's DNS records");
            }
        }
        (self.status.hosts, self.challenges) = (found.hosts, found.challenges);
        self.status.observed_at = Some(unix_s());
        Ok(found.updates)
    }

    async fn update(
        &mut self,
        provider: &Provider,
        token: &str,
        wanted: &Wanted,
    ) -> Result<(), String> {
        let api = Api::open(&wanted.zone, provider, token, self.pause.clone()).await?;
        let updates = self.observe(&api, wanted).await?;
        if updates.is_empty() {
            return Ok(());
        }
        let mut failure = None;
        for update in &updates {
            let result = api.apply(update).await;
            UPDATES.fetch_add(usize::from(result.is_ok()), Relaxed);
            failure = failure.or(result.err());
        }
        match self.observe(&api, wanted).await?.first() {
            None => Ok(()),
            Some(Update { host, .. }) => Err(failure.unwrap_or_else(|| {
                format!("the provider has accepted an update of {host}, but does not show it")
            })),
        }
    }
}

/// `status` has the hosts as they were last observed, which stay if the zone cannot be read.
pub(crate) async fn run(
    client: Client,
    provider: Provider,
    wanted: Wanted,
    status: ZoneStatus,
) -> Outcome {
    let mut outcome = Outcome { status, ..Outcome::default() };
    let attempt = async {
        let token = read_token(&client, &wanted.zone).await?;
        // A provider's error may quote the request.
        outcome.update(&provider, &token, &wanted).await.map_err(|e| e.replace(&token, "***"))
    };
    let result = tokio::time::timeout(TIMEOUT, attempt).await;
    let result =
        result.unwrap_or_else(|_| Err(format!("the updates took over {} s", TIMEOUT.as_secs())));
    outcome.status.attempted_at = unix_s();
    outcome.status.paused_until = outcome.pause.seconds().map_or(0, |seconds| unix_s() + seconds);
    outcome.status.error =
        result.err().map(|e| e.replace(char::is_control, " ").chars().take(ERROR_MAX).collect());
    if let Some(error) = &outcome.status.error {
        FAILURES.fetch_add(1, Relaxed);
        tracing::warn!(target: "synod::dns", key = %wanted.zone, error = %error, "cannot update a DNS zone");
    }
    outcome
}
