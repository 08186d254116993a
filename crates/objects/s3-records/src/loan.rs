//! Key pairs that are lent to a job.
//!
//! Whoever has a pair of Synod's object store can derive a weaker one from it, without a request. The
//! access key states the terms, and the secret key is the lender's signature of them. So the store
//! keeps no record, and a borrower can neither change the terms nor learn the lender's secret.

use crate::KeyPair;
use crate::signing::encode;
use percent_encoding::percent_decode_str;
use ring::hmac;
use std::collections::BTreeSet;

const PREFIX: &str = "job@";
/// Bytes in a secret key.
const SECRET_BYTES: usize = 20;

/// The terms of a lent pair. It also ends with the lender's pair, and never has more rights.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Loan {
    /// The session with which the pair ends.
    pub session: i64,
    /// The buckets whose objects it may list and read.
    pub readable: BTreeSet<String>,
    /// The buckets whose objects it may also write and delete.
    pub writable: BTreeSet<String>,
}

fn format_buckets(buckets: &BTreeSet<String>) -> String {
    Vec::from_iter(buckets.iter().map(|bucket| encode(bucket))).join("+")
}

fn parse_buckets(text: &str) -> Option<BTreeSet<String>> {
    let names = text.split('+').filter(|name| !name.is_empty());
    names.map(|name| Some(percent_decode_str(name).decode_utf8().ok()?.into_owned())).collect()
}

impl Loan {
    /// Returns the terms that an access key claims, and the lender's access key.
    pub fn parse(access_key: &str) -> Option<(Loan, &str)> {
        let mut parts = access_key.strip_prefix(PREFIX)?.splitn(4, '@');
        let session = i64::from_str_radix(parts.next()?, 16).ok()?;
        let readable = parse_buckets(parts.next()?)?;
        let writable = parse_buckets(parts.next()?)?;
        Some((Loan { session, readable, writable }, parts.next()?))
    }

    /// Derives the lent pair.
    pub fn key_pair(&self, lender: &KeyPair) -> KeyPair {
        let [readable, writable] = [&self.readable, &self.writable].map(format_buckets);
        let access_key =
            format!("{PREFIX}{:x}@{readable}@{writable}@{}", self.session, lender.access_key);

        // A request's signature of version 2 uses the same key, so the hash function must differ.
        let key = hmac::Key::new(hmac::HMAC_SHA256, lender.secret_key.as_bytes());
        let tag = hmac::sign(&key, format!("a lent key pair\n{access_key}").as_bytes());
        let digits = tag.as_ref()[..SECRET_BYTES].iter().map(|byte| format!("{byte:02x}"));
        KeyPair { access_key, secret_key: digits.collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn access_key_states_the_terms_and_the_secret_key_depends_on_them() {
        let lender = KeyPair { access_key: "user-ann@1f@9".into(), secret_key: "secret".into() };
        let readable = ["logs".to_owned(), "a+b@c".to_owned()].into();
        let loan = Loan { session: 0xab, readable, writable: BTreeSet::new() };
        let lent = loan.key_pair(&lender);
        assert_eq!(Loan::parse(&lent.access_key), Some((loan.clone(), "user-ann@1f@9")));
        assert_eq!(Loan::parse(&lender.access_key), None);

        for other in [
            Loan { session: 0xac, ..loan.clone() },
            Loan { writable: ["logs".to_owned()].into(), ..loan },
        ] {
            assert_ne!(other.key_pair(&lender).secret_key, lent.secret_key);
        }
    }
}
