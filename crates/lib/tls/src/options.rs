//! TLS options for listeners and peer connections.

use crate::provider::provider;
use rustls::crypto::CryptoProvider;
use rustls::version::{TLS12, TLS13};
use rustls::{SupportedCipherSuite, SupportedProtocolVersion};
use std::path::PathBuf;
use std::sync::Arc;

/// The certificate files (PEM) and the admission rules.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsOptions {
    /// This side's certificate, optionally followed by its CA chain.
    pub cert: PathBuf,
    /// The certificate's private key.
    pub key: PathBuf,
    /// The certificate and key for outgoing connections. Defaults to `cert` and `key`.
    pub outgoing: Option<(PathBuf, PathBuf)>,
    /// The trusted CAs. If empty, no certificate is trusted or requested.
    pub ca: PathBuf,
    /// The certificate revocation list, in PEM or DER, or empty for none.
    pub crl: PathBuf,
    /// The allowed common names. Empty allows all.
    pub names: Vec<String>,
    /// The allowed host names, of which a certificate must match one. Empty allows all.
    pub hosts: Vec<String>,
    /// The ALPN protocols, in order of preference.
    pub protocols: Vec<&'static str>,
    /// The cipher suites and protocol versions.
    pub cipher_policy: CipherPolicy,
    /// Whether to ignore the common name instead of treating it as a user name.
    pub ignore_common_name: bool,
    /// Whether to accept clients without a certificate, which then authenticate by password.
    pub client_cert_optional: bool,
    /// Whether to skip server verification on outgoing connections.
    pub skip_verify: bool,
    /// Whether to also accept plaintext connections.
    pub allow_plain: bool,
}

/// Cipher suites and protocol versions, named as in Go programs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CipherPolicy {
    /// The TLS 1.2 cipher suites (TLS 1.3 has its own). Empty selects all supported suites.
    pub suites: Vec<String>,
    /// The minimum version, `TLS1.2` or `TLS1.3`. Defaults to 1.2 if empty.
    pub min: String,
    /// The maximum version. Defaults to 1.3 if empty.
    pub max: String,
}

/// The resolved settings, shared by the client and server configurations.
pub(crate) struct ResolvedCiphers {
    pub provider: Arc<CryptoProvider>,
    pub versions: Vec<&'static SupportedProtocolVersion>,
}

fn is_tls13(suite: &SupportedCipherSuite) -> bool {
    suite.tls13().is_some()
}

impl CipherPolicy {
    /// Resolves the settings. The error names the invalid setting and its allowed values.
    pub(crate) fn resolve(&self) -> Result<ResolvedCiphers, String> {
        let parse_version = |setting: &str, text: &str, default: u8| match text {
            "" => Ok(default),
            "TLS1.2" => Ok(2),
            "TLS1.3" => Ok(3),
            other => Err(format!("{setting} is {other:?}; expected TLS1.2 or TLS1.3")),
        };
        let min = parse_version("tls-min-version", &self.min, 2)?;
        let max = parse_version("tls-max-version", &self.max, 3)?;
        if min > max {
            return Err("tls-min-version is greater than tls-max-version".into());
        }
        if min == 3 && !self.suites.is_empty() {
            return Err(
                "cipher-suites applies only to TLS 1.2, which tls-min-version excludes: remove \
                 one of the two settings"
                    .into(),
            );
        }
        let supported = [(2, &TLS12), (3, &TLS13)].into_iter();
        let versions = supported
            .filter(|(parse_version, _)| (min..=max).contains(parse_version))
            .map(|(_, v)| v);
        Ok(ResolvedCiphers { provider: Arc::new(self.provider()?), versions: versions.collect() })
    }

    fn provider(&self) -> Result<CryptoProvider, String> {
        let mut provider = provider();
        if self.suites.is_empty() {
            return Ok(provider);
        }
        let name = |s: &SupportedCipherSuite| format!("{:?}", s.suite()).replace("TLS13_", "TLS_");
        let is_named = |s: &SupportedCipherSuite, wanted: &str| {
            // Go has an older name for some suites, without the hash suffix.
            name(s).strip_prefix(wanted).is_some_and(|rest| ["", "_SHA256"].contains(&rest))
        };
        for wanted in &self.suites {
            if !provider.cipher_suites.iter().any(|s| is_named(s, wanted)) {
                let tls12_suites = provider.cipher_suites.iter().filter(|s| !is_tls13(s));
                let supported: Vec<_> = tls12_suites.map(name).collect();
                let supported = supported.join(", ");
                return Err(format!("cipher-suites: {wanted:?} is not one of {supported}"));
            }
        }
        let is_enabled =
            |s: &SupportedCipherSuite| self.suites.iter().any(|wanted| is_named(s, wanted));
        provider.cipher_suites.retain(|s| is_tls13(s) || is_enabled(s));
        Ok(provider)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cipher_policy(suites: &[&str], min: &str, max: &str) -> CipherPolicy {
        let suites = suites.iter().map(|c| (*c).to_owned()).collect();
        CipherPolicy { suites, min: min.into(), max: max.into() }
    }

    #[test]
    fn ciphers_and_versions_use_go_names() {
        let chosen = |s: CipherPolicy| {
            let chosen = s.resolve()?;
            let of_12 = chosen.provider.cipher_suites.iter().filter(|s| !is_tls13(s)).count();
            Ok::<_, String>((of_12, chosen.versions.len()))
        };
        assert_eq!(chosen(CipherPolicy::default()), Ok((6, 2)));
        let suites =
            ["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305"];
        assert_eq!(chosen(cipher_policy(&suites, "TLS1.2", "")), Ok((2, 2)));
        assert_eq!(chosen(cipher_policy(&suites, "", "TLS1.2")), Ok((2, 1)));
        assert_eq!(chosen(cipher_policy(&[], "TLS1.3", "")), Ok((6, 1)));
        for (wrong, expected) in [
            (cipher_policy(&["TLS_RSA_WITH_RC4_128_SHA"], "", ""), "is not one of TLS_ECDHE"),
            (cipher_policy(&suites, "TLS1.3", ""), "excludes"),
            (cipher_policy(&[], "TLS1.3", "TLS1.2"), "greater"),
            (cipher_policy(&[], "SSL3", ""), "expected TLS1.2 or TLS1.3"),
        ] {
            let error = chosen(wrong).expect_err(expected);
            assert!(error.contains(expected), "{error}");
        }
    }
}
