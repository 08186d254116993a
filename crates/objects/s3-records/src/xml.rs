//! S3's XML documents. A request is read into a tree, whose size is limited.

use quick_xml::escape::resolve_xml_entity;
use quick_xml::events::{BytesDecl, BytesEnd, BytesRef, BytesStart, BytesText, Event};
use quick_xml::{Reader, Writer};
use std::fmt::Write;

/// The owner of all buckets, regardless of who created them.
pub const OWNER: &str = "synod";
const SCHEMA_NAMESPACE: &str = "http://www.w3.org/2001/XMLSchema-instance";
const NAMESPACE: &str = "http://s3.amazonaws.com/doc/2006-03-01/";
/// The maximum nesting depth of a request. S3 needs three levels.
const DEPTH_MAX: usize = 8;
/// The maximum number of tags per request, since a parsed tag needs far more memory than its text.
/// 10,000 parts need 180,000.
const TAGS_MAX: usize = 250_000;

pub struct XmlWriter {
    out: Writer<Vec<u8>>,
    open: Vec<&'static str>,
}

impl XmlWriter {
    /// Starts a document with S3's namespace, as used for results.
    pub fn new(root: &'static str) -> XmlWriter {
        XmlWriter::root(root, &[("xmlns", NAMESPACE)])
    }

    /// Starts a document without a namespace, as used for errors.
    pub fn without_namespace(root: &'static str) -> XmlWriter {
        XmlWriter::root(root, &[])
    }

    fn root(root: &'static str, attributes: &[(&str, &str)]) -> XmlWriter {
        let mut xml = XmlWriter { out: Writer::new(Vec::new()), open: Vec::new() };
        xml.write(Event::Decl(BytesDecl::new("1.0", Some("UTF-8"), None)));
        xml.write(Event::Text(BytesText::from_escaped("\n")));
        xml.open_with(root, attributes);
        xml
    }

    fn write(&mut self, event: Event<'_>) -> &mut XmlWriter {
        self.out.write_event(event).expect("writing to memory cannot fail");
        self
    }

    fn open_with(&mut self, name: &'static str, attributes: &[(&str, &str)]) -> &mut XmlWriter {
        self.open.push(name);
        self.write(Event::Start(BytesStart::new(name).with_attributes(attributes.iter().copied())))
    }

    /// Opens an element.
    pub fn open(&mut self, name: &'static str) -> &mut XmlWriter {
        self.open_with(name, &[])
    }

    /// Closes the innermost open element.
    pub fn close(&mut self) -> &mut XmlWriter {
        if let Some(name) = self.open.pop() {
            self.write(Event::End(BytesEnd::new(name)));
        }
        self
    }

    /// Writes an element with escaped text.
    pub fn text(&mut self, name: &str, text: &str) -> &mut XmlWriter {
        self.write(Event::Start(BytesStart::new(name))).write_escaped(text);
        self.write(Event::End(BytesEnd::new(name)))
    }

    /// Writes escaped text into the open element.
    pub fn write_escaped(&mut self, text: &str) -> &mut XmlWriter {
        self.write(Event::Text(BytesText::from_escaped(escape(text))))
    }

    /// Writes an owner or initiator element. `None` means the cluster.
    pub fn owner(&mut self, element: &'static str, owner: &Option<String>) -> &mut XmlWriter {
        let name = owner.as_deref().unwrap_or(OWNER);
        self.open(element).text("ID", name).text("DisplayName", name).close()
    }

    /// Opens a grantee, with the type attribute that clients need.
    fn open_grantee(&mut self, kind: &str) -> &mut XmlWriter {
        self.open_with("Grantee", &[("xmlns:xsi", SCHEMA_NAMESPACE), ("xsi:type", kind)])
    }

    /// Writes a user grantee.
    pub fn grantee(&mut self, user: &str) -> &mut XmlWriter {
        self.open_grantee("CanonicalUser").text("ID", user).text("DisplayName", user).close()
    }

    /// Writes a group grantee.
    pub fn group(&mut self, uri: &str) -> &mut XmlWriter {
        self.open_grantee("Group").text("URI", uri).close()
    }

