//! The text of a join token: `synod1.ID.DATA`.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use std::str::FromStr;
use std::time::Duration;
use synod_base::crc32c;
use synod_tls::fingerprints;

/// The lifetime of a worker's certificate.
pub(super) const CERTIFICATE_LIFETIME: Duration = Duration::from_hours(90 * 24);

const VERSION: &str = "synod1";
/// The length of the CA's hash, and of the secret.
const PART_BYTES: usize = 32;

/// A join token. It has no `Debug`, because it holds a secret.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct JoinToken {
    pub id: String,
    pub secret: [u8; PART_BYTES],
    /// The SHA-256 hash of the CA's certificate.
    pub ca_hash: Vec<u8>,
    pub endpoints: Vec<String>,
}

impl JoinToken {
    /// Creates a token with a random ID and secret.
    pub fn generate(ca_hash: Vec<u8>, endpoints: Vec<String>) -> Result<JoinToken, String> {
        let no_entropy = |e: getrandom::Error| format!("no entropy: {e}");
        let mut secret = [0; PART_BYTES];
        getrandom::fill(&mut secret).map_err(no_entropy)?;
        let id = format!("{:012x}", getrandom::u64().map_err(no_entropy)? >> 16);
        Ok(JoinToken { id, secret, ca_hash, endpoints })
    }

    /// Returns whether the token's CA is among these certificates (PEM).
    pub fn is_for(&self, ca: &str) -> bool {
        fingerprints(ca).iter().any(|(hash, _)| *hash == self.ca_hash)
    }

    /// Returns the secret as it is sent to a node.
    pub fn secret_text(&self) -> String {
        BASE64_URL_SAFE_NO_PAD.encode(self.secret)
    }

    /// Encodes the token as text. A checksum distinguishes a miscopied token from another
    /// cluster's.
    pub fn to_text(&self) -> String {
        let endpoints = self.endpoints.join(",");
        let data = [&self.secret[..], &self.ca_hash[..], endpoints.as_bytes()].concat();
        let checked = [&crc32c(&data).to_be_bytes()[..], &data[..]].concat();
        format!("{VERSION}.{}.{}", self.id, BASE64_URL_SAFE_NO_PAD.encode(checked))
    }

    pub fn parse(text: &str) -> Option<JoinToken> {
        let (id, data) = text.trim().strip_prefix(VERSION)?.strip_prefix('.')?.split_once('.')?;
        let checked = BASE64_URL_SAFE_NO_PAD.decode(data).ok()?;
        let (checksum, data) = checked.split_first_chunk::<4>()?;
        let (secret, rest) = data.split_first_chunk::<PART_BYTES>()?;
        let (ca_hash, endpoints) = rest.split_at_checked(PART_BYTES)?;
        let endpoints = std::str::from_utf8(endpoints).ok()?.split(',').map(str::to_owned);
        (crc32c(data) == u32::from_be_bytes(*checksum)).then(|| JoinToken {
            id: id.to_owned(),
            secret: *secret,
            ca_hash: ca_hash.to_vec(),
            endpoints: endpoints.collect(),
        })
    }
}

impl FromStr for JoinToken {
    type Err = String;

    fn from_str(text: &str) -> Result<JoinToken, String> {
        JoinToken::parse(text).ok_or_else(|| {
            "--join: invalid or incomplete join token; `synod admin join-token create` prints one".into()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_round_trips_and_truncated_text_is_rejected() {
        let endpoints = vec!["10.0.0.1:2379".to_owned(), "[::1]:2379".to_owned()];
        let token = JoinToken::generate(vec![7; PART_BYTES], endpoints).unwrap();
        let text = token.to_text();
        assert!(JoinToken::parse(&format!("{text}\n")) == Some(token));
        assert!((0..text.len()).all(|end| JoinToken::parse(&text[..end]).is_none()));
    }
}
