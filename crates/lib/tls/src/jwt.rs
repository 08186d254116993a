//! JSON Web Token signatures (RFC 7518), with keys loaded from files.

use crate::config::parse_certificates;
use crate::provider::{P521_SCALAR_BYTES, load_signing_key as any_key, provider};
use ring::hmac;
use rustls::SignatureScheme;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{PrivateKeyDer, SubjectPublicKeyInfoDer};
use rustls::sign::SigningKey;
use std::path::Path;
use std::sync::Arc;
use x509_parser::prelude::{FromDer, X509Certificate};
use x509_parser::x509::SubjectPublicKeyInfo;

/// The asymmetric algorithms, each with the byte size of its ECDSA scalars, or 0 if it is not
/// ECDSA.
const ALGORITHMS: [(&str, SignatureScheme, usize); 10] = [
    ("RS256", SignatureScheme::RSA_PKCS1_SHA256, 0),
    ("RS384", SignatureScheme::RSA_PKCS1_SHA384, 0),
    ("RS512", SignatureScheme::RSA_PKCS1_SHA512, 0),
    ("PS256", SignatureScheme::RSA_PSS_SHA256, 0),
    ("PS384", SignatureScheme::RSA_PSS_SHA384, 0),
    ("PS512", SignatureScheme::RSA_PSS_SHA512, 0),
    ("ES256", SignatureScheme::ECDSA_NISTP256_SHA256, 32),
    ("ES384", SignatureScheme::ECDSA_NISTP384_SHA384, 48),
    ("ES512", SignatureScheme::ECDSA_NISTP521_SHA512, P521_SCALAR_BYTES),
    ("EdDSA", SignatureScheme::ED25519, 0),
];

/// A key that signs and verifies tokens.
pub struct JwtSigner {
    algorithm: &'static str,
    key: Key,
}

enum Key {
    Secret(hmac::Key),
    Pair {
        scheme: SignatureScheme,
        scalar_bytes: usize,
        /// `None` for a verification-only key.
        private: Option<Arc<dyn SigningKey>>,
        public: Vec<u8>,
    },
}

impl JwtSigner {
    /// Loads the keys for an RFC 7518 algorithm. The files are PEM, except that `HS...` uses the
    /// raw private file as its secret. The error says what is missing or invalid.
    pub fn open(
        method: &str,
        public: Option<&Path>,
        private: Option<&Path>,
    ) -> Result<JwtSigner, String> {
        let read = |path: &Path| {
            std::fs::read(path).map_err(|e| format!("cannot read {}: {e}", path.display()))
        };
        let hmac_algorithms = [
            ("HS256", hmac::HMAC_SHA256),
            ("HS384", hmac::HMAC_SHA384),
            ("HS512", hmac::HMAC_SHA512),
        ];
        if let Some((method, algorithm)) =
            hmac_algorithms.into_iter().find(|(name, _)| *name == method)
        {
            let hmac_algorithms = read(
                private.ok_or("this signing method requires the option priv-key, the path of a file that contains the secret")?,
            )?;
            if hmac_algorithms.is_empty() {
                return Err("the priv-key file is empty".into());
            }
            return Ok(JwtSigner {
                algorithm: method,
                key: Key::Secret(hmac::Key::new(algorithm, &hmac_algorithms)),
            });
        }
        let Some((method, scheme, scalar_bytes)) = ALGORITHMS.into_iter().find(|m| m.0 == method)
        else {
            let supported: Vec<_> = ALGORITHMS.iter().map(|m| m.0).collect();
            let supported = supported.join(", ");
            return Err(format!(
                "unknown signing method {method:?}: expected HS256, HS384, HS512, {supported}"
            ));
        };
        let private_key = private
            .map(|path| load_private_key(path, &crate::pem::read(path)?, scheme))
            .transpose()?;
        let derived_public = private_key
            .as_ref()
            .and_then(|key| key.public_key())
            .and_then(|key| public_key_bits(&key));
        let configured_public =
            public.map(|path| public_key(path, &crate::pem::read(path)?)).transpose()?;
        let public = match (configured_public, derived_public) {
            (Some(configured_public), Some(derived)) if configured_public != derived => {
                return Err("pub-key does not match priv-key".into());
            }
            (configured_public, derived) => configured_public
                .or(derived)
                .ok_or("this signing method requires priv-key, or pub-key for verification only")?,
        };
        Ok(JwtSigner {
            algorithm: method,
            key: Key::Pair { scheme, scalar_bytes, private: private_key, public },
        })
    }

