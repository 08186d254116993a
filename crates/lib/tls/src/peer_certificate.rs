//! The peer's certificate, and the admission checks on it. The handshake has already verified the
//! CA; these are the additional checks of etcd's flags.

use crate::options::TlsOptions;
use rustls::client::verify_server_name;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, ServerName};
use rustls::server::ParsedCertificate;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use x509_parser::prelude::{FromDer, X509Certificate};
use x509_parser::revocation_list::CertificateRevocationList;

/// A certificate's serial number, without leading zeros.
pub(crate) type Serial = Vec<u8>;

/// The reason a validly signed certificate is rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CertRejection {
    Revoked,
    Name,
}

/// The identity in the peer's certificate chain.
#[derive(Clone, Debug, Default)]
pub struct PeerCertificate {
    /// The leaf certificate's common name, which is the user name for etcd clients.
    pub name: Option<Arc<str>>,
    /// The leaf certificate's subject, which is the identity for ZooKeeper's ACLs.
    pub subject: Option<Arc<str>>,
    /// The leaf certificate's issue time or, if unknown, the start of its validity, in Unix
    /// milliseconds.
    pub issued_ms: u64,
    /// The end of its validity, in the same unit.
    pub expires_ms: u64,
    serials: Vec<Serial>,
}

fn serial(raw: &[u8]) -> Serial {
    raw.iter().copied().skip_while(|byte| *byte == 0).collect()
}

fn parse_x509<'a>(certificate: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    X509Certificate::from_der(certificate).ok().map(|(_, certificate)| certificate)
}

impl PeerCertificate {
    /// Parses a chain that starts with the leaf certificate.
    pub(crate) fn read(chain: &[CertificateDer<'_>]) -> PeerCertificate {
        let leaf = chain.first().and_then(parse_x509);
        let issued_ms = leaf.as_ref().map_or(0, |leaf| {
            let valid_from = leaf.validity().not_before.timestamp().max(0) as u64 * 1_000;
            crate::serial::issued_ms(leaf.raw_serial()).unwrap_or(valid_from)
        });
        let expires_s = leaf.as_ref().map_or(0, |leaf| leaf.validity().not_after.timestamp());
        let expires_ms = expires_s.max(0) as u64 * 1_000;
        let subject = leaf.as_ref().map(|leaf| crate::subject::rfc2253(leaf.subject()).into());
        let name = leaf
            .and_then(|leaf| Some(leaf.subject().iter_common_name().next()?.as_str().ok()?.into()));
        let serials = chain.iter().filter_map(parse_x509).map(|c| serial(c.raw_serial()));
        PeerCertificate { name, subject, issued_ms, expires_ms, serials: serials.collect() }
    }

    /// Reads the chain in a PEM file, without verifying it.
    pub fn open(path: &Path) -> Result<PeerCertificate, String> {
        let chain = crate::config::parse_certificates(&crate::pem::read(path)?);
        Ok(PeerCertificate::read(&chain.map_err(|e| format!("{}: {e}", path.display()))?))
    }

    /// Returns the leaf certificate's serial number in lowercase hexadecimal without leading zeros,
    /// if the peer presented one.
    pub fn serial(&self) -> Option<String> {
        self.serials.first().map(|serial| crate::serial::hex(serial))
    }

    /// Returns whether the peer presented no certificate.
    pub(crate) fn is_absent(&self) -> bool {
        self.serials.is_empty()
    }

    pub(crate) fn is_revoked(&self, revoked: &BTreeSet<Serial>) -> bool {
        self.serials.iter().any(|serial| revoked.contains(serial))
    }

    /// Checks the revocation list and the allowed names and hosts.
    pub(crate) fn check(
        &self,
        chain: &[CertificateDer<'_>],
        options: &TlsOptions,
        revoked: &BTreeSet<Serial>,
    ) -> Result<(), CertRejection> {
        if self.is_revoked(revoked) {
            return Err(CertRejection::Revoked);
        }
        let matches_name = |name: &String| self.name.as_deref() == Some(name);
        let leaf = chain.first().and_then(|leaf| ParsedCertificate::try_from(leaf).ok());
        let matches_host = |host: &String| {
            let name = ServerName::try_from(host.as_str()).ok();
            leaf.as_ref()
                .zip(name)
                .is_some_and(|(leaf, name)| verify_server_name(leaf, &name).is_ok())
        };
        let name_allowed = options.names.is_empty() || options.names.iter().any(matches_name);
        let host_allowed = options.hosts.is_empty() || options.hosts.iter().any(matches_host);
        if name_allowed && host_allowed { Ok(()) } else { Err(CertRejection::Name) }
    }
}

/// Returns the serial numbers in a revocation list. As in etcd, the list applies to all CAs, even
/// after it expires.
pub(crate) fn parse_crl(path: &Path, contents: &[u8]) -> Result<BTreeSet<Serial>, String> {
    let invalid_crl = |e: &dyn std::fmt::Display| {
        format!("{} is not a certificate revocation list: {e}", path.display())
    };
    let lists: Result<Vec<_>, _> = CertificateRevocationListDer::pem_slice_iter(contents).collect();
    let mut lists = lists.map_err(|e| invalid_crl(&e))?;
    if lists.is_empty() {
        lists.push(CertificateRevocationListDer::from(contents));
    }
    let mut serials = BTreeSet::new();
    for list in &lists {
        let (_, list) = CertificateRevocationList::from_der(list).map_err(|e| invalid_crl(&e))?;
        serials.extend(list.iter_revoked_certificates().map(|r| serial(r.raw_serial())));
    }
    Ok(serials)
}

/// Returns the earliest expiry of these certificates, in Unix seconds.
pub(crate) fn expiry(chain: &[CertificateDer<'_>]) -> i64 {
    let expiries = chain.iter().filter_map(parse_x509).map(|c| c.validity().not_after.timestamp());
    expiries.min().unwrap_or_default()
}
