//! What a listener, or a member, wants of TLS.

use crate::provider::provider;
use rustls::crypto::CryptoProvider;
use rustls::version::{TLS12, TLS13};
use rustls::{SupportedCipherSuite, SupportedProtocolVersion};
use std::path::PathBuf;
use std::sync::Arc;

/// Which files, and who is let in by them. All in PEM.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsOptions {
    /// What this side shows, the authority's own behind it if need be.
    pub cert: PathBuf,
    /// The key to it.
    pub key: PathBuf,
    /// What it shows when it dials, and the key to that; `None`: the same.
    pub dialling: Option<(PathBuf, PathBuf)>,
    /// Whose certificates are believed; empty: nobody's, and none is asked for.
    pub ca: PathBuf,
    /// Certificates that are believed no more: a revocation list, in DER too; empty: none.
    pub crl: PathBuf,
    /// Only certificates with one of these common names; empty: all.
    pub names: Vec<String>,
    /// Only certificates for one of these hosts; empty: all.
    pub hosts: Vec<String>,
    /// Protocols that are spoken above, best first.
    pub protocols: Vec<&'static str>,
    /// With which ciphers and versions.
    pub strength: Strength,
    /// The common name in a certificate is no user's.
    pub nameless: bool,
    /// Who shows no certificate is served, too; his password must tell who he is.
    pub optional: bool,
    /// Whoever answers a member is taken for the one that he asked.
    pub unproven: bool,
    /// Whoever does not speak TLS is served, too.
    pub allow_plain: bool,
}

/// Ciphers and versions, by the names that Go's programs have for them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Strength {
    /// Those of TLS 1.2 (TLS 1.3 has its own); empty: all that are known.
    pub ciphers: Vec<String>,
    /// The least version, `TLS1.2` or `TLS1.3`; empty: 1.2.
    pub min: String,
    /// The greatest; empty: 1.3.
    pub max: String,
}

/// What goes into the configuration of either side.
pub(crate) struct Chosen {
    pub provider: Arc<CryptoProvider>,
    pub versions: Vec<&'static SupportedProtocolVersion>,
}

fn is_of_13(suite: &SupportedCipherSuite) -> bool {
    suite.tls13().is_some()
}

impl Strength {
    /// `Err` says which setting is wrong, and what it may be.
    pub(crate) fn choose(&self) -> Result<Chosen, String> {
        let level = |what: &str, text: &str, default: u8| match text {
            "" => Ok(default),
            "TLS1.2" => Ok(2),
            "TLS1.3" => Ok(3),
            other => Err(format!("{what} is {other:?}; say TLS1.2 or TLS1.3")),
        };
        let min = level("tls-min-version", &self.min, 2)?;
        let max = level("tls-max-version", &self.max, 3)?;
        if min > max {
            return Err("tls-min-version is greater than tls-max-version".into());
        }
        if min == 3 && !self.ciphers.is_empty() {
            return Err(
                "cipher-suites are those of TLS 1.2, which tls-min-version excludes: leave \
                        one of the two out"
                    .into(),
            );
        }
        let all = [(2, &TLS12), (3, &TLS13)].into_iter();
        let versions = all.filter(|(level, _)| (min..=max).contains(level)).map(|(_, v)| v);
        Ok(Chosen { provider: Arc::new(self.provider()?), versions: versions.collect() })
    }

    fn provider(&self) -> Result<CryptoProvider, String> {
        let mut provider = provider();
        if self.ciphers.is_empty() {
            return Ok(provider);
        }
        let name = |s: &SupportedCipherSuite| format!("{:?}", s.suite()).replace("TLS13_", "TLS_");
        let is = |s: &SupportedCipherSuite, wanted: &str| {
            // Go has an older name for some, without the hash.
            name(s).strip_prefix(wanted).is_some_and(|rest| ["", "_SHA256"].contains(&rest))
        };
        for wanted in &self.ciphers {
            if !provider.cipher_suites.iter().any(|s| is(s, wanted)) {
                let of_12 = provider.cipher_suites.iter().filter(|s| !is_of_13(s));
                let known: Vec<_> = of_12.map(name).collect();
                let known = known.join(", ");
                return Err(format!("cipher-suites: {wanted:?} is not one of {known}"));
            }
        }
        let wanted = |s: &SupportedCipherSuite| self.ciphers.iter().any(|wanted| is(s, wanted));
        provider.cipher_suites.retain(|s| is_of_13(s) || wanted(s));
        Ok(provider)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn strength(ciphers: &[&str], min: &str, max: &str) -> Strength {
        let ciphers = ciphers.iter().map(|c| (*c).to_owned()).collect();
        Strength { ciphers, min: min.into(), max: max.into() }
    }

    #[test]
    fn ciphers_and_versions_have_gos_names() {
        let chosen = |s: Strength| {
            let chosen = s.choose()?;
            let of_12 = chosen.provider.cipher_suites.iter().filter(|s| !is_of_13(s)).count();
            Ok::<_, String>((of_12, chosen.versions.len()))
        };
        assert_eq!(chosen(Strength::default()), Ok((6, 2)));
        let two = ["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305"];
        assert_eq!(chosen(strength(&two, "TLS1.2", "")), Ok((2, 2)));
        assert_eq!(chosen(strength(&two, "", "TLS1.2")), Ok((2, 1)));
        assert_eq!(chosen(strength(&[], "TLS1.3", "")), Ok((6, 1)));
        for (wrong, why) in [
            (strength(&["TLS_RSA_WITH_RC4_128_SHA"], "", ""), "is not one of TLS_ECDHE"),
            (strength(&two, "TLS1.3", ""), "excludes"),
            (strength(&[], "TLS1.3", "TLS1.2"), "greater"),
            (strength(&[], "SSL3", ""), "say TLS1.2 or TLS1.3"),
        ] {
            let told = chosen(wrong).expect_err(why);
            assert!(told.contains(why), "{told}");
        }
    }
}
