//! Conditional requests and byte ranges.

use crate::api::xml::Element;
use crate::error::{S3Error, S3Result};
use crate::metadata::keyspace::ObjectMeta;
use http::HeaderMap;

/// A request's preconditions.
#[derive(Clone, Default, Debug)]
pub struct Preconditions {
    if_match: Option<String>,
    if_none_match: Option<String>,
    modified_since: Option<u64>,
    unmodified_since: Option<u64>,
    /// The required size of the object to delete.
    size: Option<u64>,
    /// The required modification time, in Unix seconds.
    modified_at: Option<u64>,
}

impl Preconditions {
    /// Parses the conditional headers with this prefix, such as `x-amz-copy-source-` for a copy
    /// source.
    pub fn from_headers(headers: &HeaderMap, prefix: &str) -> Preconditions {
        let text = |name: &str| {
            let value = headers.get(format!("{prefix}{name}"))?;
            Some(String::from_utf8_lossy(value.as_bytes()).into_owned())
        };
        // Invalid dates are ignored (RFC 9110).
        let date = |name: &str| synod_formats::parse_http_date(&text(name)?);
        Preconditions {
            if_match: text("if-match"),
            if_none_match: text("if-none-match"),
            modified_since: date("if-modified-since"),
            unmodified_since: date("if-unmodified-since"),
            size: None,
            modified_at: None,
        }
    }

    /// Parses a delete's preconditions, which may also include size and modification time.
    pub fn for_delete(headers: &HeaderMap) -> S3Result<Preconditions> {
        let text = |name: &str| headers.get(name).map(super::router::header_text);
        let size = text("x-amz-if-match-size");
        let modified_at = text("x-amz-if-match-last-modified-time");
        Preconditions::from_headers(headers, "").with_size_and_time(size, modified_at)
    }

    /// Parses the preconditions of one `DeleteObjects` entry.
    pub fn from_xml(object: &Element) -> S3Result<Preconditions> {
        let tag = object.get("ETag").filter(|tag| !tag.is_empty()).map(str::to_owned);
        let conditions = Preconditions { if_match: tag, ..Preconditions::default() };
        conditions.with_size_and_time(object.get("Size"), object.get("LastModifiedTime"))
    }

    fn with_size_and_time(
        mut self,
        size: Option<&str>,
        modified_at: Option<&str>,
    ) -> S3Result<Preconditions> {
        let invalid_value = |text: &str| {
            let message = format!("{text:?} is not a valid size or time.");
            S3Error::bad_request("InvalidArgument", message)
        };
        let parse_seconds = |text: &str| {
            synod_formats::parse_http_date(text)
                .or(synod_formats::parse_timestamp(text).map(|ms| ms / 1_000))
        };
        self.size = size.map(|text| text.parse().map_err(|_| invalid_value(text))).transpose()?;
        self.modified_at = modified_at
            .map(|text| parse_seconds(text).ok_or_else(|| invalid_value(text)))
            .transpose()?;
        Ok(self)
    }

    /// Returns whether the outcome of a write reveals the object's ETag.
    pub fn compares_etag(&self) -> bool {
        self.if_match.as_deref().is_some_and(|tag| tag.trim() != "*")
    }

    /// Returns whether any precondition applies to writes.
    pub fn applies_to_writes(&self) -> bool {
        self.if_match.is_some()
            || self.if_none_match.is_some()
            || self.size.is_some()
            || self.modified_at.is_some()
    }

    /// Checks the preconditions of a write against the existing object.
    pub fn check_write(&self, key: &str, old: Option<&ObjectMeta>) -> S3Result<()> {
        match (&self.if_match, old) {
            (Some(_), None) => return Err(S3Error::no_such_key(key)),
            (Some(etags), Some(old)) if !matches_etag(etags, old) => {
                return Err(S3Error::precondition_failed("If-Match"));
            }
            _ => {}
        }
        if let Some(old) = old {
            if self.size.is_some_and(|size| size != old.size) {
                return Err(S3Error::precondition_failed("x-amz-if-match-size"));
            }
            if self.modified_at.is_some_and(|second| second != old.modified / 1_000) {
                return Err(S3Error::precondition_failed("x-amz-if-match-last-modified-time"));
            }
        }
        match (&self.if_none_match, old) {
            (Some(etags), Some(old)) if matches_etag(etags, old) => {
                Err(S3Error::precondition_failed("If-None-Match"))
            }
            _ => Ok(()),
        }
    }

    /// Checks the preconditions of a read. Returns `false` for `304 Not Modified`.
    pub fn check_read(&self, head: &ObjectMeta) -> S3Result<bool> {
        let modified = head.modified / 1_000;
        match (&self.if_match, self.unmodified_since) {
            (Some(etags), _) if !matches_etag(etags, head) => {
                return Err(S3Error::precondition_failed("If-Match"));
            }
            (None, Some(since)) if modified > since => {
                return Err(S3Error::precondition_failed("If-Unmodified-Since"));
            }
            _ => {}
        }
        Ok(match (&self.if_none_match, self.modified_since) {
            (Some(etags), _) => !matches_etag(etags, head),
            (None, Some(since)) => modified > since,
            (None, None) => true,
        })
    }
}

