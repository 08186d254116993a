//! The cluster's built-in certificate authority (CA). Every node has its certificate and key in one
//! file.

use crate::client::ClientTls;
use crate::enroll::PublicKey;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SerialNumber,
};
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use std::fmt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

/// The common name in member certificates. No user has this name, and only certificates with this
/// name can act as members.
pub const MEMBER_COMMON_NAME: &str = "synod member";
const CA_COMMON_NAME: &str = "synod cluster";
/// The common name in self-signed certificates.
const SELF_SIGNED_NAME: &str = "synod node";
const DAY: Duration = Duration::from_secs(24 * 3_600);
/// The lifetime of the CA certificate.
const CA_LIFETIME: Duration = Duration::from_secs(3_650 * 24 * 3_600);
/// The backdating of a certificate's validity, to tolerate clock skew.
const BACKDATE: Duration = Duration::from_secs(3_600);
/// The lifetime of a client program's certificate, which is reissued on each run.
const CLIENT_LIFETIME: Duration = DAY;

/// The cluster's certificate authority.
pub struct ClusterCa {
    issuer: Issuer<'static, KeyPair>,
    /// The CA certificate, as PEM.
    cert_pem: String,
}

impl fmt::Debug for ClusterCa {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Authority")
    }
}

/// A certificate and its private key, as PEM.
pub struct CertPair {
    /// The certificate.
    pub cert: String,
    /// The private key, which must be kept secret.
    pub key: String,
}

fn describe_error(e: rcgen::Error) -> String {
    format!("making a certificate: {e}")
}

fn params(name: &str, hosts: Vec<String>, lifetime: Duration) -> Result<CertificateParams, String> {
    let mut params = CertificateParams::new(hosts).map_err(describe_error)?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    let now = SystemTime::now();
    params.not_before = (now - BACKDATE).into();
    params.not_after = (now + lifetime).into();
    Ok(params)
}

/// Creates a self-signed server and client certificate for these hosts.
pub fn self_signed(hosts: Vec<String>, lifetime: Duration) -> Result<CertPair, String> {
    let mut params = params(SELF_SIGNED_NAME, hosts, lifetime)?;
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(describe_error)?;
    let cert = params.self_signed(&key).map_err(describe_error)?;
    Ok(CertPair { cert: cert.pem(), key: key.serialize_pem() })
}

fn ca_params() -> Result<CertificateParams, String> {
    let mut params = params(CA_COMMON_NAME, Vec::new(), CA_LIFETIME)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

impl ClusterCa {
    /// Generates a new CA and returns the contents of its cluster file.
    pub fn generate() -> Result<String, String> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(describe_error)?;
        let ca_cert = ca_params()?.self_signed(&key).map_err(describe_error)?;
        Ok(format!("{}{}", ca_cert.pem(), key.serialize_pem()))
    }

    /// Loads the CA from a cluster file. The error describes what is wrong with the file.
    pub fn open(path: &Path) -> Result<ClusterCa, String> {
        let display_path = path.display();
        let read = || Ok((std::fs::metadata(path)?.permissions().mode(), std::fs::read(path)?));
        let (mode, pem) = read().map_err(|e: std::io::Error| match e.kind() {
            std::io::ErrorKind::PermissionDenied => {
                format!("cannot read {display_path}: {e}; check the file's owner and permissions")
            }
            _ => format!(
                "cannot read {display_path}: {e}; create a cluster file with \
                 `synod admin cluster-file {display_path}`, and copy it to every node"
            ),
        })?;
        if mode & 0o007 != 0 {
            return Err(format!(
                "{display_path} is world-readable: run `chmod 600 {display_path}`"
            ));
        }
        let pem = crate::pem::decode(pem);
        let invalid_file =
            |e: &dyn fmt::Display| format!("{display_path} is not a cluster file: {e}");
        // Keep only the certificate blocks.
        let cert_pem = String::from_utf8_lossy(&pem);
        let cert_pem: String = cert_pem
            .split_inclusive("-----END CERTIFICATE-----")
            .filter_map(|part| {
                Some(format!("{}\n", &part[part.find("-----BEGIN CERTIFICATE-----")?..]))
            })
            .collect();
        if cert_pem.is_empty() {
            return Err(invalid_file(&"no certificate found"));
        }
        let key = PrivateKeyDer::from_pem_slice(&pem).map_err(|e| invalid_file(&e))?;
        let key = KeyPair::try_from(&key).map_err(|e| invalid_file(&e))?;
        Ok(ClusterCa { issuer: Issuer::new(ca_params()?, key), cert_pem })
    }

    /// Returns the CA certificate, as PEM.
    pub fn pem(&self) -> String {
        self.cert_pem.clone()
    }

    /// Issues a client certificate for a user or member, valid for `lifetime`. With `hosts`, it is also
    /// a server certificate for them.
    pub fn issue(
        &self,
        name: &str,
        hosts: Vec<String>,
        lifetime: Duration,
    ) -> Result<CertPair, String> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(describe_error)?;
        let cert = self.sign(name, hosts, lifetime, SystemTime::now(), &key)?;
        Ok(CertPair { cert, key: key.serialize_pem() })
    }

    /// Like [`ClusterCa::issue`], but for an existing public key whose private key stays elsewhere.
    /// Deleting the user after `issued` invalidates the certificate. Returns PEM.
    pub fn certify(
        &self,
        name: &str,
        hosts: Vec<String>,
        lifetime: Duration,
        issued: SystemTime,
        key: &PublicKey,
    ) -> Result<String, String> {
        self.sign(name, hosts, lifetime, issued, key)
    }

    fn sign(
        &self,
        name: &str,
        hosts: Vec<String>,
        lifetime: Duration,
        issued: SystemTime,
        key: &impl PublicKeyData,
    ) -> Result<String, String> {
        let is_server = !hosts.is_empty();
        let mut params = params(name, hosts, lifetime)?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if is_server {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let serial = crate::serial::generate(issued)?;
        params.serial_number = Some(SerialNumber::from_slice(&serial));
        params.use_authority_key_identifier_extension = true;
        Ok(params.signed_by(key, &self.issuer).map_err(describe_error)?.pem())
    }

    /// Returns a client configuration that authenticates as `user`, with certificates issued by the
    /// CA in `file`.
    pub fn client_tls(file: &Path, user: &str) -> Result<ClientTls, String> {
        let file = file.to_owned();
        let user = user.to_owned();
        ClientTls::with_builder(vec![file.clone()], move || {
            let authority = ClusterCa::open(&file)?;
            let CertPair { cert, key } = authority.issue(&user, Vec::new(), CLIENT_LIFETIME)?;
            let client_cert = Some((cert.as_bytes(), key.as_bytes()));
            crate::client::config(authority.pem().as_bytes(), client_cert)
        })
    }
}