    /// Writes an element with an unescaped value, such as a number.
    pub fn value(&mut self, name: &str, value: impl std::fmt::Display) -> &mut XmlWriter {
        self.write(Event::Start(BytesStart::new(name)));
        self.write(Event::Text(BytesText::from_escaped(value.to_string())));
        self.write(Event::End(BytesEnd::new(name)))
    }

    /// Closes all open elements and returns the document.
    pub fn finish(mut self) -> String {
        while !self.open.is_empty() {
            self.close();
        }
        String::from_utf8(self.out.into_inner()).expect("only strings were written")
    }
}

/// Escapes text as S3 does. The library has no such mode: it leaves control characters as they are, so a
/// client would read a key with other line ends.
fn escape(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            c if c.is_control() => {
                let _ = write!(out, "&#{};", u32::from(c));
            }
            c => out.push(c),
        }
    }
    out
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

fn parse(text: &str) -> Result<Element, String> {
    if text.matches('<').nth(TAGS_MAX).is_some() {
        return Err(format!("more than {TAGS_MAX} tags"));
    }

    let mut reader = Reader::from_str(text);
    // The element being read. At first it is a placeholder that receives the root.
    let mut current = Element::default();
    let mut parents = Vec::new();
    loop {
        match reader.read_event().map_err(|e| e.to_string())? {
            Event::Start(_) if parents.len() == DEPTH_MAX => {
                return Err(format!("elements are nested more than {DEPTH_MAX} levels deep"));
            }
            Event::Start(tag) => parents.push(std::mem::replace(&mut current, element_of(&tag))),
            Event::Empty(tag) => current.children.push(element_of(&tag)),
            Event::End(_) => {
                let parent = parents.pop().ok_or("too many closing tags")?;
                let closed = std::mem::replace(&mut current, parent);
                current.children.push(closed);
            }
            Event::Text(text) => current.text.push_str(&text),
            Event::CData(text) => current.text.push_str(&text),
            Event::GeneralRef(reference) => resolve(&reference, &mut current.text)?,
            Event::DocType(_) => return Err("declarations are not supported".into()),
            Event::Comment(_) | Event::Decl(_) | Event::PI(_) => {}
            Event::Eof => break,
        }
    }

    if !parents.is_empty() {
        return Err("unclosed element".into());
    }
    match current.children.pop() {
        Some(root) if current.children.is_empty() && current.text.trim().is_empty() => Ok(root),
        _ => Err("expected exactly one root element".into()),
    }
}

fn element_of(tag: &BytesStart<'_>) -> Element {
    Element { name: tag.local_name().into_inner().to_owned(), ..Element::default() }
}

/// Appends the text that a reference stands for.
fn resolve(reference: &BytesRef<'_>, out: &mut String) -> Result<(), String> {
    let name: &str = reference;
    // XML forbids this character, but a key may contain it.
    if matches!(name, "#0" | "#x0") {
        out.push('\0');
    } else if let Some(c) = reference.resolve_char_ref().map_err(|e| e.to_string())? {
        out.push(c);
    } else {
        out.push_str(resolve_xml_entity(name).ok_or_else(|| format!("unknown entity &{name};"))?);
    }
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
    fn documents_have_the_bytes_that_clients_expect() {
        let mut xml = XmlWriter::without_namespace("a");
        xml.text("Key", "\"'\r\0").text("Empty", "").value("Size", 1).group("all");
        let document = xml.finish();

        let expected = "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<a><Key>&quot;'&#13;&#0;</Key>\
                        <Empty></Empty><Size>1</Size><Grantee \
                        xmlns:xsi=\"http://www.w3.org/2001/XMLSchema-instance\" xsi:type=\"Group\">\
                        <URI>all</URI></Grantee></a>";
        assert_eq!(document, expected);
        let read = parse_document(document.as_bytes(), "a").unwrap();
        assert_eq!(read.get_untrimmed("Key"), Some("\"'\r\0"));
    }

    #[test]
    fn depth_and_tags_are_limited() {
        let nested = |depth| "<a>".repeat(depth) + &"</a>".repeat(depth);
        assert!(parse(&nested(DEPTH_MAX)).is_ok() && parse(&nested(DEPTH_MAX + 1)).is_err());

        let wide = |tags: usize| format!("<a>{}</a>", "<b/>".repeat(tags - 2));
        assert!(parse(&wide(TAGS_MAX)).is_ok() && parse(&wide(TAGS_MAX + 1)).is_err());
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
