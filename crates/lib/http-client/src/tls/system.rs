//! Defers reading the system's CAs. That parses hundreds of files, and most clients never use TLS.

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use std::sync::{Arc, OnceLock};

/// The standard verifier, which is created when a server first shows a certificate.
#[derive(Debug)]
pub(super) struct SystemVerifier {
    extra: RootCertStore,
    provider: Arc<CryptoProvider>,
    /// `None` if there is no CA at all.
    verifier: OnceLock<Option<Arc<WebPkiServerVerifier>>>,
}

impl SystemVerifier {
    /// Trusts the `extra` CAs beside those of the system.
    pub fn new(extra: RootCertStore, provider: Arc<CryptoProvider>) -> SystemVerifier {
        SystemVerifier { extra, provider, verifier: OnceLock::new() }
    }

    fn verifier(&self) -> Result<&WebPkiServerVerifier, Error> {
        let verifier = self.verifier.get_or_init(|| {
            let mut roots = self.extra.clone();
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);

            let provider = self.provider.clone();
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build().ok()
        });
        verifier.as_deref().ok_or_else(|| CertificateError::UnknownIssuer.into())
    }
}

impl ServerCertVerifier for SystemVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verifier()?.verify_server_cert(certificate, intermediates, name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier()?.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier()?.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
