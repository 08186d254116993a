//! Image references, tags and digests.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// Docker's length limits, in characters.
const NAME_MAX: usize = 255;
const TAG_MAX: usize = 128;
const SHA256: &str = "sha256:";
/// The default tag.
const LATEST: &str = "latest";

/// A content digest: `sha256` and 64 hex digits.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Digest(String);

impl Digest {
    /// The length of a digest string.
    pub const LENGTH: usize = SHA256.len() + 64;

    /// Creates a digest from a raw SHA-256.
    pub fn from_sha256(sum: &[u8]) -> Digest {
        let digits: String = sum.iter().map(|byte| format!("{byte:02x}")).collect();
        Digest(format!("{SHA256}{digits}"))
    }

    /// Returns the hex digits.
    pub fn hex(&self) -> &str {
        &self.0[SHA256.len()..]
    }

    /// Returns the full digest string.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Digest {
    type Err = String;

    fn from_str(text: &str) -> Result<Digest, String> {
        let digits = text.strip_prefix(SHA256).unwrap_or_default();
        let is_hex = |c: u8| c.is_ascii_digit() || (b'a'..=b'f').contains(&c);
        if text.len() == Digest::LENGTH && digits.bytes().all(is_hex) {
            Ok(Digest(text.to_owned()))
        } else {
            Err(format!("invalid digest {text:?}; expected {SHA256} and 64 hexadecimal digits"))
        }
    }
}

impl TryFrom<String> for Digest {
    type Error = String;

    fn try_from(text: String) -> Result<Digest, String> {
        text.parse()
    }
}

impl From<Digest> for String {
    fn from(digest: Digest) -> String {
        digest.0
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Validates a repository name.
pub fn validate_name(name: &str) -> Result<(), String> {
    let is_valid_part = |part: &str| {
        let is_alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
        part.starts_with(is_alphanumeric)
            && part.ends_with(is_alphanumeric)
            && part.chars().all(|c| is_alphanumeric(c) || "._-".contains(c))
    };
    if name.len() <= NAME_MAX && name.split('/').all(is_valid_part) {
        return Ok(());
    }
    Err(format!(
        "invalid image name {name:?}: use lower-case letters, digits, dots, hyphens and \
         underscores, in parts with slashes between them, and at most {NAME_MAX} characters"
    ))
}

pub fn validate_tag(tag: &str) -> Result<(), String> {
    let is_word_char = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let is_valid = tag.chars().all(|c| is_word_char(c) || ".-".contains(c));
    match tag.starts_with(is_word_char) && is_valid && tag.len() <= TAG_MAX {
        true => Ok(()),
        false => Err(format!(
            "invalid tag {tag:?}: use letters, digits, dots, hyphens and underscores, and at most \
             {TAG_MAX} characters"
        )),
    }
}

/// An image reference: `shop`, `shop:1.8`, `127.0.0.1:9000/shop:1.8`, `shop@sha256:…`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ImageReference {
    /// The registry's `HOST` or `HOST:PORT`, if given.
    pub registry: Option<String>,
    /// The repository name.
    pub name: String,
    /// The tag, which defaults to `latest`.
    pub tag: String,
    /// The pinned digest, which takes precedence over the tag.
    pub digest: Option<Digest>,
}

impl FromStr for ImageReference {
    type Err = String;

    fn from_str(text: &str) -> Result<ImageReference, String> {
        let (rest, digest) = match text.split_once('@') {
            Some((rest, digest)) => (rest, Some(digest.parse()?)),
            None => (text, None),
        };
        // As in Docker, a first component that looks like a host is the registry.
        let is_host = |first: &str| {
            let has_valid_start =
                first.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '[');
            has_valid_start && (first.contains(['.', ':']) || first == "localhost")
        };
        let (registry, rest) = match rest.split_once('/') {
            Some((first, rest)) if is_host(first) => (Some(first.to_owned()), rest),
            _ => (None, rest),
        };
        let (name, tag) = rest.split_once(':').unwrap_or((rest, LATEST));
        validate_name(name)?;
        validate_tag(tag)?;
        Ok(ImageReference { registry, name: name.to_owned(), tag: tag.to_owned(), digest })
    }
}

impl fmt::Display for ImageReference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.name, self.tag)
    }
}

/// An image reference and the digest that it resolved to.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PinnedImage {
    /// The reference as the user wrote it.
    pub name: String,
    /// The digest of the manifest or index, or `None` if not yet resolved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digest: Option<Digest>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_docker_image_references() {
        let parse_parts = |text: &str| {
            let reference: ImageReference = text.parse().expect(text);
            (
                reference.registry.unwrap_or_default(),
                reference.name,
                reference.tag,
                reference.digest.is_some(),
            )
        };
        let tagged =
            |host: &str, name: &str, tag: &str| (host.into(), name.into(), tag.into(), false);
        assert_eq!(parse_parts("shop"), tagged("", "shop", "latest"));
        assert_eq!(parse_parts("team/shop:1.8"), tagged("", "team/shop", "1.8"));
        assert_eq!(parse_parts("127.0.0.1:9000/shop:1.8"), tagged("127.0.0.1:9000", "shop", "1.8"));
        assert_eq!(parse_parts("localhost/a/b"), tagged("localhost", "a/b", "latest"));
        assert_eq!(
            parse_parts("docker.io/library/nginx"),
            tagged("docker.io", "library/nginx", "latest")
        );
        let digest = Digest::from_sha256(&[7; 32]);
        let exact: ImageReference = format!("shop@{digest}").parse().unwrap();
        assert_eq!(exact.digest, Some(digest));
        for bad in ["", "Shop", "a//b", "../x", "shop:", "shop@sha256:1", "a:b:c", "-a"] {
            assert!(bad.parse::<ImageReference>().is_err(), "{bad}");
        }
    }
}
