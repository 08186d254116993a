//! `s3://` URLs of objects and prefixes. As in the AWS command line, the key is taken literally: `%`, `?`, `#`
//! and `..` mean nothing, so a parser of URLs would name another object.

use std::fmt;

/// `s3://BUCKET/KEY`
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct S3Url {
    pub bucket: String,
    /// An object key or a key prefix.
    pub key: String,
}

impl S3Url {
    /// Parses an `s3://` URL, or returns `None` if `text` is not one.
    pub fn parse(text: &str) -> Option<S3Url> {
        let (bucket, key) = text.strip_prefix("s3://")?.split_once('/').unwrap_or((&text[5..], ""));
        let bucket = bucket.to_owned();
        let key = key.to_owned();
        (!bucket.is_empty()).then_some(S3Url { bucket, key })
    }

    /// Appends a path segment.
    pub fn join(&self, name: &str) -> S3Url {
        let slash = if self.key.is_empty() || self.key.ends_with('/') { "" } else { "/" };
        S3Url { bucket: self.bucket.clone(), key: format!("{}{slash}{name}", self.key) }
    }
}

impl fmt::Display for S3Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "s3://{}/{}", self.bucket, self.key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_and_joins_s3_urls() {
        let read = |text| S3Url::parse(text).map(|place| (place.bucket, place.key));
        let parts = |bucket: &str, key: &str| Some((bucket.to_owned(), key.to_owned()));
        assert_eq!(read("s3://b/a/c d"), parts("b", "a/c d"));
        assert_eq!(read("s3://b"), parts("b", ""));
        assert_eq!(read("s3://b/"), parts("b", ""));
        assert_eq!((read("s3:///a"), read("b/a"), read("/s3://b")), (None, None, None));
        let url = S3Url::parse("s3://b").unwrap().join("x");
        assert_eq!(url.join("y").to_string(), "s3://b/x/y");
        assert_eq!(S3Url::parse("s3://b/x/").unwrap().join("y").key, "x/y");
    }
}
