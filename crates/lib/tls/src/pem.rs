//! Reads PEM files regardless of their text encoding.

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, InconsistentKeys};
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use x509_parser::prelude::{FromDer, X509Certificate};

/// Converts text to UTF-8 without a byte-order mark. Binary content is returned unchanged, for the
/// parser to report.
pub(crate) fn decode(bytes: Vec<u8>) -> Vec<u8> {
    synod_formats::decode_text(&bytes).map_or(bytes, String::into_bytes)
}

pub(crate) fn read(path: &Path) -> Result<Vec<u8>, String> {
    read_file(path).map(decode).map_err(|e| format!("cannot read {}: {e}", path.display()))
}

/// Parses a private key. The error message is meant to follow the file name.
pub(crate) fn parse_private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    PrivateKeyDer::from_pem_slice(pem).map_err(|_| {
        let encrypted = String::from_utf8_lossy(pem).contains("ENCRYPTED");
        if encrypted {
            "the key is password-protected; decrypt it with `openssl pkey -in FILE -out NEW`"
        } else {
            "no PEM private key found"
        }
        .into()
    })
}

/// Pairs a certificate chain with its key and checks that they match. rustls's own check uses
/// webpki, which rejects X.509 version 1.
pub fn certified_key(
    chain: Vec<CertificateDer<'static>>,
    private_key: &PrivateKeyDer<'_>,
) -> Result<Arc<SingleCertAndKey>, rustls::Error> {
    let key = crate::provider::load_signing_key(private_key)?;
    let leaf = chain.first().ok_or(rustls::Error::NoCertificatesPresented)?;
    let (_, parsed_cert) =
        X509Certificate::from_der(leaf).map_err(|_| CertificateError::BadEncoding)?;
    if key.public_key().is_some_and(|public| *public != *parsed_cert.public_key().raw) {
        return Err(InconsistentKeys::KeyMismatch.into());
    }
    Ok(Arc::new(CertifiedKey::new(chain, key).into()))
}

/// Explains why a certificate and a key cannot be used together.
pub(crate) fn explain_mismatch(e: &rustls::Error) -> &'static str {
    match e {
        rustls::Error::InconsistentKeys(_) => "the key belongs to another certificate",
        _ => "unsupported key type: use RSA, ECDSA or Ed25519",
    }
}

/// Reads a file from its beginning. On macOS, all who open `/dev/fd/N` share one offset, so a second
/// `std::fs::read` would find the file empty.
pub fn read_file(path: &Path) -> std::io::Result<Vec<u8>> {
    let mut file = std::fs::File::open(path)?;
    let mut bytes = Vec::new();
    let metadata = file.metadata()?;
    if path.starts_with("/dev/fd") && metadata.is_file() {
        bytes.resize(metadata.len() as usize, 0);
        file.read_exact_at(&mut bytes, 0)?;
    } else {
        file.read_to_end(&mut bytes)?;
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unusable_key_error_gives_the_reason() {
        let encrypted =
            "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAA==\n-----END ENCRYPTED PRIVATE KEY-----\n";
        let error_of = |pem: &str| parse_private_key(pem.as_bytes()).expect_err("no key");
        assert!(error_of(encrypted).contains("password-protected"), "{}", error_of(encrypted));
        assert!(error_of("hello").contains("no PEM private key"), "{}", error_of("hello"));
        let pair =
            |name: &str| crate::self_signed(vec![name.into()], std::time::Duration::from_secs(60));
        let a = pair("a").unwrap();
        let b = pair("b").unwrap();
        let identity = Some((a.cert.as_bytes(), b.key.as_bytes()));
        let error = crate::client::config(a.cert.as_bytes(), identity).expect_err("no pair");
        assert!(error.ends_with("the key belongs to another certificate"), "{error}");
    }
    use crate::config::parse_certificates;

    #[test]
    fn certificate_with_bom_crlf_or_utf16_is_read() {
        let key = rcgen::KeyPair::generate().unwrap();
        let cert = rcgen::CertificateParams::default().self_signed(&key).unwrap();
        let pem = cert.pem();
        let utf16 = [0xfeff].into_iter().chain(pem.encode_utf16()).flat_map(u16::to_le_bytes);
        let file = tempfile::NamedTempFile::new().unwrap();
        for saved in [
            pem.clone().into_bytes(),
            format!("\u{feff}{pem}").into_bytes(),
            pem.replace('\n', "\r\n").into_bytes(),
            utf16.collect(),
        ] {
            std::fs::write(file.path(), saved).unwrap();
            let found = parse_certificates(&read(file.path()).unwrap()).unwrap();
            assert_eq!(&found[..], [cert.der().clone()]);
        }
    }
}
