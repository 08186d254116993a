//! Minimal XML for S3: a writer, and a strict parser for small documents.

use std::fmt::Write;

/// The owner of all buckets, regardless of who created them.
pub const OWNER: &str = "synod";
const NAMESPACE: &str = "http://s3.amazonaws.com/doc/2006-03-01/";
/// The maximum nesting depth of a request. S3 needs three levels.
const DEPTH_MAX: usize = 8;
/// The maximum number of tags per request, since a parsed tag needs far more memory than its text.
/// 10,000 parts need 180,000.
const TAGS_MAX: usize = 250_000;

pub struct XmlWriter {
    out: String,
    open: Vec<&'static str>,
}

impl XmlWriter {
    /// Starts a document with S3's namespace, as used for results.
    pub fn new(root: &'static str) -> XmlWriter {
        XmlWriter::root(root, &format!(" xmlns=\"{NAMESPACE}\""))
    }

    /// Starts a document without a namespace, as used for errors.
    pub fn without_namespace(root: &'static str) -> XmlWriter {
        XmlWriter::root(root, "")
    }

    fn root(root: &'static str, attributes: &str) -> XmlWriter {
        let declaration = "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n";
        XmlWriter { out: format!("{declaration}<{root}{attributes}>"), open: vec![root] }
    }

    /// Opens an element.
    pub fn open(&mut self, name: &'static str) -> &mut XmlWriter {
        let _ = write!(self.out, "<{name}>");
        self.open.push(name);
        self
    }

    /// Closes the innermost open element.
    pub fn close(&mut self) -> &mut XmlWriter {
        if let Some(name) = self.open.pop() {
            let _ = write!(self.out, "</{name}>");
        }
        self
    }

    /// Writes an element with escaped text.
    pub fn text(&mut self, name: &str, text: &str) -> &mut XmlWriter {
        let _ = write!(self.out, "<{name}>");
        self.write_escaped(text);
        let _ = write!(self.out, "</{name}>");
        self
    }

    /// Writes escaped text into the open element.
    pub fn write_escaped(&mut self, text: &str) -> &mut XmlWriter {
        for c in text.chars() {
            match c {
                '&' => self.out.push_str("&amp;"),
                '<' => self.out.push_str("&lt;"),
                '>' => self.out.push_str("&gt;"),
                '"' => self.out.push_str("&quot;"),
                c if c.is_control() => {
                    let _ = write!(self.out, "&#{};", u32::from(c));
                }
                c => self.out.push(c),
            }
        }
        self
    }

    /// Writes an owner or initiator element. `None` means the cluster.
    pub fn owner(&mut self, element: &'static str, owner: &Option<String>) -> &mut XmlWriter {
        let name = owner.as_deref().unwrap_or(OWNER);
        self.open(element).text("ID", name).text("DisplayName", name).close()
    }

    /// Writes a user grantee, with the type attribute that clients need.
    pub fn grantee(&mut self, user: &str) -> &mut XmlWriter {
        let kind =
            "xmlns:xsi=\"http://www.w3.org/2001/XMLSchema-instance\" xsi:type=\"CanonicalUser\"";
        let _ = write!(self.out, "<Grantee {kind}>");
        self.text("ID", user).text("DisplayName", user);
        self.out.push_str("</Grantee>");
        self
    }

    /// Writes a group grantee.
    pub fn group(&mut self, uri: &str) -> &mut XmlWriter {
        let kind = "xmlns:xsi=\"http://www.w3.org/2001/XMLSchema-instance\" xsi:type=\"Group\"";
        let _ = write!(self.out, "<Grantee {kind}>");
        self.text("URI", uri);
        self.out.push_str("</Grantee>");
        self
    }

    /// Writes an element with an unescaped value, such as a number.
    pub fn value(&mut self, name: &str, value: impl std::fmt::Display) -> &mut XmlWriter {
        let _ = write!(self.out, "<{name}>{value}</{name}>");
        self
    }

    /// Closes all open elements and returns the document.
    pub fn finish(mut self) -> String {
        while !self.open.is_empty() {
            self.close();
        }
        self.out
    }
}

/// A parsed XML element.
#[derive(Default, Debug, PartialEq, Eq)]
pub struct Element {
    /// The name, without a namespace prefix.
    pub name: String,
    /// The text directly inside the element.
    pub text: String,
    /// The child elements.
    pub children: Vec<Element>,
}

impl Element {
    /// Returns the first child with this name.
    pub fn child(&self, name: &str) -> Option<&Element> {
        self.children.iter().find(|child| child.name == name)
    }

    /// Returns a child's trimmed text.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.child(name).map(|child| child.text.trim())
    }

    /// Returns a child's untrimmed text, since keys may begin or end with spaces.
    pub fn get_untrimmed(&self, name: &str) -> Option<&str> {
        self.child(name).map(|child| child.text.as_str())
    }
}

