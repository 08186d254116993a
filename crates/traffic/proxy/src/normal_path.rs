//! The form of a path that routes match: decoded once, without empty segments and dot segments.
//!
//! **Invariant**: an instance gets its route's prefix in one spelling, and no dot segment. So it need
//! not normalise paths as the balancer does to agree on the route.

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};
use std::ops::Range;

const ENCODED: &AsciiSet =
    &CONTROLS.add(b' ').add(b'"').add(b'#').add(b'%').add(b'<').add(b'>').add(b'?').add(b'`');

/// Returns whether a path is certainly in its normal form.
pub(crate) fn is_clean(path: &str) -> bool {
    !path.as_bytes().windows(2).any(|pair| matches!(pair, [b'%', _] | [b'/', b'/' | b'.']))
}

fn separator_length(rest: &[u8]) -> Option<usize> {
    match rest {
        [b'/', ..] => Some(1),
        [b'%', b'2', b'f' | b'F', ..] => Some(3),
        _ => None,
    }
}

fn split(path: &str) -> Vec<Range<usize>> {
    let mut segments = Vec::new();
    let mut start = 0;
    for at in 0..path.len() {
        if let Some(length) = separator_length(&path.as_bytes()[at..]) {
            segments.push(start..at);
            start = at + length;
        }
    }

    segments.push(start..path.len());
    segments
}

pub(crate) struct NormalPath<'a> {
    raw: &'a str,
    /// The segments of `raw` that remain.
    segments: Vec<Range<usize>>,
    pub has_dots: bool,
    is_directory: bool,
}

impl<'a> NormalPath<'a> {
    pub fn new(raw: &'a str) -> Result<NormalPath<'a>, &'static str> {
        if raw.contains("%00") {
            return Err("the path contains a null byte");
        }

        let mut path =
            NormalPath { raw, segments: Vec::new(), has_dots: false, is_directory: false };
        for range in split(raw) {
            let name = percent_decode_str(&raw[range.clone()]).decode_utf8_lossy();
            path.has_dots |= matches!(&*name, "." | "..");
            path.is_directory = matches!(&*name, "" | "." | "..");

            if name == ".." {
                path.segments.pop().ok_or("the path leads above the root")?;
            } else if !path.is_directory {
                path.segments.push(range);
            }
        }
        Ok(path)
    }

    pub fn depth(&self) -> usize {
        self.segments.len()
    }

    fn join(&self, segments: &[Range<usize>]) -> String {
        segments.iter().flat_map(|range| ["/", &self.raw[range.clone()]]).collect()
    }

    /// Returns the decoded path, without a final slash.
    pub fn text(&self) -> String {
        percent_decode_str(&self.join(&self.segments)).decode_utf8_lossy().into_owned()
    }

    /// Returns the path for an instance: its first `depth` segments, and the rest. The rest keeps its
    /// spelling if it can, because `%2F` and `//` mean something to many programs.
    pub fn forwarded(&self, depth: usize) -> (String, String) {
        let (head, tail) = self.segments.split_at(depth.min(self.depth()));
        let decoded = Vec::from_iter(percent_decode_str(&self.join(head)));
        let prefix = percent_encode(&decoded, ENCODED).to_string();
        if self.has_dots {
            return (prefix, self.join(tail) + if self.is_directory { "/" } else { "" });
        }

        let rest = &self.raw[head.last().map_or(0, |last| last.end)..];
        let rest = separator_length(rest.as_bytes()).map(|length| format!("/{}", &rest[length..]));
        (prefix, rest.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_has_one_spelling_and_the_rest_keeps_its_own() {
        for (raw, text, forwarded) in [
            ("//login", "/login", "/login|"),
            ("/%6cogin%2Fa%2Fb//c", "/login/a/b/c", "/login|/a%2Fb//c"),
            ("/a/%2e%2E/login/.", "/login", "/login|/"),
            ("/login/..", "", "|/"),
            ("/%252e%252e/100%", "/%2e%2e/100%", "/%252e%252e|/100%"),
            ("/%c3%a9%20%0a/.git", "/é \n/.git", "/%C3%A9%20%0A|/.git"),
        ] {
            let path = NormalPath::new(raw).unwrap();
            let (prefix, rest) = path.forwarded(1);

            assert!(!is_clean(raw), "{raw}");
            assert_eq!([path.text(), format!("{prefix}|{rest}")], [text, forwarded]);
        }

        assert!(is_clean("/a/b.c/"));
        assert!(NormalPath::new("/a/../..").is_err() && NormalPath::new("/a%00").is_err());
    }
}
