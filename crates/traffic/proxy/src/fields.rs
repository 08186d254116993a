//! Header fields, stored in HTTP/1.1 wire format.
//!
//! **Why not a `HeaderMap`**: most fields only pass through. Hashing each name and allocating each
//! value costs more than all other work on a request.
//!
//! **Invariants**
//! - A line is `name: value\r\n` with a lowercase name. Neither part contains a line break, because
//!   both come from a parser or from this crate.
//! - `present` contains every known name that occurs in a line.

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue};
use std::ops::Range;

macro_rules! names {
    ($($name:ident $text:literal,)*) => {
        /// Header names that the proxy reads or writes.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub(crate) enum Name {
            $($name,)*
        }

        impl Name {
            fn from_bytes(text: &[u8]) -> Option<Name> {
                match text {
                    $($text => Some(Name::$name),)*
                    _ => is_lookalike(text).then_some(Name::Lookalike),
                }
            }

            fn text(self) -> &'static [u8] {
                match self {
                    $(Name::$name => $text,)*
                }
            }
        }
    };
}

names! {
    Accept b"accept",
    CdnLoop b"cdn-loop",
    Connection b"connection",
    ContentLength b"content-length",
    ContentType b"content-type",
    Cookie b"cookie",
    Date b"date",
    Expect b"expect",
    Forwarded b"forwarded",
    ForwardedFor b"x-forwarded-for",
    ForwardedHost b"x-forwarded-host",
    ForwardedPrefix b"x-forwarded-prefix",
    ForwardedProto b"x-forwarded-proto",
    GrpcMessage b"grpc-message",
    GrpcStatus b"grpc-status",
    Host b"host",
    Http2Settings b"http2-settings",
    KeepAlive b"keep-alive",
    Location b"location",
    Lookalike b"x_forwarded_for",
    MaxForwards b"max-forwards",
    Origin b"origin",
    ProxyAuthenticate b"proxy-authenticate",
    ProxyAuthorization b"proxy-authorization",
    ProxyConnection b"proxy-connection",
    ProxyStatus b"proxy-status",
    RealIp b"x-real-ip",
    RequestId b"x-request-id",
    RetryAfter b"retry-after",
    SetCookie b"set-cookie",
    Te b"te",
    TransferEncoding b"transfer-encoding",
    Upgrade b"upgrade",
    WwwAuthenticate b"www-authenticate",
}

/// Returns whether CGI, WSGI and Rack servers read a header as one of the forwarding headers, because
/// they do not tell `_` from `-`.
fn is_lookalike(name: &[u8]) -> bool {
    let hyphenated = || name.iter().map(|byte| if *byte == b'_' { b'-' } else { *byte });
    let starts_with = |start: &[u8]| hyphenated().take(start.len()).eq(start.iter().copied());

    name.contains(&b'_') && (starts_with(b"x-forwarded-") || starts_with(b"x-real-ip"))
}

/// A bit set of known header names.
#[derive(Clone, Copy, Default)]
pub(crate) struct NameSet(u64);

impl NameSet {
    pub const fn from_names(mut names: &[Name]) -> NameSet {
        let mut bits = 0;
        while let [first, rest @ ..] = names {
            bits |= 1 << *first as u32;
            names = rest;
        }
        NameSet(bits)
    }

    pub const fn union(self, other: NameSet) -> NameSet {
        NameSet(self.0 | other.0)
    }

    fn intersects(self, other: NameSet) -> bool {
        self.0 & other.0 != 0
    }
}

impl From<Name> for NameSet {
    fn from(name: Name) -> NameSet {
        NameSet(1 << name as u32)
    }
}

/// The position of a header line in the buffer.
struct Line {
    /// Empty if the name is not a known one.
    name: NameSet,
    from: usize,
    value: Range<usize>,
}

/// Capacity reserved for headers that the proxy adds: lines and bytes.
const EXTRA_CAPACITY: (usize, usize) = (8, 224);

/// The header fields of a message.
#[derive(Default)]
pub(crate) struct Fields {
    /// May still contain removed lines.
    text: Vec<u8>,
    lines: Vec<Line>,
    present: NameSet,
}

impl Fields {
    fn with_room(lines: usize, bytes: usize) -> Fields {
        Fields {
            text: Vec::with_capacity(bytes + EXTRA_CAPACITY.1),
            lines: Vec::with_capacity(lines + EXTRA_CAPACITY.0),
            present: NameSet::default(),
        }
    }

