//! Certificates by ACME, one for each host name, shared by all balancers of a cluster.
//!
//! | key or file | content |
//! |---|---|
//! | key `synod/acme/host/HOST` | a [`CertificateRecord`]; its existence asks for a certificate |
//! | key `synod/acme/order/HOST` | nothing; bound to the session of the balancer that is ordering |
//! | key `synod/acme/challenge/TOKEN` | the answer to an HTTP challenge; bound to the same session |
//! | key `synod/acme/balancer/SESSION` | the ID of a running balancer's authority |
//! | secret file `.acme/account` | the private key of the cluster's account |
//! | secret file `.acme/certificate/HOST` | the certificate chain and its private key, as PEM |
//!
//! **Invariants**
//! - A certificate stays in use until its successor has been stored, whatever else fails.
//! - A host that has asked for a certificate is never served to a visitor without TLS.
//! - Every balancer answers every challenge, since the CA may ask any of them.

mod acceptors;
mod advice;
mod agreement;
mod choice;
mod coverage;
mod dns_challenge;
mod protocol;
mod renewal;
mod schedule;

pub(crate) use acceptors::Acceptors;
pub use renewal::{AcmeSettings, follow_certificate_requests, maintain_certificates};

use crate::body::ResponseBody;
use crate::fields::Name;
use crate::message::{Request, Response};
use crate::route::without_port;
use bytes::Bytes;
use http::StatusCode;
use instant_acme::CertificateIdentifier;
use rustls::sign::CertifiedKey;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
pub use synod_api_records::routes::{certificate_file, certificate_key};
use synod_diagnose::CertificateRecord;
use synod_tls::SiteCertificate;

/// The directory of Let's Encrypt, the default certificate authority.
pub const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";
/// The path prefix at which a CA fetches a challenge response; the token follows.
const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";

/// A certificate that is ready for handshakes.
#[derive(Debug)]
pub(crate) struct Loaded {
    pub key: Arc<CertifiedKey>,
    pub not_before: i64,
    pub not_after: i64,
    /// Its name in renewal information. A certificate without an authority key identifier has none.
    id: Option<CertificateIdentifier<'static>>,
    /// Whether Let's Encrypt's test service has signed it.
    is_staging: bool,
}

impl Loaded {
    pub fn parse(pem: &[u8]) -> Result<Loaded, String> {
        let SiteCertificate { key, issuer, not_before, not_after, .. } =
            SiteCertificate::parse(pem)?;
        let leaf = key.end_entity_cert().map_err(|e| e.to_string())?;
        let id = CertificateIdentifier::try_from(leaf).ok().map(CertificateIdentifier::into_owned);
        let is_staging = issuer.contains("(STAGING)");

        Ok(Loaded { key: Arc::new(key), not_before, not_after, id, is_staging })
    }
}

#[derive(Debug, Default)]
struct State {
    /// Whether the records have been read.
    is_read: bool,
    records: BTreeMap<String, CertificateRecord>,
    /// Each host's certificate, with the record's generation at the time it was loaded.
    loaded: BTreeMap<String, (i64, Loaded)>,
    /// The hosts that do not belong to the services of the wildcard above them.
    foreign_hosts: std::collections::BTreeSet<String>,
    /// The answers to challenges, by token.
    challenges: BTreeMap<String, Bytes>,
}

/// This balancer's copy of the cluster's certificates and challenges.
#[derive(Debug, Default)]
pub(crate) struct Certificates {
    state: RwLock<State>,
    /// The port of the HTTPS listener, once there is one.
    pub https_port: OnceLock<u16>,
}

impl Certificates {
    fn read(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether an HTTPS listener may still lack a certificate that the cluster has.
    pub fn is_loading(&self) -> bool {
        let state = self.read();
        let mut issued = state.records.iter().filter(|(_, record)| record.generation != 0);
        let is_complete = state.is_read && issued.all(|(host, _)| state.loaded.contains_key(host));
        self.https_port.get().is_some() && !is_complete
    }

    /// Returns the record of each host.
    pub fn records(&self) -> BTreeMap<String, CertificateRecord> {
        self.read().records.clone()
    }

    pub fn has_certificate(&self, host: &str) -> bool {
        self.read().choose(host).is_some()
    }

    /// Reads the certificate that a record describes, if it is loaded.
    fn inspect<T>(
        &self,
        host: &str,
        record: &CertificateRecord,
        read: impl FnOnce(&Loaded) -> T,
    ) -> Option<T> {
        let state = self.read();
        let (generation, loaded) = state.loaded.get(host)?;
        (*generation == record.generation).then(|| read(loaded))
    }

    /// Answers a challenge, or a request without TLS whose host has asked for a certificate. A
    /// challenge can arrive over TLS, since the CA follows the redirect of a balancer in front.
    pub fn intercept(
        &self,
        request: &Request,
        is_secure: bool,
        is_probe: impl FnOnce() -> bool,
    ) -> Option<(Response, ResponseBody)> {
        let token = request.path().strip_prefix(CHALLENGE_PATH);
        if is_secure && token.is_none() {
            return None;
        }
        let state = self.read();
        if let Some(answer) = token.and_then(|token| state.challenges.get(token)) {
            return Some((Response::new(StatusCode::OK), ResponseBody::Text(answer.clone())));
        }

        let authority = request.authority.as_deref().or_else(|| request.fields.text(Name::Host))?;
        let name = without_port(authority);
        let host = name.trim_end_matches('.').to_ascii_lowercase();
        let https_port = self.https_port.get();
        // Until the records are read, any host may have asked for a certificate.
        let is_unknown = https_port.is_some() && !state.is_read;
        if is_secure || !is_unknown && !state.requires_https(&host) {
            return None;
        }

        // Browsers remember a permanent redirect, so there is none before HTTPS works.
        let Some(https_port) = https_port.filter(|_| state.choose(&host).is_some()) else {
            // A probe judges the service, and a release must not be undone for a slow authority.
            return (!is_probe()).then(unavailable);
        };

        // A client that uses HTTP's default port can use HTTPS's default port too, even through
        // NAT.
        let has_port = name.len() < authority.len() && !authority.ends_with(":80");
        let port = if has_port { format!(":{https_port}") } else { String::new() };
        let target = if request.target.starts_with('/') { request.target.as_str() } else { "/" };
        let mut response = Response::new(StatusCode::PERMANENT_REDIRECT);
        response.fields.add(Name::Location, format!("https://{host}{port}{target}"));
        Some((response, ResponseBody::Text(Bytes::new())))
    }
}

/// Answers a visitor of a host that has no certificate yet.
fn unavailable() -> (Response, ResponseBody) {
    let mut response = Response::new(StatusCode::SERVICE_UNAVAILABLE);
    response.fields.add(Name::ContentType, "text/plain");
    response.fields.add(Name::RetryAfter, "60");

    let text = "This site is served only by HTTPS, and has no certificate yet.\n";
    (response, ResponseBody::Text(text.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_public_names_can_get_a_certificate() {
        let key = certificate_key("Shop.example.com:8080/api");
        assert_eq!(key.as_deref(), Ok("synod/acme/host/shop.example.com"));
        for route in ["*", "*/api", "localhost", "192.0.2.1", "[::1]:80", "a..b", "a_b.example"] {
            assert!(certificate_key(route).is_err(), "{route}");
        }
    }
}