/// Parses a document whose root element must be `root`.
pub fn parse_document(text: &[u8], root: &str) -> Result<Element, String> {
    let text = std::str::from_utf8(text).map_err(|_| "the document is not valid UTF-8")?;
    let element = parse(text.trim_start_matches('\u{feff}'))?;
    if element.name != root {
        return Err(format!("expected <{root}>, got <{}>", element.name));
    }
    Ok(element)
}

fn parse(mut rest: &str) -> Result<Element, String> {
    if rest.matches('<').nth(TAGS_MAX).is_some() {
        return Err(format!("more than {TAGS_MAX} tags"));
    }
    // The bottom of the stack is a placeholder that receives the root.
    let mut open = vec![Element::default()];
    while let Some(pos) = rest.find('<') {
        let (text, tag) = rest.split_at(pos);
        let top = open.last_mut().ok_or("too many closing tags")?;
        unescape(text, &mut top.text)?;
        if let Some(comment) = tag.strip_prefix("<!--") {
            rest = comment.split_once("-->").ok_or("unterminated comment")?.1;
            continue;
        }
        let (tag, after) = tag[1..].split_once('>').ok_or("unterminated tag")?;
        rest = after;
        if tag.starts_with('?') {
            continue;
        }
        if tag.starts_with('!') {
            return Err("declarations and CDATA are not supported".into());
        }
        if let Some(name) = tag.strip_prefix('/') {
            let closed = open.pop().ok_or("too many closing tags")?;
            if open.is_empty() || closed.name != local_name(name) {
                return Err(format!("unexpected closing tag </{name}>"));
            }
            open.last_mut().ok_or("no root")?.children.push(closed);
            continue;
        }
        let (tag, empty) = tag.strip_suffix('/').map_or((tag, false), |tag| (tag, true));
        let element = Element { name: local_name(tag).to_owned(), ..Element::default() };
        if empty {
            top.children.push(element);
        } else if open.len() > DEPTH_MAX {
            return Err(format!("elements are nested more than {DEPTH_MAX} levels deep"));
        } else {
            open.push(element);
        }
    }
    let mut document = match (open.pop(), open.is_empty()) {
        (Some(document), true) => document,
        _ => return Err("unclosed element".into()),
    };
    if document.children.len() != 1 || !document.text.trim().is_empty() || !rest.trim().is_empty() {
        return Err("expected exactly one root element".into());
    }
    document.children.pop().ok_or_else(|| "the document has no elements".into())
}

/// Returns a tag's name without attributes or namespace prefix.
fn local_name(tag: &str) -> &str {
    let name = tag.split_ascii_whitespace().next().unwrap_or_default();
    name.rsplit(':').next().unwrap_or_default()
}

fn unescape(mut text: &str, out: &mut String) -> Result<(), String> {
    while let Some((plain, rest)) = text.split_once('&') {
        out.push_str(plain);
        let (name, rest) = rest.split_once(';').ok_or("unescaped & in text")?;
        let number = match name.strip_prefix("#x") {
            Some(digits) => u32::from_str_radix(digits, 16).ok(),
            None => name.strip_prefix('#').and_then(|digits| digits.parse().ok()),
        };
        out.push(match name {
            "amp" => '&',
            "lt" => '<',
            "gt" => '>',
            "quot" => '"',
            "apos" => '\'',
            _ => number.and_then(char::from_u32).ok_or(format!("unknown entity &{name};"))?,
        });
        text = rest;
    }
    out.push_str(text);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn xml_round_trips_special_characters() {
        let mut xml = XmlWriter::new("Delete");
        for key in ["a&b<c>\"'d\r\n\u{1}", " ä ", ""] {
            xml.open("Object").text("Key", key).close();
        }
        xml.value("Quiet", true);
        let read = parse_document(xml.finish().as_bytes(), "Delete").unwrap();
        let keys: Vec<_> = read.children.iter().filter_map(|o| o.get_untrimmed("Key")).collect();
        assert_eq!(keys, ["a&b<c>\"'d\r\n\u{1}", " ä ", ""]);
        assert_eq!(read.get("Quiet"), Some("true"));
    }

    #[test]
    fn malformed_xml_is_rejected() {
        let nested = "<a>".repeat(20) + &"</a>".repeat(20);
        for bad in [
            "",
            "x",
            "<a>",
            "<a></b>",
            "<a/><a/>",
            "<a/>x",
            "</a>",
            "<a>&</a>",
            "<a>&x;</a>",
            "<a",
            "<!DOCTYPE a><a/>",
            "<a><!-- </a>",
            "<a>&#xD800;</a>",
            &nested,
        ] {
            parse_document(bad.as_bytes(), "a").expect_err(bad);
        }
        assert!(
            parse_document(b"<?xml version='1.0'?><!-- c --><n:a x='1'><b/></n:a>\n", "a").is_ok()
        );
        assert!(parse_document(b"<b/>", "a").is_err());
    }
}
