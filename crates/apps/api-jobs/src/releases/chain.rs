//! Checks that the certificates of a chain belong together. Its root may be one that only visitors trust.

use x509_parser::certificate::X509Certificate;

const BEGIN: &str = "-----BEGIN CERTIFICATE-----";

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

/// Returns whether `issuer` has signed a certificate. For an unknown algorithm, the names decide.
fn has_issued(issuer: &X509Certificate<'_>, certificate: &X509Certificate<'_>) -> bool {
    if issuer.subject().as_raw() != certificate.issuer().as_raw() {
        return false;
    }

    let signed = certificate.tbs_certificate.as_ref();
    let key = issuer.public_key();
    let mut algorithms = synod_tls::provider().signature_verification_algorithms.all.to_vec();
    algorithms.retain(|algorithm| {
        contains(signed, &algorithm.signature_alg_id())
            && contains(key.raw, &algorithm.public_key_alg_id())
    });

    let signature = &certificate.signature_value.data;
    algorithms.is_empty()
        || algorithms.iter().any(|algorithm| {
            algorithm.verify_signature(&key.subject_public_key.data, signed, signature).is_ok()
        })
}

/// Fails if a certificate begins within a line. A parser would skip it, or take it for part of the last.
pub(super) fn check_joints(pem: &str) -> Result<(), String> {
    if pem.matches(BEGIN).count() != pem.lines().filter(|line| line.trim_end() == BEGIN).count() {
        return Err(format!("its parts are joined badly: each {BEGIN} needs a line of its own"));
    }
    Ok(())
}

/// Checks a chain at a Unix time. Like browsers, it accepts any order after the first certificate.
pub(super) fn check(chain: &[&[u8]], now: i64) -> Result<(), String> {
    let mut parsed = Vec::new();
    for (number, der) in (1..).zip(chain) {
        let Ok(([], certificate)) = x509_parser::parse_x509_certificate(der) else {
            return Err(format!("certificate {number} of its chain is damaged"));
        };
        parsed.push((*der, certificate));
    }
    let Some(((leaf_der, leaf), rest)) = parsed.split_first() else { return Ok(()) };
    let issuers = Vec::from_iter(rest.iter().filter(|(der, _)| der != leaf_der));

    for (der, issuer) in &issuers {
        if !parsed.iter().any(|(other_der, other)| other_der != der && has_issued(issuer, other)) {
            return Err(format!(
                "{:?} has issued no other certificate of its chain: an intermediate one is wrong or missing",
                issuer.subject().to_string()
            ));
        }
    }

    let is_current = |issuer: &X509Certificate<'_>| {
        let validity = issuer.validity();
        (validity.not_before.timestamp()..validity.not_after.timestamp()).contains(&now)
    };
    let has_issuer =
        issuers.iter().any(|(_, issuer)| has_issued(issuer, leaf) && is_current(issuer));
    if !issuers.is_empty() && !has_issuer {
        return Err(format!(
            "its chain has no valid certificate of its issuer {:?}",
            leaf.issuer().to_string()
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::releases::own_certificate::OwnCertificate;
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

    const NOW: i64 = 1_800_000_000;

    type Authority = Issuer<'static, KeyPair>;

    fn authority(name: &str, parent: Option<&Authority>, last_year: i32) -> (String, Authority) {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_after = rcgen::date_time_ymd(last_year, 1, 1);

        let certificate = match parent {
            Some(parent) => params.signed_by(&key, parent),
            None => params.self_signed(&key),
        };
        (certificate.unwrap().pem(), Issuer::new(params, key))
    }

    /// Returns a certificate for `a.test`, and its key.
    fn issue(issuer: &Authority) -> (String, String) {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(vec!["a.test".into()]).unwrap();
        (params.signed_by(&key, issuer).unwrap().pem(), key.serialize_pem())
    }

    fn verdict(chain: &str, key: &str) -> String {
        let checked = OwnCertificate::check(format!("{chain}\n{key}"), "a.test", NOW);
        checked.err().unwrap_or("accepted".into())
    }

    #[test]
    fn chain_must_hold_together() {
        let (root, root_issuer) = authority("root", None, 2100);
        let (middle, issuer) = authority("middle", Some(&root_issuer), 2100);
        let (namesake, _) = authority("middle", Some(&root_issuer), 2100);
        let (leaf, key) = issue(&issuer);
        let garbage = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";

        for (chain, expected) in [
            (leaf.clone(), "accepted"),
            (format!("{leaf}{middle}"), "accepted"),
            (format!("{leaf}{leaf}{root}{middle}"), "accepted"),
            (format!("{}{middle}", leaf.trim_end()), "joined badly"),
            (format!("{leaf}{garbage}"), "certificate 2 of its chain is damaged"),
            (format!("{leaf}{root}"), "wrong or missing"),
            (format!("{leaf}{namesake}"), "wrong or missing"),
            (format!("{leaf}{namesake}{root}"), "wrong or missing"),
        ] {
            let verdict = verdict(&chain, &key);
            assert!(verdict.contains(expected), "{expected}: {verdict}");
        }

        let (expired, issuer) = authority("expired", Some(&root_issuer), 2020);
        let (leaf, key) = issue(&issuer);
        assert!(verdict(&format!("{leaf}{expired}"), &key).contains("no valid certificate"));
    }
}
