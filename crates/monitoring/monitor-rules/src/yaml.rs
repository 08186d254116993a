//! Lenient YAML parsing with readable error messages.

use crate::{FileError, FilePosition};
use serde::de::DeserializeOwned;
use serde_saphyr::Error;
use std::borrow::Cow;
use synod_base::{describe_type, explain_serde_error, hidden_mistake};

/// Maximum number of nulls that are replaced by empty strings.
const NULLS_MAX: usize = 100;
/// Maximum file size, in bytes.
const FILE_BYTES_MAX: usize = 16 << 20;

/// Parses a file's first YAML document. Errors give a position but never quote a value, because
/// such files contain passwords.
pub fn yaml<T: DeserializeOwned>(text: &str) -> Result<T, FileError> {
    let fail = |position, message| FileError { position, rule: None, message };
    if text.len() > FILE_BYTES_MAX {
        return Err(fail(None, format!("the file is larger than {FILE_BYTES_MAX} bytes")));
    }
    let mut document = Cow::Borrowed(first_document(text));
    let mut result = parse_yaml(&document);
    for _ in 0..NULLS_MAX {
        let Some(next) = result.as_ref().err().and_then(|e| without_null(&document, e)) else {
            break;
        };
        document = Cow::Owned(next);
        result = parse_yaml(&document);
    }
    result.map_err(|e| {
        let position = e.location().map(|l| FilePosition { line: l.line(), column: l.column() });
        let line = position.and_then(|pos| text.lines().nth((pos.line as usize).saturating_sub(1)));
        let line = line.unwrap_or_default();
        let indent = &line[..line.len() - line.trim_start().len()];
        let message = match hidden_mistake(line) {
            Some(message) => message.to_owned(),
            None if indent.contains('\t') => {
                "this line is indented with a tab: YAML requires spaces".into()
            }
            None => describe_error(&e),
        };
        fail(position, message)
    })
}

fn parse_yaml<T: DeserializeOwned>(text: &str) -> Result<T, Error> {
    let options = serde_saphyr::options! { with_snippet: false };
    serde_saphyr::from_str_with_options(text, options)
}

/// Replaces the null that caused a "string expected" error with an empty string, as Prometheus
/// reads it.
fn without_null(text: &str, e: &Error) -> Option<String> {
    let Error::NullIntoString { location } = e.without_snippet() else { return None };
    let line_start: usize =
        text.split_inclusive('\n').take(location.line() as usize - 1).map(str::len).sum();
    let line = text.get(line_start..)?;
    let (in_line, _) = line.char_indices().nth((location.column() as usize).checked_sub(1)?)?;
    let (before, rest) = text.split_at(line_start + in_line);
    let null_literal =
        ["~", "null", "Null", "NULL"].into_iter().find(|null| rest.starts_with(null))?;
    Some(format!("{before}''{}", &rest[null_literal.len()..]))
}

fn describe_error(e: &Error) -> String {
    match e.without_snippet() {
        Error::AliasError { error, .. } => describe_error(error),
        Error::DuplicateMappingKey { key: Some(key), .. } => format!("{key:?} is duplicated"),
        Error::InvalidScalar { ty: wanted, .. } | Error::Unexpected { expected: wanted, .. } => {
            format!("expected {}", describe_type(wanted))
        }
        Error::SerdeUnknownField { field, expected, .. } => {
            let reported =
                format!("unknown field `{field}`, expected one of `{}`", expected.join("`, `"));
            explain_serde_error(&reported).unwrap_or(reported)
        }
        Error::NullIntoString { .. } => "expected a string, got null".into(),
        Error::UnknownAnchor { .. } => "this alias refers to an undefined anchor".into(),
        Error::Budget { .. } => "the file is nested too deeply, or has too many elements".into(),
        e => {
            let reported = e.to_string();
            let reported = reported.lines().next().unwrap_or_default();
            // The position is already printed as a prefix.
            let reported = reported.rfind(" at line ").map_or(reported, |pos| &reported[..pos]);
            explain_serde_error(reported).unwrap_or_else(|| {
                "invalid YAML: check the indentation, quotes and brackets".into()
            })
        }
    }
}

/// Returns a YAML file's first document, which is all that Prometheus reads. Many files end with
/// `---`.
pub fn first_document(text: &str) -> &str {
    let mut pos = 0;
    let mut started = false;
    for line in text.split_inclusive('\n') {
        let trimmed = line.trim_end();
        if started && (trimmed == "---" || trimmed == "..." || trimmed.starts_with("--- ")) {
            return &text[..pos];
        }
        let inner = trimmed.trim_start();
        started |= !inner.is_empty() && !inner.starts_with(['#', '%']) && trimmed != "---";
        pos += line.len();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::Deserialize;

    #[derive(Deserialize, Debug)]
    #[serde(deny_unknown_fields)]
    struct Sample {
        name: Option<String>,
        count: Option<u64>,
        list: Option<Vec<String>>,
        inner: Option<Box<Sample>>,
    }

    #[test]
    fn yaml_errors_are_readable_and_omit_values() {
        for (text, wanted) in [
            ("nmae: hush\n", "1:1: unknown field \"nmae\"; did you mean \"name\"?"),
            ("name: a\nname: hush\n", "2:1: \"name\" is duplicated"),
            ("count: hush\n", "1:8: expected a non-negative whole number"),
            ("list: hush\n", "1:7: expected a list"),
            ("inner: hush\n", "1:8: expected a mapping"),
            ("name: [hush]\n", "1:7: expected a string"),
            ("name: *hush\n", "1:7: this alias refers to an undefined anchor"),
            ("name: 'hush\n", "invalid YAML: check"),
            ("name: a: hush\n", "invalid YAML: check"),
            ("inner:\n\tname: hush\n", "indented with a tab"),
            ("name:\u{a0}hush\n", "contains a no-break space"),
            ("```yaml\nname: hush\n```\n", "(```) is not YAML"),
        ] {
            let reason = yaml::<Sample>(text).expect_err(text).to_string();
            assert!(reason.contains(wanted) && !reason.contains("hush"), "{text}: {reason}");
        }
        let read: Sample = yaml("name: a\ncount: 2\nlist: [b]\n---\n").unwrap();
        assert_eq!((read.name.as_deref(), read.count), (Some("a"), Some(2)));
        assert!(read.list.is_some_and(|list| list == ["b"]) && read.inner.is_none());
        let read: Sample = yaml("name: é\nlist: [~, b, null]\n").unwrap();
        assert!(read.list.is_some_and(|list| list == ["", "b", ""]));
    }

    #[test]
    fn first_document_ends_at_the_separator() {
        for (text, first) in [
            ("a: 1\n", "a: 1\n"),
            ("# x\n---\na: 1\n---\n", "# x\n---\na: 1\n"),
            ("a: 1\n...\n", "a: 1\n"),
            ("a: |\n  ---\n  b\n", "a: |\n  ---\n  b\n"),
            ("a: 1\n--- # next\nb: 2\n", "a: 1\n"),
            ("", ""),
        ] {
            assert_eq!(first_document(text), first, "{text}");
        }
    }
}