/// Returns whether any entity tag in the list matches the object.
fn matches_etag(etags: &str, head: &ObjectMeta) -> bool {
    etags.split(',').map(|tag| tag.trim().trim_start_matches("W/")).any(|tag| {
        tag == "*"
            || tag.strip_prefix('"').and_then(|t| t.strip_suffix('"')).unwrap_or(tag) == head.etag
    })
}

/// Parses a `Range` header into a half-open range. Returns `None`, meaning the whole body, for
/// multiple or malformed ranges.
pub fn parse_range(text: &str, size: u64) -> S3Result<Option<(u64, u64)>> {
    let Some((from, to)) = text.strip_prefix("bytes=").and_then(|range| range.split_once('-'))
    else {
        return Ok(None);
    };
    let number = |text: &str| {
        if text.bytes().all(|byte| byte.is_ascii_digit()) { text.parse::<u64>().ok() } else { None }
    };
    let range = match (number(from), number(to)) {
        (None, Some(last)) if from.is_empty() => (size.saturating_sub(last), size),
        (Some(from), None) if to.is_empty() => (from, size),
        (Some(from), Some(to)) if from <= to => (from, to.saturating_add(1).min(size)),
        _ => return Ok(None),
    };
    if range.0 >= range.1 {
        let message = format!("The range {text:?} is outside the object's {size} bytes.");
        let status = http::StatusCode::RANGE_NOT_SATISFIABLE;
        let error = S3Error::new(status, "InvalidRange", message);
        return Err(error.with_header("content-range", format!("bytes */{size}")));
    }
    Ok(Some(range))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conditions(name: &'static str, value: &str) -> Preconditions {
        let value = value.parse().unwrap();
        Preconditions::from_headers(&HeaderMap::from_iter([(name.parse().unwrap(), value)]), "")
    }

    #[test]
    fn unreadable_condition_of_a_delete_is_refused() {
        let value = http::HeaderValue::from_bytes(b"5\xa0").unwrap();
        let headers = HeaderMap::from_iter([("x-amz-if-match-size".parse().unwrap(), value)]);
        assert!(Preconditions::for_delete(&headers).is_err());
    }

    #[test]
    fn parses_range_headers() {
        for (text, found) in [
            ("bytes=0-9", Some((0, 10))),
            ("bytes=5-", Some((5, 100))),
            ("bytes=-5", Some((95, 100))),
            ("bytes=-500", Some((0, 100))),
            ("bytes=90-500", Some((90, 100))),
            ("bytes=0-1,5-6", None),
            ("bytes=9-5", None),
            ("bytes=+1-5", None),
            ("lines=1-2", None),
        ] {
            assert_eq!(parse_range(text, 100), Ok(found), "{text}");
        }
        for text in ["bytes=100-", "bytes=-0"] {
            assert_eq!(parse_range(text, 100).expect_err(text).code, "InvalidRange");
        }
        assert!(parse_range("bytes=0-0", 0).is_err());
    }

    #[test]
    fn preconditions_apply_to_writes_and_reads() {
        let head =
            ObjectMeta { etag: "abc".into(), modified: 784_111_777_999, ..ObjectMeta::default() };
        let write = |name, value, old: Option<&ObjectMeta>| {
            conditions(name, value).check_write("k", old).err().map_or("", |e| e.code)
        };
        assert_eq!(write("if-none-match", "*", None), "");
        assert_eq!(write("if-none-match", "*", Some(&head)), "PreconditionFailed");
        assert_eq!(write("if-match", "\"abc\"", Some(&head)), "");
        assert_eq!(write("if-match", "\"abd\"", Some(&head)), "PreconditionFailed");
        assert_eq!(write("if-match", "\"abc\"", None), "NoSuchKey");
        let read = |name, value| conditions(name, value).check_read(&head).map_err(|e| e.code);
        assert_eq!(read("if-none-match", "\"x\", \"abc\""), Ok(false));
        assert_eq!(read("if-match", "x"), Err("PreconditionFailed"));
        assert_eq!(read("if-modified-since", "Sun, 06 Nov 1994 08:49:37 GMT"), Ok(false));
        assert_eq!(read("if-modified-since", "Sun, 06 Nov 1994 08:49:36 GMT"), Ok(true));
        let before = read("if-unmodified-since", "Sun, 06 Nov 1994 08:49:36 GMT");
        assert_eq!(before, Err("PreconditionFailed"));
        assert_eq!(read("if-modified-since", "yesterday"), Ok(true));
    }
}
