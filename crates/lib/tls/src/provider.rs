//! The crypto provider for all connections and tokens: ring, plus P-521 keys, which ring lacks but
//! other programs use.

use p521::ecdsa::signature::Signer as _;
use p521::ecdsa::signature::hazmat::PrehashVerifier;
use p521::ecdsa::{Signature, SigningKey as OwnKey, VerifyingKey};
use p521::pkcs8::{DecodePrivateKey, EncodePublicKey};
use ring::digest;
use rustls::crypto::ring::{default_provider, sign::any_supported_type};
use rustls::crypto::{CryptoProvider, KeyProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{
    AlgorithmIdentifier, InvalidSignature, PrivateKeyDer, SignatureVerificationAlgorithm,
    SubjectPublicKeyInfoDer, alg_id,
};
use rustls::sign::{Signer, SigningKey};
use rustls::{Error, SignatureAlgorithm, SignatureScheme};
use std::fmt;
use std::sync::{Arc, LazyLock};

/// The size of a P-521 scalar, in bytes.
pub(crate) const P521_SCALAR_BYTES: usize = 66;
const SCHEME: SignatureScheme = SignatureScheme::ECDSA_NISTP521_SHA512;

/// All supported verification algorithms, built once and leaked.
static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> = LazyLock::new(|| {
    let ring = default_provider().signature_verification_algorithms;
    let algorithms = ring.all.iter().copied().chain(P521_VERIFIERS);
    let p521_algorithms: &'static [&'static dyn SignatureVerificationAlgorithm] =
        &[P521_VERIFIERS[2]];
    let mapping = ring.mapping.iter().copied().chain([(SCHEME, p521_algorithms)]);
    WebPkiSupportedAlgorithms {
        all: Vec::leak(algorithms.collect()),
        mapping: Vec::leak(mapping.collect()),
    }
});

/// Returns ring's crypto provider, extended with P-521.
pub fn provider() -> CryptoProvider {
    CryptoProvider {
        signature_verification_algorithms: *ALGORITHMS,
        key_provider: &KeyLoader,
        ..default_provider()
    }
}

/// ECDSA verification on P-521 with a given hash.
struct P521Verifier {
    hash: &'static digest::Algorithm,
    id: AlgorithmIdentifier,
}

const P521_VERIFIERS: [&dyn SignatureVerificationAlgorithm; 3] = [
    &P521Verifier { hash: &digest::SHA256, id: alg_id::ECDSA_SHA256 },
    &P521Verifier { hash: &digest::SHA384, id: alg_id::ECDSA_SHA384 },
    &P521Verifier { hash: &digest::SHA512, id: alg_id::ECDSA_SHA512 },
];

impl fmt::Debug for P521Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "P-521 with {:?}", self.hash)
    }
}

impl SignatureVerificationAlgorithm for P521Verifier {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let key = VerifyingKey::from_sec1_bytes(public_key).map_err(|_| InvalidSignature)?;
        let signature = Signature::from_der(signature).map_err(|_| InvalidSignature)?;
        // Left-pad the hash to the scalar size, because the `p521` crate rejects short ones.
        let mut hash = [0; P521_SCALAR_BYTES];
        let message_hash = digest::digest(self.hash, message);
        hash[P521_SCALAR_BYTES - message_hash.as_ref().len()..]
            .copy_from_slice(message_hash.as_ref());
        key.verify_prehash(&hash, &signature).map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        alg_id::ECDSA_P521
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.id
    }
}

#[derive(Debug)]
struct KeyLoader;

impl KeyProvider for KeyLoader {
    fn load_private_key(&self, key: PrivateKeyDer<'static>) -> Result<Arc<dyn SigningKey>, Error> {
        load_signing_key(&key)
    }
}

/// Loads a private key of any supported type.
pub(crate) fn load_signing_key(key: &PrivateKeyDer<'_>) -> Result<Arc<dyn SigningKey>, Error> {
    any_supported_type(key).or_else(|unknown| {
        let secret = match key {
            PrivateKeyDer::Pkcs8(key) => {
                p521::SecretKey::from_pkcs8_der(key.secret_pkcs8_der()).ok()
            }
            PrivateKeyDer::Sec1(key) => p521::SecretKey::from_sec1_der(key.secret_sec1_der()).ok(),
            _ => None,
        };
        let secret = secret.ok_or(unknown)?;
        let public = secret.public_key().to_public_key_der();
        let public = public.map_err(|e| Error::General(e.to_string()))?.into_vec();
        let signing_key =
            OwnKey::from_slice(&secret.to_bytes()).map_err(|e| Error::General(e.to_string()))?;
        Ok(Arc::new(P521Key { private: signing_key.into(), public }) as Arc<dyn SigningKey>)
    })
}

/// A P-521 key pair.
#[derive(Clone)]
struct P521Key {
    private: Arc<OwnKey>,
    public: Vec<u8>,
}

impl fmt::Debug for P521Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a key on P-521")
    }
}

impl SigningKey for P521Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered.contains(&SCHEME).then(|| Box::new(self.clone()) as Box<dyn Signer>)
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(SubjectPublicKeyInfoDer::from(&self.public[..]))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for P521Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature: Signature = self
            .private
            .try_sign(message)
            .map_err(|_| Error::General("signing with a key on P-521 failed".into()))?;
        Ok(signature.to_der().as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        SCHEME
    }
}