    /// Copies the headers parsed from a head of length `bytes`.
    pub fn from_parsed(headers: &[httparse::Header<'_>], bytes: usize) -> Fields {
        let mut fields = Fields::with_room(headers.len(), bytes);
        headers.iter().for_each(|field| fields.push(field.name.as_bytes(), field.value));
        fields
    }

    pub fn from_map(map: &HeaderMap) -> Fields {
        let line_bytes = |(name, value): (&HeaderName, &HeaderValue)| {
            name.as_str().len() + value.len() + ": \r\n".len()
        };
        let mut fields = Fields::with_room(map.len(), map.iter().map(line_bytes).sum());
        map.iter().for_each(|(name, value)| fields.push(name.as_ref(), value.as_bytes()));
        fields
    }

    /// Converts to a map, skipping invalid fields, which no parser would have accepted.
    pub fn to_map(&self) -> HeaderMap {
        // All values share one allocation.
        let text = Bytes::copy_from_slice(&self.text);
        let pair = |line: &Line| {
            let name = HeaderName::from_lowercase(self.name_of(line)).ok()?;
            Some((name, HeaderValue::from_maybe_shared(text.slice(line.value.clone())).ok()?))
        };

        let mut map = HeaderMap::with_capacity(self.lines.len());
        for (name, value) in self.lines.iter().filter_map(pair) {
            map.append(name, value);
        }
        map
    }

    fn name_of(&self, line: &Line) -> &[u8] {
        &self.text[line.from..line.value.start - 2]
    }

    fn value_of(&self, line: &Line) -> &[u8] {
        &self.text[line.value.clone()]
    }

    /// Appends an arbitrary header.
    pub fn push(&mut self, name: &[u8], value: &[u8]) {
        let from = self.text.len();
        self.text.extend(name.iter().map(u8::to_ascii_lowercase));
        let name = Name::from_bytes(&self.text[from..]).map(NameSet::from).unwrap_or_default();
        self.end_line(name, from, |text| text.extend_from_slice(value));
    }

    /// Completes the line whose name starts at `from`.
    fn end_line(&mut self, name: NameSet, from: usize, value: impl FnOnce(&mut Vec<u8>)) {
        self.text.extend_from_slice(b": ");
        let value_start = self.text.len();
        value(&mut self.text);
        self.lines.push(Line { name, from, value: value_start..self.text.len() });
        self.text.extend_from_slice(b"\r\n");
        self.present = self.present.union(name);
    }

    /// Appends a header, keeping others of the same name.
    pub fn add(&mut self, name: Name, value: impl AsRef<[u8]>) {
        let from = self.text.len();
        self.text.extend_from_slice(name.text());
        self.end_line(name.into(), from, |text| text.extend_from_slice(value.as_ref()));
    }

    /// Appends header `to` with the first value of header `source`.
    pub fn copy(&mut self, source: Name, to: Name) {
        let Some(value) = self.lines_named(source).next().map(|line| line.value.clone()) else {
            return;
        };
        let from = self.text.len();
        self.text.extend_from_slice(to.text());
        self.end_line(to.into(), from, |text| text.extend_from_within(value));
    }

    /// Sets a header, replacing others of the same name.
    pub fn set(&mut self, name: Name, value: impl AsRef<[u8]>) {
        self.remove(name);
        self.add(name, value);
    }

    pub fn has(&self, names: impl Into<NameSet>) -> bool {
        self.present.intersects(names.into())
    }

    fn lines_named(&self, name: Name) -> impl Iterator<Item = &Line> {
        let lines = if self.has(name) { &self.lines[..] } else { &[] };
        lines.iter().filter(move |line| line.name.intersects(name.into()))
    }

    pub fn values(&self, name: Name) -> impl Iterator<Item = &[u8]> {
        self.lines_named(name).map(|line| self.value_of(line))
    }

    /// Returns the first value.
    pub fn get(&self, name: Name) -> Option<&[u8]> {
        self.values(name).next()
    }

    /// Returns the first value if it is valid UTF-8.
    pub fn text(&self, name: Name) -> Option<&str> {
        str::from_utf8(self.get(name)?).ok()
    }

    /// Returns the first value of an arbitrary header.
    pub fn get_by_name(&self, name: &HeaderName) -> Option<&[u8]> {
        let line = self.lines.iter().find(|line| self.name_of(line) == name.as_str().as_bytes());
        line.map(|line| self.value_of(line))
    }

    /// Returns the items of an arbitrary header's comma-separated list, in lower case.
    pub fn list_by_name(&self, name: &str) -> Vec<String> {
        let lines = self.lines.iter().filter(|line| self.name_of(line) == name.as_bytes());
        let items = lines.flat_map(|line| self.value_of(line).split(|b| *b == b','));
        items.map(|item| String::from_utf8_lossy(item.trim_ascii()).to_ascii_lowercase()).collect()
    }

    /// Replaces text in a list that has no [`Name`], and returns whether it was there.
    pub fn replace_by_name(&mut self, name: &str, from: &str, to: &str) -> bool {
        let lines = self.lines.iter().filter(|line| self.name_of(line) == name.as_bytes());
        let list = Vec::from_iter(lines.map(|line| self.value_of(line))).join(&b',');
        let Some(list) = String::from_utf8(list).ok().filter(|list| list.contains(from)) else {
            return false;
        };
        self.remove_by_name(name);
        self.push(name.as_bytes(), list.replace(from, to).as_bytes());
        true
    }

    /// Removes a header that has no [`Name`].
    pub fn remove_by_name(&mut self, name: &str) {
        let mut lines = std::mem::take(&mut self.lines);
        lines.retain(|line| self.name_of(line) != name.as_bytes());
        self.lines = lines;
    }

    /// Iterates over a comma-separated list, which may span several lines.
    pub fn tokens(&self, name: Name) -> impl Iterator<Item = &[u8]> {
        self.values(name).flat_map(|value| value.split(|b| *b == b',')).map(<[u8]>::trim_ascii)
    }

    /// Returns whether a list contains `token`, ignoring case.
    pub fn has_token(&self, name: Name, token: &str) -> bool {
        self.has(name)
            && self.tokens(name).any(|candidate| candidate.eq_ignore_ascii_case(token.as_bytes()))
    }

    pub fn remove(&mut self, names: impl Into<NameSet>) {
        let names = names.into();
        if self.has(names) {
            self.lines.retain(|line| !line.name.intersects(names));
            self.present.0 &= !names.0;
        }
    }

    /// Removes the headers named in header `list`, except those in `keep`.
    pub fn remove_listed(&mut self, list: Name, keep: NameSet) {
        let is_standard = |token: &&[u8]| matches!(*token, b"keep-alive" | b"close");
        let listed =
            self.tokens(list).filter(|token| !is_standard(token)).map(<[u8]>::to_ascii_lowercase);
        let mut listed: Vec<Vec<u8>> = listed.collect();
        if listed.is_empty() {
            return;
        }
        listed.sort_unstable();
        let mut lines = std::mem::take(&mut self.lines);
        lines.retain(|line| {
            let name = self.name_of(line);
            line.name.intersects(keep)
                || listed.binary_search_by(|token| token[..].cmp(name)).is_err()
        });
        self.present = lines.iter().fold(NameSet::default(), |names, line| names.union(line.name));
        self.lines = lines;
    }

    /// Writes all lines, without the terminating blank line.
    pub fn write(&self, out: &mut Vec<u8>) {
        // Most lines are adjacent, so copy them in runs.
        let mut run = 0..0;
        for line in &self.lines {
            if line.from != run.end {
                out.extend_from_slice(&self.text[run]);
                run = line.from..line.from;
            }
            run.end = line.value.end + 2;
        }
        out.extend_from_slice(&self.text[run]);
    }
}

#[cfg(test)]
impl Fields {
    pub fn from_pairs(pairs: &[(&str, &str)]) -> Fields {
        let mut fields = Fields::default();
        pairs.iter().for_each(|(name, value)| fields.push(name.as_bytes(), value.as_bytes()));
        fields
    }

