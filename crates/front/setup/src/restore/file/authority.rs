//! Finds damage in a cluster file that no checksum covers. A node would start with a damaged certificate,
//! but nobody could connect to it.

use ring::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use synod_tls::PublicKey;
use x509_parser::pem::parse_x509_pem;

/// Returns the public key of a certificate that this key has signed.
fn self_signed_key(pem: &str) -> Option<Vec<u8>> {
    let (_, block) = parse_x509_pem(pem.as_bytes()).ok()?;
    let certificate = block.parse_x509().ok()?;
    let key = certificate.public_key().subject_public_key.data.to_vec();
    let signature = &certificate.signature_value;

    let verifier = UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, &key);
    let is_signed = verifier.verify(certificate.tbs_certificate.as_ref(), &signature.data).is_ok()
        && certificate.signature_algorithm == certificate.tbs_certificate.signature
        && signature.unused_bits == 0;
    is_signed.then_some(key)
}

/// Returns whether each certificate has a valid signature, and the first private key belongs to one.
pub fn is_intact(cluster_file: &str) -> bool {
    let certificates = synod_tls::fingerprints(cluster_file);
    let keys: Option<Vec<Vec<u8>>> = certificates
        .iter()
        .map(|(_, text)| self_signed_key(&text[text.find("-----BEGIN CERTIFICATE")?..]))
        .collect();

    let start = cluster_file.find("-----BEGIN PRIVATE KEY");
    let own = start.and_then(|start| PublicKey::from_private_key(&cluster_file[start..]).ok());
    keys.zip(own).is_some_and(|(keys, own)| keys.iter().any(|key| key == own.as_bytes()))
}