    /// Returns the algorithm's name.
    pub fn algorithm(&self) -> &'static str {
        self.algorithm
    }

    /// Signs a message. Returns `None` without a private key.
    pub fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        match &self.key {
            Key::Secret(key) => Some(hmac::sign(key, message).as_ref().to_vec()),
            Key::Pair { scheme, scalar_bytes, private, .. } => {
                let signature = private.as_ref()?.choose_scheme(&[*scheme])?.sign(message).ok()?;
                if *scalar_bytes == 0 {
                    Some(signature)
                } else {
                    der_to_fixed(&signature, *scalar_bytes)
                }
            }
        }
    }

    /// Returns whether `signature` is valid for `message`.
    pub fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        let (scheme, scalar_bytes, public) = match &self.key {
            Key::Secret(key) => return hmac::verify(key, message, signature).is_ok(),
            Key::Pair { scheme, scalar_bytes, public, .. } => (scheme, *scalar_bytes, public),
        };
        let algorithms_by_scheme = provider().signature_verification_algorithms.mapping;
        let signature = if scalar_bytes == 0 {
            signature.to_vec()
        } else {
            fixed_to_der(signature, scalar_bytes)
        };
        let algorithms = algorithms_by_scheme
            .iter()
            .filter(|(s, _)| s == scheme)
            .flat_map(|(_, supported)| *supported);
        algorithms.into_iter().any(|a| a.verify_signature(public, message, &signature).is_ok())
    }
}

fn load_private_key(
    path: &Path,
    pem: &[u8],
    scheme: SignatureScheme,
) -> Result<Arc<dyn SigningKey>, String> {
    let invalid_key = |e: &dyn std::fmt::Display| {
        format!("{} has no key for this signing method: {e}", path.display())
    };
    let key = PrivateKeyDer::from_pem_slice(pem).map_err(|e| invalid_key(&e))?;
    let key = any_key(&key).map_err(|e| invalid_key(&e))?;
    match key.choose_scheme(&[scheme]) {
        Some(_) => Ok(key),
        None => Err(invalid_key(&"wrong key type")),
    }
}

fn public_key_bits(info: &SubjectPublicKeyInfoDer<'_>) -> Option<Vec<u8>> {
    let (_, info) = SubjectPublicKeyInfo::from_der(info).ok()?;
    Some(info.subject_public_key.data.to_vec())
}

/// Extracts the public key from a PEM public key or certificate.
fn public_key(path: &Path, pem: &[u8]) -> Result<Vec<u8>, String> {
    if let Ok(info) = SubjectPublicKeyInfoDer::from_pem_slice(pem) {
        return public_key_bits(&info)
            .ok_or_else(|| format!("{} has no public key", path.display()));
    }
    let certificates = parse_certificates(pem).map_err(|e| format!("{}: {e}", path.display()))?;
    let leaf = certificates.first().and_then(|leaf| X509Certificate::from_der(leaf).ok());
    let leaf = leaf.ok_or_else(|| format!("{} has no public key", path.display()))?.1;
    Ok(leaf.public_key().subject_public_key.data.to_vec())
}

/// Converts a DER ECDSA signature to two scalars of `scalar_bytes` bytes each. A DER length here is one
/// byte, or 0x81 and one byte.
fn der_to_fixed(der: &[u8], scalar_bytes: usize) -> Option<Vec<u8>> {
    let mut rest = der.get(if der.get(1) == Some(&0x81) { 3 } else { 2 }..)?;
    let mut out = Vec::with_capacity(2 * scalar_bytes);
    for _ in 0..2 {
        let (value, behind) = rest.get(2..)?.split_at_checked(usize::from(*rest.get(1)?))?;
        let value = &value[value.len().saturating_sub(scalar_bytes)..];
        out.resize(out.len() + scalar_bytes - value.len(), 0);
        out.extend_from_slice(value);
        rest = behind;
    }
    Some(out)
}

