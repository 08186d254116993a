//! `synod console host`: gives the console a host name, and waits until it is served there.

use super::sign_in::ConsoleApi;
use crate::CliResult;
use crate::client::routes::certificates::{self, OwnCertificateArgs};
use crate::client::{ConnectArgs, dns};
use clap::Args;
use serde_json::json;
use std::time::{Duration, Instant};
use synod_api_records::console::{BalancerReport, HOST_PATH, REPORTS, parse_host, url};
use synod_api_records::routes::certificate_key;
use synod_cli_base::note;
use synod_client::Client;
use synod_diagnose::CertificateRecord;
use synod_public_dns::{Presence, keys};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Args)]
pub(super) struct HostArgs {
    /// Host name, such as console.example.com, whose DNS records point to the machines [default: print
    /// the current address]
    #[arg(value_parser = parse_host)]
    name: Option<String>,
    /// Take the host name away, delete its certificate, and end all sessions
    #[arg(long, conflicts_with = "name")]
    remove: bool,
    /// `auto` replaces your own certificate with one that the balancers obtain and renew
    #[arg(long, value_parser = ["auto"], value_name = "MODE")]
    certificate: Option<String>,
    #[command(flatten)]
    own: Box<OwnCertificateArgs>,
    /// How long to wait until every public balancer serves the console
    #[arg(long, default_value = "2m", value_parser = humantime::parse_duration, value_name = "DURATION")]
    wait: Duration,
}

/// Returns what still keeps visitors from the console.
async fn obstacles(client: &Client, host: &str) -> CliResult<Vec<String>> {
    let mut found = Vec::from_iter(dns::obstacle(client, host).await);
    if let Some(reason) = certificates::obstacle(client, host).await {
        found.push(format!("the certificate: {reason}"));
    }
    let (_, entries) = client.read_all(keys::BALANCER_ROOT).await.map_err(|e| e.to_string())?;
    if !entries.keys().any(|key| key.starts_with(keys::PRESENCES.as_bytes())) {
        found.push("a balancer with --public-listen and --https-listen".into());
    }
    for (key, entry) in &entries {
        let Some(session) = key.strip_prefix(keys::PRESENCES.as_bytes()) else { continue };
        let presence: Presence = synod_facts::decode(key, &entry.value)?;
        let report = entries.get(&[REPORTS.as_bytes(), session].concat()[..]);
        let report = report.and_then(|one| synod_facts::if_readable::<BalancerReport>(&one.value));
        let problem = match report.filter(|one| one.host == host) {
            Some(report) => report.problem,
            None => Some("it has not reported yet".into()),
        };
        found.extend(problem.map(|one| format!("the balancer of {}: {one}", presence.machine)));
    }
    Ok(found)
}

async fn has_own_certificate(client: &Client, host: &str) -> CliResult<bool> {
    let key = certificate_key(host)?;
    let stored = client.get(&key).await.map_err(|e| e.to_string())?;
    let record = synod_facts::Record::<CertificateRecord>::read(&key, stored.as_deref()).known()?;
    Ok(record.is_some_and(|record| record.is_own()))
}

/// Stores the host name or its absence, and deletes the certificate of the name before.
async fn store(api: &ConsoleApi<'_>, client: &Client, host: Option<&str>) -> CliResult {
    if let Some(freed) = api.post::<Option<String>>(HOST_PATH, json!(host)).await? {
        note(&format!("the console has left {freed}, and all its sessions have ended"));
        let removed = certificates::remove(client, &freed, "").await;
        removed.map_err(|e| format!("cannot delete the certificate for {freed}: {e}"))?;
    }
    Ok(())
}

impl HostArgs {
    pub async fn run(self, api: &ConsoleApi<'_>, connect: &ConnectArgs) -> CliResult {
        let host = match &self.name {
            Some(host) => {
                let client = connect.client().await?;
                connect.in_time(self.set(api, &client, host)).await?;
                self.wait_until_served(connect, &client, host).await?;
                note(&format!(
                    "the balancers are ready, but this command has not checked that port 443 of {host} leads to them. To try it, sign in with `synod console link`"
                ));
                Some(host.as_str())
            }
            None if self.certificate.is_some() || self.own.is_given() => {
                return Err("name the host that the certificate is for".into());
            }
            None if self.remove => {
                connect.in_time(store(api, &connect.client().await?, None)).await?;
                None
            }
            None => api.status.host.as_deref(),
        };
        let url = host.map(url);
        let text = url.as_deref().unwrap_or("the console has no host name");
        connect.print(json!({ "host": host, "url": url }), text);
        Ok(())
    }

    async fn set(&self, api: &ConsoleApi<'_>, client: &Client, host: &str) -> CliResult {
        let own = self.own.check(client, host, "").await?;
        store(api, client, Some(host)).await?;
        if let Some(request) = own {
            for notice in certificates::upload(client, &request).await? {
                note(&notice);
            }
        } else if self.certificate.is_some() || !has_own_certificate(client, host).await? {
            certificates::request(client, host).await?;
        }
        Ok(())
    }

    async fn wait_until_served(
        &self,
        connect: &ConnectArgs,
        client: &Client,
        host: &str,
    ) -> CliResult {
        let began = Instant::now();
        let mut shown = String::new();
        loop {
            let found = connect.in_time(obstacles(client, host)).await?;
            let Some(first) = found.first() else { return Ok(()) };
            if began.elapsed() >= self.wait {
                return Err(format!(
                    "the console has the host name {host}, but still waits for:\n  {}\nThe cluster keeps trying. Repeat this command to wait again",
                    found.join("\n  ")
                ));
            }
            if *first != shown {
                note(&format!("waiting for {first}"));
                shown.clone_from(first);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
