//! Parses the certificate of a public host.

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use x509_parser::extensions::GeneralName;

/// A chain with the private key of its first certificate. Times are in Unix seconds.
pub struct SiteCertificate {
    pub key: CertifiedKey,
    /// The alternative DNS names, in lower case.
    pub names: Vec<String>,
    pub issuer: String,
    pub not_before: i64,
    pub not_after: i64,
}

impl SiteCertificate {
    /// Reads a chain and its key from one PEM text, and checks that they belong together.
    pub fn parse(pem: &[u8]) -> Result<SiteCertificate, String> {
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
        let chain = chain.map_err(|e| format!("invalid certificate: {e}"))?;
        let leaf = chain.first().ok_or("no certificate found")?;
        let (_, leaf) = x509_parser::parse_x509_certificate(leaf)
            .map_err(|e| format!("invalid certificate: {e}"))?;

        let extension = leaf.subject_alternative_name().map_err(|e| e.to_string())?;
        let mut names = Vec::new();
        for name in extension.iter().flat_map(|extension| &extension.value.general_names) {
            if let GeneralName::DNSName(name) = name {
                names.push(name.to_ascii_lowercase());
            }
        }

        let key = PrivateKeyDer::from_pem_slice(pem).map_err(|_| "no private key found")?;
        let key = CertifiedKey::from_der(chain.clone(), key, &crate::provider());

        Ok(SiteCertificate {
            key: key.map_err(|e| e.to_string())?,
            names,
            issuer: leaf.issuer().to_string(),
            not_before: leaf.validity().not_before.timestamp(),
            not_after: leaf.validity().not_after.timestamp(),
        })
    }
}
