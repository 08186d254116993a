//! Checks a certificate that a user brings, as a balancer will load it and a visitor will see it.

use super::chain;
use synod_api_records::routes::wildcard_of;
use synod_tls::SiteCertificate;

/// Maximum size of a chain with its key.
const PEM_BYTES_MAX: usize = 64 << 10;

/// A chain and its private key, which fit each other and a host. Times are in Unix seconds.
pub struct OwnCertificate {
    pub pem: String,
    pub not_before: i64,
    pub not_after: i64,
}

impl OwnCertificate {
    /// Checks everything but the root, which may be one that only the visitors trust.
    pub fn check(pem: String, host: &str, now: i64) -> Result<OwnCertificate, String> {
        if pem.len() > PEM_BYTES_MAX {
            return Err(format!("with its key, it exceeds {} KiB", PEM_BYTES_MAX >> 10));
        }

        chain::check_joints(&pem)?;

        // The parser's error can quote a line of the key.
        let SiteCertificate { key, names, not_before, not_after, .. } = SiteCertificate::parse(
            pem.as_bytes(),
        )
        .map_err(
            |_| "expected a PEM chain, and the unencrypted private key of its first certificate",
        )?;

        let wildcard = wildcard_of(host);
        if !names.iter().any(|name| name == host || Some(name) == wildcard.as_ref()) {
            Err(format!("it is for other hosts: its alternative names are {names:?}"))
        } else if now >= not_after {
            Err("it has expired".into())
        } else if now < not_before {
            Err("it is not valid yet".into())
        } else {
            chain::check(&Vec::from_iter(key.cert.iter().map(|der| &der[..])), now)?;
            Ok(OwnCertificate { pem, not_before, not_after })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_must_fit_its_key_its_host_and_the_time() {
        let now = (synod_jobs::now_ms() / 1000) as i64 + 60;
        let issue = || {
            synod_tls::self_signed(vec!["*.a.test".into()], std::time::Duration::from_secs(3600))
                .unwrap()
        };
        let own = issue();
        let other = issue();
        for (pair, host, now, problem) in [
            (&own, "*.a.test", now, "accepted"),
            (&own, "x.a.test", now, "accepted"),
            (&own, "a.test", now, "other hosts"),
            (&own, "*.x.a.test", now, "other hosts"),
            (&own, "x.a.test", 0, "not valid yet"),
            (&own, "x.a.test", i64::MAX, "expired"),
            (&other, "x.a.test", now, "private key"),
        ] {
            let pem = format!("{}{}", own.cert, pair.key);
            let error = OwnCertificate::check(pem, host, now).err();
            assert!(error.as_deref().unwrap_or("accepted").contains(problem), "{host}: {error:?}");
        }
    }
}
