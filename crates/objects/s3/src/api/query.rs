//! Query strings.

use crate::error::{S3Error, S3Result};
use percent_encoding::percent_decode_str;
pub use synod_s3_records::signing::{encode, encode_path};

/// Decodes percent-encoded UTF-8.
pub fn decode(text: &str) -> S3Result<String> {
    let decoded = percent_decode_str(text).decode_utf8();
    decoded.map(Into::into).map_err(|_| {
        S3Error::bad_request("InvalidURI", format!("{text:?} is not percent-encoded UTF-8."))
    })
}

/// A request's decoded query parameters, in order.
#[derive(Clone, Default, Debug)]
pub struct Query(pub Vec<(String, String)>);

impl Query {
    pub fn parse(text: &str) -> S3Result<Query> {
        let pairs = text.split('&').filter(|pair| !pair.is_empty()).map(|pair| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            // `+` means a space in queries, but not in paths.
            Ok((decode(&name.replace('+', " "))?, decode(&value.replace('+', " "))?))
        });
        pairs.collect::<S3Result<_>>().map(Query)
    }

    /// Returns a parameter's first value.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }

    pub fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// Parses a numeric parameter that defaults to and is capped at `limit`.
    pub fn number(&self, name: &str, limit: usize) -> S3Result<usize> {
        let Some(text) = self.get(name).filter(|text| !text.is_empty()) else { return Ok(limit) };
        let number = text.parse::<u64>().ok().filter(|number| *number <= i32::MAX as u64);
        let number = number.ok_or_else(|| {
            S3Error::bad_request(
                "InvalidArgument",
                format!("{name}={text} is not a non-negative integer."),
            )
        })?;
        Ok(usize::try_from(number).unwrap_or(limit).min(limit))
    }
}
