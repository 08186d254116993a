//! TLS settings in which each end accepts exactly one Ed25519 key (RFC 7250).

use crate::keys::sign;
use rustls::client::AlwaysResolvesClientRawPublicKeys;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::ring::sign::any_eddsa_type;
use rustls::crypto::{CryptoProvider, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error,
    PeerIncompatible, ServerConfig, SignatureScheme,
};
use std::sync::{Arc, LazyLock};

/// The bytes before the seed in an Ed25519 key's PKCS #8 encoding (RFC 8410).
const PKCS8_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
/// The labels from which the two ends' key pairs are derived.
const CLIENT: &str = "client";
const SERVER: &str = "server";

static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| Arc::new(synod_tls::provider()));

fn key_pair(shared_key: &str, end: &str) -> Result<Arc<CertifiedKey>, Error> {
    let private = any_eddsa_type(&[PKCS8_PREFIX, sign(shared_key, end).as_ref()].concat().into())?;
    let public = private.public_key().ok_or(Error::NoCertificatesPresented)?.to_vec();
    Ok(Arc::new(CertifiedKey::new(vec![public.into()], private)))
}

pub(crate) fn client_config(shared_key: &str) -> Result<ClientConfig, Error> {
    let own = AlwaysResolvesClientRawPublicKeys::new(key_pair(shared_key, CLIENT)?);
    Ok(ClientConfig::builder_with_provider(PROVIDER.clone())
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(PinnedKey::of(shared_key, SERVER)?)
        .with_client_cert_resolver(Arc::new(own)))
}

/// The result has a session cache of its own, so a session ends with its key.
pub(crate) fn server_config(shared_key: &str) -> Result<ServerConfig, Error> {
    let own = AlwaysResolvesServerRawPublicKeys::new(key_pair(shared_key, SERVER)?);
    Ok(ServerConfig::builder_with_provider(PROVIDER.clone())
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(PinnedKey::of(shared_key, CLIENT)?)
        .with_cert_resolver(Arc::new(own)))
}

/// The public key of the other end.
#[derive(Debug)]
struct PinnedKey(SubjectPublicKeyInfoDer<'static>);

type Verified = Result<HandshakeSignatureValid, Error>;

impl PinnedKey {
    fn of(shared_key: &str, end: &str) -> Result<Arc<PinnedKey>, Error> {
        Ok(Arc::new(PinnedKey(key_pair(shared_key, end)?.end_entity_cert()?.to_vec().into())))
    }

    fn compare(&self, presented: &[u8]) -> Result<(), Error> {
        if *self.0 == *presented { Ok(()) } else { Err(CertificateError::UnknownIssuer.into()) }
    }

    fn verify(&self, message: &[u8], signed: &DigitallySignedStruct) -> Verified {
        let algorithms = &PROVIDER.signature_verification_algorithms;
        verify_tls13_signature_with_raw_key(message, &self.0, signed, algorithms)
    }
}

impl ServerCertVerifier for PinnedKey {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.compare(presented).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Verified {
        Err(PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        _: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Verified {
        self.verify(message, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

impl ClientCertVerifier for PinnedKey {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        presented: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.compare(presented).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Verified {
        Err(PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        _: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Verified {
        self.verify(message, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns the settings of a client that knows the relay's public key, but has another key pair.
    pub fn stranger(relays_key: &str) -> ClientConfig {
        let own = AlwaysResolvesClientRawPublicKeys::new(key_pair("other", CLIENT).unwrap());
        let mut config = client_config(relays_key).unwrap();
        config.client_auth_cert_resolver = Arc::new(own);
        config
    }
}
