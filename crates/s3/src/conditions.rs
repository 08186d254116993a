//! Conditional requests and byte ranges.

use crate::error::{Outcome, Refused};
use crate::keyspace::Head;
use crate::time;
use crate::xml::Element;
use http::HeaderMap;

/// A request's preconditions.
#[derive(Clone, Default, Debug)]
pub struct Conditions {
    is: Option<String>,
    is_not: Option<String>,
    modified_since: Option<u64>,
    unmodified_since: Option<u64>,
    /// The required size of the object to delete.
    size: Option<u64>,
    /// The required modification time, in Unix seconds.
    written: Option<u64>,
}

impl Conditions {
    /// Parses the conditional headers with this prefix, such as `x-amz-copy-source-` for a copy
    /// source.
    pub fn of(headers: &HeaderMap, prefix: &str) -> Conditions {
        let text = |name: &str| {
            let value = headers.get(format!("{prefix}{name}"))?;
            Some(String::from_utf8_lossy(value.as_bytes()).into_owned())
        };
        // Invalid dates are ignored (RFC 9110).
        let date = |name: &str| time::of_http(&text(name)?);
        Conditions {
            is: text("if-match"),
            is_not: text("if-none-match"),
            modified_since: date("if-modified-since"),
            unmodified_since: date("if-unmodified-since"),
            size: None,
            written: None,
        }
    }

    /// Parses a delete's preconditions, which may also include size and modification time.
    pub fn of_delete(headers: &HeaderMap) -> Outcome<Conditions> {
        let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        let size = text("x-amz-if-match-size");
        let written = text("x-amz-if-match-last-modified-time");
        Conditions::of(headers, "").with(size, written)
    }

    /// Parses the preconditions of one `DeleteObjects` entry.
    pub fn of_element(object: &Element) -> Outcome<Conditions> {
        let tag = object.get("ETag").filter(|tag| !tag.is_empty()).map(str::to_owned);
        let conditions = Conditions { is: tag, ..Conditions::default() };
        conditions.with(object.get("Size"), object.get("LastModifiedTime"))
    }

    fn with(mut self, size: Option<&str>, written: Option<&str>) -> Outcome<Conditions> {
        let bad = |text: &str| {
            let message = format!("{text:?} is no size or time of an object.");
            Refused::bad("InvalidArgument", message)
        };
        let second = |text: &str| time::of_http(text).or(time::of_iso(text).map(|ms| ms / 1_000));
        self.size = size.map(|text| text.parse().map_err(|_| bad(text))).transpose()?;
        self.written = written.map(|text| second(text).ok_or_else(|| bad(text))).transpose()?;
        Ok(self)
    }

    /// Returns whether the outcome of a write reveals the object's ETag.
    pub fn compares_etag(&self) -> bool {
        self.is.as_deref().is_some_and(|tag| tag.trim() != "*")
    }

    /// Returns whether any precondition applies to writes.
    pub fn for_writes(&self) -> bool {
        self.is.is_some() || self.is_not.is_some() || self.size.is_some() || self.written.is_some()
    }

    /// Checks the preconditions of a write against the existing object.
    pub fn check_write(&self, key: &str, old: Option<&Head>) -> Outcome<()> {
        match (&self.is, old) {
            (Some(_), None) => return Err(Refused::no_key(key)),
            (Some(tags), Some(old)) if !names(tags, old) => {
                return Err(Refused::failed_condition("If-Match"));
            }
            _ => {}
        }
        if let Some(old) = old {
            if self.size.is_some_and(|size| size != old.size) {
                return Err(Refused::failed_condition("x-amz-if-match-size"));
            }
            if self.written.is_some_and(|second| second != old.modified / 1_000) {
                return Err(Refused::failed_condition("x-amz-if-match-last-modified-time"));
            }
        }
        match (&self.is_not, old) {
            (Some(tags), Some(old)) if names(tags, old) => {
                Err(Refused::failed_condition("If-None-Match"))
            }
            _ => Ok(()),
        }
    }

    /// Checks the preconditions of a read. Returns `false` for `304 Not Modified`.
    pub fn check_read(&self, head: &Head) -> Outcome<bool> {
        let modified = head.modified / 1_000;
        match (&self.is, self.unmodified_since) {
            (Some(tags), _) if !names(tags, head) => {
                return Err(Refused::failed_condition("If-Match"));
            }
            (None, Some(since)) if modified > since => {
                return Err(Refused::failed_condition("If-Unmodified-Since"));
            }
            _ => {}
        }
        Ok(match (&self.is_not, self.modified_since) {
            (Some(tags), _) => !names(tags, head),
            (None, Some(since)) => modified > since,
            (None, None) => true,
        })
    }
}

/// Returns whether any entity tag in the list matches the object.
fn names(tags: &str, head: &Head) -> bool {
    tags.split(',').map(|tag| tag.trim().trim_start_matches("W/")).any(|tag| {
        tag == "*"
            || tag.strip_prefix('"').and_then(|t| t.strip_suffix('"')).unwrap_or(tag) == head.etag
    })
}

/// Parses a `Range` header into a half-open range. Returns `None`, meaning the whole body, for
/// multiple or malformed ranges.
pub fn range(text: &str, size: u64) -> Outcome<Option<(u64, u64)>> {
    let Some((from, to)) = text.strip_prefix("bytes=").and_then(|range| range.split_once('-'))
    else {
        return Ok(None);
    };
    let number = |text: &str| match text.bytes().all(|byte| byte.is_ascii_digit()) {
        true => text.parse::<u64>().ok(),
        false => None,
    };
    let found = match (number(from), number(to)) {
        (None, Some(last)) if from.is_empty() => (size.saturating_sub(last), size),
        (Some(from), None) if to.is_empty() => (from, size),
        (Some(from), Some(to)) if from <= to => (from, to.saturating_add(1).min(size)),
        _ => return Ok(None),
    };
    if found.0 >= found.1 {
        let message = format!("The object has {size} bytes, and {text:?} has none of them.");
        let status = http::StatusCode::RANGE_NOT_SATISFIABLE;
        let refused = Refused::new(status, "InvalidRange", message);
        return Err(refused.with("content-range", format!("bytes */{size}")));
    }
    Ok(Some(found))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conditions(name: &'static str, value: &str) -> Conditions {
        let value = value.parse().expect("a value");
        Conditions::of(&HeaderMap::from_iter([(name.parse().expect("a name"), value)]), "")
    }

    #[test]
    fn ranges() {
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
            assert_eq!(range(text, 100), Ok(found), "{text}");
        }
        for text in ["bytes=100-", "bytes=-0"] {
            assert_eq!(range(text, 100).expect_err(text).code, "InvalidRange");
        }
        assert!(range("bytes=0-0", 0).is_err());
    }

    #[test]
    fn writes_and_reads_with_conditions() {
        let head = Head { etag: "abc".into(), modified: 784_111_777_999, ..Head::default() };
        let write = |name, value, old: Option<&Head>| {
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
