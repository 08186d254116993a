//! Accepts two kinds of certificate that Go programs such as etcd trust but webpki rejects: a
//! certificate that is itself a trust anchor, even if it is marked as a CA, and an X.509 version 1
//! certificate, which `openssl x509 -req` creates without an extensions file.
//!
//! **Invariant**: webpki runs first. The fallback accepts a certificate only within its validity
//! period, and only if it is byte-identical to one in the CA file or signed by one of them.

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};
use std::sync::Arc;
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};

/// The trust anchors and the supported signature algorithms.
#[derive(Debug, Clone)]
struct TrustAnchors {
    certificates: Arc<[CertificateDer<'static>]>,
    algorithms: WebPkiSupportedAlgorithms,
}

/// The purpose for which a certificate is presented.
#[derive(Clone, Copy)]
enum Purpose {
    Client,
    Server,
}

fn parse_x509<'a>(certificate: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    X509Certificate::from_der(certificate).ok().map(|(_, read)| read)
}

/// Returns whether `now` is within the certificate's validity period.
fn is_valid_at(certificate: &X509Certificate<'_>, now: UnixTime) -> bool {
    let validity = certificate.validity();
    let now = now.as_secs() as i64;
    (validity.not_before.timestamp()..=validity.not_after.timestamp()).contains(&now)
}

/// Checks the extended key usage. A certificate without that extension is valid for any purpose.
fn allows_purpose(certificate: &X509Certificate<'_>, purpose: Purpose) -> bool {
    let Ok(usage) = certificate.extended_key_usage() else { return false };
    usage.map(|usage| usage.value).is_none_or(|usage| {
        usage.any
            || matches!(purpose, Purpose::Client) && usage.client_auth
            || matches!(purpose, Purpose::Server) && usage.server_auth
    })
}

impl TrustAnchors {
    fn has_signed(&self, leaf: &X509Certificate<'_>, authority: &X509Certificate<'_>) -> bool {
        let method = leaf.signature_algorithm.algorithm.as_bytes();
        // Compare the OID, skipping its DER tag and length.
        let matches_method = |id: &[u8]| id.get(2..).is_some_and(|id| id.starts_with(method));
        let key = &authority.public_key().subject_public_key.data;
        let signed_bytes = leaf.tbs_certificate.as_ref();
        let mut methods =
            self.algorithms.all.iter().filter(|m| matches_method(m.signature_alg_id().as_ref()));
        leaf.issuer().as_raw() == authority.subject().as_raw()
            && methods
                .any(|m| m.verify_signature(key, signed_bytes, &leaf.signature_value.data).is_ok())
    }

    /// Returns whether the fallback accepts a certificate that webpki rejected.
    fn accepts(&self, leaf: &CertificateDer<'_>, purpose: Purpose, now: UnixTime) -> bool {
        let Some(parsed_leaf) =
            parse_x509(leaf).filter(|leaf| is_valid_at(leaf, now) && allows_purpose(leaf, purpose))
        else {
            return false;
        };
        if self.certificates.iter().any(|trusted| trusted == leaf) {
            return true;
        }
        let is_valid_issuer = |authority: &X509Certificate<'_>| {
            let can_sign = authority.version() == X509Version::V1 || authority.is_ca();
            can_sign && is_valid_at(authority, now) && self.has_signed(&parsed_leaf, authority)
        };
        parsed_leaf.version() == X509Version::V1
            && self
                .certificates
                .iter()
                .filter_map(parse_x509)
                .any(|authority| is_valid_issuer(&authority))
    }

    /// Verifies a TLS 1.2 handshake signature with a certificate that webpki cannot parse.
    fn verify_12(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let leaf = parse_x509(leaf).ok_or(CertificateError::BadEncoding)?;
        let key = &leaf.public_key().subject_public_key.data;
        let methods = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        let mut methods = methods.flat_map(|(_, algorithms)| *algorithms);
        if methods.any(|m| m.verify_signature(key, message, signed.signature()).is_ok()) {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_13(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let leaf = parse_x509(leaf).ok_or(CertificateError::BadEncoding)?;
        let key = SubjectPublicKeyInfoDer::from(leaf.public_key().raw);
        verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
    }
}

macro_rules! signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let usual = self.webpki.verify_tls12_signature(message, cert, signed);
            usual.or_else(|_| self.trusted.verify_12(message, cert, signed))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let usual = self.webpki.verify_tls13_signature(message, cert, signed);
            usual.or_else(|_| self.trusted.verify_13(message, cert, signed))
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.webpki.supported_verify_schemes()
        }
    };
}

#[derive(Debug)]
struct ClientVerifier {
    webpki: Arc<dyn ClientCertVerifier>,
    trusted: TrustAnchors,
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.webpki.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.webpki.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.webpki.verify_client_cert(leaf, intermediates, now).or_else(|reason| {
            if self.trusted.accepts(leaf, Purpose::Client, now) {
                Ok(ClientCertVerified::assertion())
            } else {
                Err(reason)
            }
        })
    }

    signatures!();
}

#[derive(Debug)]
struct ServerVerifier {
    webpki: Arc<WebPkiServerVerifier>,
    trusted: TrustAnchors,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        status: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.webpki.verify_server_cert(leaf, intermediates, name, status, now).or_else(|reason| {
            if !self.trusted.accepts(leaf, Purpose::Server, now) {
                return Err(reason);
            }
            verify_server_name(&ParsedCertificate::try_from(leaf)?, name)?;
            Ok(ServerCertVerified::assertion())
        })
    }

    signatures!();
}

fn root_store(certificates: &[CertificateDer<'static>]) -> Result<Arc<RootCertStore>, String> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates {
        roots
            .add(certificate.clone())
            .map_err(|_| crate::config::DAMAGED_CERTIFICATE.to_owned())?;
    }
    Ok(Arc::new(roots))
}

/// Returns a verifier for client certificates from these CAs. With `optional`, it also accepts
/// clients without a certificate.
pub(crate) fn client_verifier(
    authorities: &[CertificateDer<'static>],
    optional: bool,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, String> {
    let webpki =
        WebPkiClientVerifier::builder_with_provider(root_store(authorities)?, provider.clone());
    let webpki = if optional { webpki.allow_unauthenticated() } else { webpki };
    let webpki = webpki.build().map_err(|e| e.to_string())?;
    Ok(Arc::new(ClientVerifier { webpki, trusted: trust_anchors(authorities, provider) }))
}

/// Returns a verifier for server certificates from these CAs.
pub fn server_verifier(
    authorities: &[CertificateDer<'static>],
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ServerCertVerifier>, String> {
    let webpki =
        WebPkiServerVerifier::builder_with_provider(root_store(authorities)?, provider.clone());
    let webpki = webpki.build().map_err(|e| e.to_string())?;
    Ok(Arc::new(ServerVerifier { webpki, trusted: trust_anchors(authorities, provider) }))
}

fn trust_anchors(
    authorities: &[CertificateDer<'static>],
    provider: &CryptoProvider,
) -> TrustAnchors {
    TrustAnchors {
        certificates: authorities.into(),
        algorithms: provider.signature_verification_algorithms,
    }
}
