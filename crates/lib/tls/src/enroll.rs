//! Enrollment: certificates for keys generated on another machine, and the first connection to a
//! cluster.

use crate::client::ClientTls;
use crate::config::parse_certificates;
use crate::insecure::InsecureVerifier;
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm};
use ring::digest::{SHA256, digest};
use rustls::ClientConfig;
use std::sync::Arc;

/// The length of an uncompressed P-256 point, and its first byte.
const POINT_BYTES: usize = 65;
const UNCOMPRESSED: u8 = 4;
const END_OF_CERTIFICATE: &str = "-----END CERTIFICATE-----";

/// A P-256 public key.
pub struct PublicKey(Vec<u8>);

impl PublicKey {
    /// Reads an uncompressed point.
    pub fn from_bytes(point: Vec<u8>) -> Option<PublicKey> {
        (point.len() == POINT_BYTES && point[0] == UNCOMPRESSED).then_some(PublicKey(point))
    }

    /// Returns the public half of a private key (PEM) from [`generate_key`].
    pub fn from_private_key(private_key: &str) -> Result<PublicKey, String> {
        let pair = KeyPair::from_pem(private_key).map_err(|e| e.to_string())?;
        PublicKey::from_bytes(pair.der_bytes().to_vec()).ok_or_else(|| "not a P-256 key".into())
    }

    /// Returns the uncompressed point.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

/// Generates a private key, as PEM.
pub fn generate_key() -> Result<String, String> {
    let pair = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(|e| e.to_string())?;
    Ok(pair.serialize_pem())
}

/// Splits PEM text into certificates, and returns the SHA-256 hash and the PEM text of each.
pub fn fingerprints(pem: &str) -> Vec<(Vec<u8>, &str)> {
    let hash = |part: &str| match &parse_certificates(part.as_bytes()).ok()?[..] {
        [only] => Some(digest(&SHA256, only.as_ref()).as_ref().to_vec()),
        _ => None,
    };
    pem.split_inclusive(END_OF_CERTIFICATE).filter_map(|part| Some((hash(part)?, part))).collect()
}

impl ClientTls {
    /// Accepts any server. Use it only to fetch public data that is verified in another way.
    pub fn unverified() -> Result<ClientTls, String> {
        ClientTls::with_builder(Vec::new(), || {
            let provider = Arc::new(crate::provider::provider());
            Ok(ClientConfig::builder_with_provider(provider.clone())
                .with_safe_default_protocol_versions()
                .map_err(|e| e.to_string())?
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(InsecureVerifier(provider)))
                .with_no_client_auth())
        })
    }

    /// Trusts the servers that are signed by the CA in this PEM text.
    pub fn trusting(ca: String) -> Result<ClientTls, String> {
        ClientTls::with_builder(Vec::new(), move || crate::client::config(ca.as_bytes(), None))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ClusterCa;

    #[test]
    fn each_ca_in_a_bundle_has_its_own_fingerprint() {
        let [old, new] = [(); 2].map(|()| ClusterCa::generate().unwrap());
        let bundle = format!("{old}{new}");
        let digests = fingerprints(&bundle);
        assert_eq!(digests.len(), 2);
        assert_ne!(digests[0].0, digests[1].0);
        assert_eq!(fingerprints(digests[1].1)[0].0, fingerprints(&new)[0].0);
        assert!(fingerprints("no certificate").is_empty());
    }

    #[test]
    fn public_key_must_be_a_point() {
        let key = PublicKey::from_private_key(&generate_key().unwrap()).unwrap();
        assert!(PublicKey::from_bytes(key.as_bytes().to_vec()).is_some());
        assert!(PublicKey::from_bytes(key.as_bytes()[1..].to_vec()).is_none());
    }
}
