//! Checks a certificate that a user brings, as a balancer will load it and a visitor will see it.

use crate::acme::Loaded;
use synod_api_records::routes::wildcard_of;
use x509_parser::extensions::GeneralName;

/// Maximum size of a chain with its key.
const PEM_BYTES_MAX: usize = 64 << 10;

/// A chain and its private key, which fit each other and a host. Times are in Unix seconds.
pub struct OwnCertificate {
    pub pem: String,
    pub not_before: i64,
    pub not_after: i64,
}

impl OwnCertificate {
    /// Checks everything but the issuer, which may be one that only the visitors trust.
    pub fn check(pem: String, host: &str, now: i64) -> Result<OwnCertificate, String> {
        if pem.len() > PEM_BYTES_MAX {
            return Err(format!("with its key, it exceeds {} KiB", PEM_BYTES_MAX >> 10));
        }
        // The parser's error can quote a line of the key.
        let Loaded { key, not_before, not_after, .. } = Loaded::parse(pem.as_bytes()).map_err(
            |_| "expected a PEM chain, and the unencrypted private key of its first certificate",
        )?;
        let leaf = key.end_entity_cert().map_err(|e| e.to_string())?;
        let (_, leaf) = x509_parser::parse_x509_certificate(leaf).map_err(|e| e.to_string())?;
        let extension = leaf.subject_alternative_name().map_err(|e| e.to_string())?;
        let mut names = Vec::new();
        for name in extension.iter().flat_map(|one| &one.value.general_names) {
            if let GeneralName::DNSName(name) = name {
                names.push(name.to_ascii_lowercase());
            }
        }
        let wildcard = wildcard_of(host);
        if !names.iter().any(|name| name == host || Some(name) == wildcard.as_ref()) {
            Err(format!("it is for other hosts: its alternative names are {names:?}"))
        } else if now >= not_after {
            Err("it has expired".into())
        } else if now < not_before {
            Err("it is not valid yet".into())
        } else {
            Ok(OwnCertificate { pem, not_before, not_after })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_must_fit_its_key_its_host_and_the_time() {
        const NOW: i64 = 1_800_000_000;
        let issue = || rcgen::generate_simple_self_signed(["*.a.test".to_owned()]).unwrap();
        let (own, other) = (issue(), issue());
        for (pair, host, now, problem) in [
            (&own, "*.a.test", NOW, "accepted"),
            (&own, "x.a.test", NOW, "accepted"),
            (&own, "a.test", NOW, "other hosts"),
            (&own, "*.x.a.test", NOW, "other hosts"),
            (&own, "x.a.test", 0, "not valid yet"),
            (&own, "x.a.test", i64::MAX, "expired"),
            (&other, "x.a.test", NOW, "private key"),
        ] {
            let pem = [own.cert.pem(), pair.signing_key.serialize_pem()].concat();
            let error = OwnCertificate::check(pem, host, now).err();
            assert!(error.as_deref().unwrap_or("accepted").contains(problem), "{host}: {error:?}");
        }
    }
}