/// Converts a fixed-size ECDSA signature to DER. Returns an empty vector if the length is wrong.
fn fixed_to_der(signature: &[u8], scalar_bytes: usize) -> Vec<u8> {
    if signature.len() != 2 * scalar_bytes {
        return Vec::new();
    }
    let mut body = Vec::new();
    for value in signature.chunks(scalar_bytes) {
        let zeros = value.iter().take_while(|byte| **byte == 0).count().min(scalar_bytes - 1);
        let value = &value[zeros..];
        let sign_padding = usize::from(value[0] >= 0x80);
        body.extend([2, (value.len() + sign_padding) as u8]);
        body.resize(body.len() + sign_padding, 0);
        body.extend_from_slice(value);
    }
    // Lengths of 128 and above use DER's long form.
    let length = [0x81, body.len() as u8];
    let length = if body.len() < 128 { &length[1..] } else { &length[..] };
    [&[0x30], length, &body[..]].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pem(name: &str) -> std::path::PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../../monitoring/monitor/tests/it/tls")
            .join(name)
    }

    #[test]
    fn signatures_verify_only_for_signed_message() {
        let cert = pem("server.pem");
        let key = pem("server.key");
        let pair = JwtSigner::open("ES256", Some(&cert), Some(&key)).unwrap();
        let public = JwtSigner::open("ES256", Some(&cert), None).expect("the key files are valid");
        let secret = JwtSigner::open("HS512", None, Some(&key)).expect("any file will do");
        for _ in 0..50 {
            let signature = pair.sign(b"message").unwrap();
            assert_eq!(signature.len(), 64);
            assert!(public.verify(b"message", &signature) && !public.verify(b"x", &signature));
        }
        assert!(public.sign(b"message").is_none() && !public.verify(b"message", b"short"));
        let signature = secret.sign(b"message").unwrap();
        assert!(secret.verify(b"message", &signature) && !secret.verify(b"m", &signature));
    }

    #[test]
    fn p521_key_signs_and_verifies() {
        let fixture =
            |name: &str| Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/openssl").join(name);
        let cert = fixture("node.pem");
        let key = fixture("node.key");
        let pair = JwtSigner::open("ES512", Some(&cert), Some(&key)).expect("a pair on P-521");
        for _ in 0..50 {
            let signature = pair.sign(b"message").unwrap();
            assert_eq!(signature.len(), 2 * P521_SCALAR_BYTES);
            assert!(pair.verify(b"message", &signature) && !pair.verify(b"x", &signature));
        }
    }

    #[test]
    fn signatures_round_trip_through_der() {
        for byte in [0, 0xff, 1, 0x80] {
            for scalar_bytes in [32, 48, P521_SCALAR_BYTES] {
                let signature = vec![byte; 2 * scalar_bytes];
                assert_eq!(
                    der_to_fixed(&fixed_to_der(&signature, scalar_bytes), scalar_bytes).unwrap(),
                    signature
                );
            }
        }
        assert_eq!(der_to_fixed(b"", 32), None);
        assert_eq!(der_to_fixed(&[0x30, 3, 2, 200, 1], 32), None);
    }

    #[test]
    fn signer_configuration_errors_name_the_problem() {
        let refused = |method: &str, public: Option<&Path>, private: Option<&Path>| {
            JwtSigner::open(method, public, private).err().unwrap()
        };
        let cert = pem("server.pem");
        let key = pem("server.key");
        let other = pem("client.pem");
        assert!(refused("none", None, None).contains("unknown signing method \"none\""));
        assert!(refused("ES256", None, None).contains("priv-key"));
        assert!(refused("HS256", Some(&cert), None).contains("priv-key"));
        assert!(refused("RS256", None, Some(&key)).contains("wrong key type"));
        assert!(refused("ES256", Some(&other), Some(&key)).contains("does not match"));
    }
}
