//! The two calls that a provider must offer.

use crate::cloudflare::Cloudflare;
use crate::rfc2136::NameServer;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use synod_public_dns::{Provider, Record, Update};

pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum records of a zone, of any type.
pub(crate) const RECORDS_MAX: usize = 20_000;

/// The longest pause that a provider is granted, s.
const PAUSE_S_MAX: u64 = 3_600;

/// A provider's request to be left alone for some seconds. It ends the calls of an attempt.
#[derive(Clone, Default)]
pub(crate) struct Pause(Arc<OnceLock<u64>>);

impl Pause {
    pub fn begin(&self, seconds: u64) {
        self.0.get_or_init(|| seconds.clamp(1, PAUSE_S_MAX));
    }

    pub fn seconds(&self) -> Option<u64> {
        self.0.get().copied()
    }

    pub fn check(&self) -> Result<(), String> {
        match self.seconds() {
            Some(seconds) => {
                Err(format!("the provider's rate limit is reached, so calls pause for {seconds} s"))
            }
            None => Ok(()),
        }
    }
}

pub(crate) enum Api {
    Rfc2136(Box<NameServer>),
    Cloudflare(Box<Cloudflare>),
}

pub(crate) fn too_large() -> String {
    format!("the zone has more than {RECORDS_MAX} records")
}

async fn in_time<T>(call: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let late = |_| format!("the provider did not answer within {} s", CALL_TIMEOUT.as_secs());
    tokio::time::timeout(CALL_TIMEOUT, call).await.map_err(late)?
}

impl Api {
    pub async fn open(
        zone: &str,
        provider: &Provider,
        token: &str,
        pause: Pause,
    ) -> Result<Api, String> {
        Ok(match provider {
            Provider::Rfc2136 { server, key_name } => {
                Api::Rfc2136(Box::new(NameServer::new(server, zone, key_name, token)?))
            }
            Provider::Cloudflare { url } => {
                Api::Cloudflare(Box::new(in_time(Cloudflare::open(url, zone, token, pause)).await?))
            }
        })
    }

    /// Reads the whole zone, or fails.
    pub async fn list(&self) -> Result<Vec<Record>, String> {
        let listed = match self {
            Api::Rfc2136(server) => in_time(server.list()).await,
            Api::Cloudflare(api) => in_time(api.list()).await,
        };
        listed.map_err(|e| format!("cannot read the zone: {e}"))
    }

    /// Makes all of an update's changes, or none.
    pub async fn apply(&self, update: &Update) -> Result<(), String> {
        let applied = match self {
            Api::Rfc2136(server) => in_time(server.apply(update)).await,
            Api::Cloudflare(api) => in_time(api.apply(update)).await,
        };
        applied.map_err(|e| format!("cannot update {}: {e}", update.host))
    }
}
