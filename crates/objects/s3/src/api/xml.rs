//! XML in requests.

use crate::error::{S3Error, S3Result};
pub use synod_s3_records::xml::{Element, XmlWriter};

/// Parses a request whose root element must be `root`.
pub fn parse_document(text: &[u8], root: &str) -> S3Result<Element> {
    synod_s3_records::xml::parse_document(text, root).map_err(|reason| {
        S3Error::bad_request("MalformedXML", format!("In the request: {reason}."))
    })
}
