//! `synod dns set`: stores a zone's settings and its token.

use super::{parse_zone, status, write};
use crate::CliResult;
use crate::client::routes::certificates;
use crate::client::{ConnectArgs, ask_hidden, secrets};
use clap::{Args, ValueEnum};
use serde_json::json;
use std::io::IsTerminal;
use std::mem::discriminant;
use std::net::{IpAddr, SocketAddr};
use synod_client::{Change, Client, SessionOptions};
use synod_diagnose::{CERTIFICATES, CertificateRecord};
use synod_kv_coordination::ACME_PAUSED;
use synod_public_dns::{Provider, Zone, keys};

const CLOUDFLARE_URL: &str = "https://api.cloudflare.com/client/v4";
const PROPAGATION_S: u32 = 20;
const TOKEN_BYTES_MAX: usize = 1_024;

#[derive(Clone, Copy, ValueEnum)]
enum ProviderKind {
    /// An API token that may edit the zone's DNS
    Cloudflare,
    /// Dynamic updates, as in Knot and BIND. The token is the secret of an hmac-sha256 key, in base64
    Rfc2136,
}

#[derive(Args)]
pub(super) struct SetArgs {
    /// Zone name, such as example.com
    #[arg(value_parser = parse_zone)]
    zone: String,
    /// The zone's provider
    #[arg(long, value_enum)]
    provider: ProviderKind,
    /// For rfc2136, the primary name server as HOST or HOST:PORT. For cloudflare, another URL of its API
    #[arg(long, value_name = "ADDRESS")]
    server: Option<String>,
    /// For rfc2136, the name of the TSIG key
    #[arg(long, value_name = "NAME")]
    key_name: Option<String>,
    /// Time for which resolvers may cache the records [default: no change; at first 10, or 60 for cloudflare]
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(2..=3_600))]
    ttl: Option<u32>,
    /// Time that a change takes to reach all of the zone's name servers [default: no change; at first 20]
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(0..=90))]
    propagation: Option<u32>,
}

fn read_token() -> CliResult<String> {
    let line = match std::io::stdin().is_terminal() {
        true => ask_hidden("the provider's token")?,
        false => {
            synod_cli_base::input::read_line().map_err(|e| format!("cannot read the token: {e}"))?
        }
    };
    let token = line.trim();
    if !(1..=TOKEN_BYTES_MAX).contains(&token.len()) || !token.bytes().all(|b| b.is_ascii_graphic())
    {
        return Err(
            "expected the provider's token on standard input, alone on its first line".into()
        );
    }
    Ok(token.into())
}

/// Repeats the failed orders of wildcards at once, since they may have lacked this provider.
async fn retry_wildcards(client: &Client) -> CliResult {
    for (key, value) in
        client.list(&format!("{CERTIFICATES}*.")).await.map_err(|e| e.to_string())?
    {
        if synod_facts::if_readable::<CertificateRecord>(&value)
            .is_some_and(|record| record.failures > 0)
        {
            certificates::request(client, &String::from_utf8_lossy(&key[CERTIFICATES.len()..]))
                .await?;
        }
    }
    Ok(())
}

impl SetArgs {
    fn settings(&self) -> CliResult<Zone> {
        let (provider, ttl_s) = match (self.provider, self.server.clone(), self.key_name.clone()) {
            (ProviderKind::Rfc2136, Some(server), Some(key_name)) => {
                let server = match server.parse::<IpAddr>() {
                    Ok(address) => SocketAddr::new(address, 53).to_string(),
                    Err(_) if server.contains(':') => server,
                    Err(_) => format!("{server}:53"),
                };
                (Provider::Rfc2136 { server, key_name }, 10)
            }
            (ProviderKind::Rfc2136, ..) => {
                return Err("--provider rfc2136 needs --server and --key-name".into());
            }
            (ProviderKind::Cloudflare, _, Some(_)) => {
                return Err("--key-name is only for --provider rfc2136".into());
            }
            (ProviderKind::Cloudflare, url, None) => {
                let url = url.unwrap_or_else(|| CLOUDFLARE_URL.into());
                if !url.starts_with("https://") {
                    return Err(
                        "--server must begin with https://, because it gets the token".into()
                    );
                }
                (Provider::Cloudflare { url }, 60)
            }
        };
        Ok(Zone {
            provider,
            ttl_s: self.ttl.unwrap_or(ttl_s),
            propagation_s: self.propagation.unwrap_or(PROPAGATION_S),
        })
    }

    pub(super) async fn run(self, connect: &ConnectArgs, client: &Client) -> CliResult {
        let zone = &self.zone;
        let mut settings = self.settings()?;
        if connect.in_time(client.get(ACME_PAUSED)).await?.is_some() {
            return Err("this cluster is a rehearsal, and never changes DNS".into());
        }
        secrets::require_sealed(connect).await?;
        let token = read_token()?;

        // The times that suit one provider may be refused by another.
        if let Some((old, _)) = connect.in_time(status::read(client)).await?.remove(zone)
            && discriminant(&old.provider) == discriminant(&settings.provider)
        {
            settings.ttl_s = self.ttl.unwrap_or(old.ttl_s);
            settings.propagation_s = self.propagation.unwrap_or(old.propagation_s);
        }

        let working = connect.in_time(read_working(client, zone)).await?;
        let revision = connect.in_time(store(client, zone, &settings, token.into_bytes())).await?;
        let kept =
            |e: String| format!("{e}. The settings are stored, and the cluster keeps trying");
        let mut zones = status::after(client, revision).await.map_err(kept)?;
        zones.retain(|name, _| name == zone);
        if let Some(error) = zones.get(zone).and_then(|(_, status)| status.error.as_deref())
            && let Some((settings, token)) = working
        {
            let error = synod_cli_base::printable(error);
            let restored = connect.in_time(store(client, zone, &settings, token)).await;
            let revision = restored.map_err(|e| {
                format!("{zone}: {error}. Cannot restore the earlier settings: {e}")
            })?;
            // The next run must find that the zone works.
            let _ = status::after(client, revision).await;
            return Err(format!("{zone}: {error}. The earlier settings and token are restored"));
        }
        connect.in_time(retry_wildcards(client)).await?;
        status::report(connect, &zones).map_err(kept)
    }
}

/// Returns a zone's settings and token, unless the last attempt with them has failed.
async fn read_working(client: &Client, zone: &str) -> CliResult<Option<(Zone, Vec<u8>)>> {
    let found = status::read(client).await?.remove(zone);
    let Some((settings, _)) = found.filter(|(_, status)| status.error.is_none()) else {
        return Ok(None);
    };
    let session =
        client.open_session(SessionOptions::named("synod dns")).await.map_err(|e| e.to_string())?;
    let file = session.files().get(&keys::token_file(zone)).await;
    let _ = session.close().await;
    Ok(file.map_err(|e| e.to_string())?.map(|file| (settings, file.contents.to_vec())))
}

/// Stores a zone's token and settings, and returns their revision.
async fn store(client: &Client, zone: &str, settings: &Zone, token: Vec<u8>) -> CliResult<i64> {
    let session =
        client.open_session(SessionOptions::named("synod dns")).await.map_err(|e| e.to_string())?;
    session.files().set_secret(&keys::token_file(zone), token).await.map_err(|e| e.to_string())?;
    let _ = session.close().await;
    let put = Change::Put(format!("{}{zone}", keys::ZONES), json!(settings).to_string().into(), 0);
    write(client, vec![put]).await
}