    pub fn written(&self) -> String {
        let mut out = Vec::new();
        self.write(&mut out);
        String::from_utf8_lossy(&out).into_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_keep_their_order_and_are_lowercased() {
        let mut fields =
            Fields::from_pairs(&[("Host", "X"), ("A", "1"), ("TE", "a, B"), ("te", "c")]);
        assert!(fields.has_token(Name::Te, "b") && fields.has_token(Name::Te, "C"));
        fields.copy(Name::Host, Name::ForwardedHost);
        fields.set(Name::Te, "");
        assert_eq!(fields.written(), "host: X\r\na: 1\r\nx-forwarded-host: X\r\nte: \r\n");
        assert_eq!(Fields::from_map(&fields.to_map()).written(), fields.written());
        assert_eq!(fields.get_by_name(&HeaderName::from_static("a")), Some(&b"1"[..]));
    }

    #[test]
    fn headers_listed_in_connection_are_removed() {
        let list = ("connection", "close, A,host , Date");
        let mut fields =
            Fields::from_pairs(&[("host", "x"), ("a", "1"), ("date", "2"), list, ("b", "3")]);
        fields.remove_listed(Name::Connection, Name::Host.into());
        assert!(!fields.has(Name::Date) && fields.has(Name::Connection));
        fields.remove(Name::Connection);
        assert_eq!(fields.written(), "host: x\r\nb: 3\r\n");
    }
}
