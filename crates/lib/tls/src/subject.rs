//! Formats a certificate's subject exactly as Java's `X500Principal` does, so that `x509` ACL
//! entries from ZooKeeper keep matching.

use x509_parser::x509::{AttributeTypeAndValue, X509Name};

/// The attribute types that RFC 2253 writes by name.
const KEYWORDS: [(&str, &str); 9] = [
    ("2.5.4.3", "CN"),
    ("2.5.4.6", "C"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.9", "STREET"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("0.9.2342.19200300.100.1.1", "UID"),
    ("0.9.2342.19200300.100.1.25", "DC"),
];

/// Formats a name by RFC 2253, which puts its last component first.
pub(crate) fn rfc2253(name: &X509Name<'_>) -> String {
    let components =
        name.iter().map(|set| set.iter().map(format_attribute).collect::<Vec<_>>().join("+"));
    let mut components: Vec<String> = components.collect();
    components.reverse();
    components.join(",")
}

fn format_attribute(attribute: &AttributeTypeAndValue<'_>) -> String {
    let oid = attribute.attr_type().to_id_string();
    let keyword = KEYWORDS.iter().find(|(known, _)| *known == oid).map(|(_, keyword)| *keyword);
    if let (Some(keyword), Ok(text)) = (keyword, attribute.as_str()) {
        return format!("{keyword}={}", escape(text));
    }
    // Any other value is written as its DER encoding.
    let value = attribute.attr_value();
    let length = match value.data.len() {
        length @ ..0x80 => format!("{length:02x}"),
        length @ 0x80..0x100 => format!("81{length:02x}"),
        length => format!("82{length:04x}"),
    };
    let contents = synod_base::hex(value.data);
    format!("{}=#{:02x}{length}{contents}", keyword.unwrap_or(&oid), value.tag().0)
}

fn escape(text: &str) -> String {
    let trimmed_range =
        text.len() - text.trim_start_matches(' ').len()..text.trim_end_matches(' ').len();
    let mut escaped = String::new();
    for (pos, c) in text.char_indices() {
        if ",=+<>#;\"\\".contains(c) || !trimmed_range.contains(&pos) {
            escaped.push('\\');
        }
        escaped.push(c);
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};
    use x509_parser::prelude::{FromDer, X509Certificate};

    #[test]
    fn subject_is_reversed_and_escaped() {
        let mut name = DistinguishedName::new();
        name.push(DnType::CustomDnType(vec![2, 5, 4, 5]), "7");
        name.push(DnType::OrganizationName, "Shop, Inc. ");
        name.push(DnType::CommonName, "kafka 1");
        let mut params = CertificateParams::default();
        params.distinguished_name = name;
        let issued = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        let (_, parsed) = X509Certificate::from_der(issued.der()).expect("valid DER");
        assert_eq!(rfc2253(parsed.subject()), r"CN=kafka 1,O=Shop\, Inc.\ ,2.5.4.5=#0c0137");
    }
}
