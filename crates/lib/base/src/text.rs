//! Readable parse errors for user-written text files.

/// Rewrites a serde error about a field or value in plain language. Omits string values, which may
/// be secret. Returns `None` for other errors, such as syntax errors.
pub fn explain_serde_error(message: &str) -> Option<String> {
    let quoted = |text: &str| text.split('`').nth(1).map(str::to_owned);
    if let Some(names) = message.strip_prefix("unknown field ") {
        let name = quoted(names)?;
        let hint = match closest_name(&name, names.split('`').skip(3).step_by(2)) {
            Some(known) => format!("; did you mean {known:?}?"),
            None => String::new(),
        };
        return Some(format!("unknown field {name:?}{hint}"));
    }
    if let Some(name) = message.strip_prefix("missing field ") {
        return Some(format!("{} is missing", quoted(name)?));
    }
    let value =
        message.strip_prefix("invalid type: ").or(message.strip_prefix("invalid value: "))?;
    let (found, expected) = value.rsplit_once(", expected ")?;
    Some(format!("expected {}, found {}", describe_type(expected), describe_type(found)))
}

/// Translates a parser's name for a type into plain language.
pub fn describe_type(name: &str) -> String {
    let description = match name {
        "u8" => "a whole number from 0 to 255",
        "u16" => "a whole number from 0 to 65535",
        "u32" => "a whole number from 0 to 4294967295",
        "u64" | "usize" => "a non-negative whole number",
        "i8" | "i16" | "i32" | "i64" | "isize" => "a whole number",
        "f32" | "f64" | "floating point" => "a number",
        "a boolean" | "boolean" => "true or false",
        "null" | "unit value" | "Option value" => "nothing",
        _ if name.starts_with("seq") || name == "a sequence" => "a list",
        _ if name.starts_with("map") || name.starts_with("struct") || name == "a map" => {
            "a mapping"
        }
        _ if name.contains("string") || name.contains("scalar") => "a string",
        _ => name,
    };
    // serde quotes a number or boolean in backticks after its type. Show that value instead.
    name.split('`').nth(1).filter(|_| !name.starts_with("string")).unwrap_or(description).to_owned()
}

/// Returns the closest known name within an edit distance of two.
fn closest_name<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let (edits, known) = known.map(|known| (strsim::levenshtein(name, known), known)).min()?;
    (edits <= 2 && edits < name.chars().count()).then_some(known)
}

/// Describes a hard-to-see mistake in a config line: a no-break space or a Markdown fence.
pub fn hidden_mistake(line: &str) -> Option<&'static str> {
    let before_quotes = line.split(['"', '\'']).next().unwrap_or_default();
    if before_quotes.contains('\u{a0}') {
        return Some(
            "this line contains a no-break space, often copied from a web page: use a plain space",
        );
    }
    line.starts_with("```").then_some("a Markdown code fence (```) is not YAML: remove this line")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deserialization_errors_omit_string_values() {
        for (message, plain) in [
            (
                "unknown field `nmae`, expected one of `data-dir`, `name`",
                "unknown field \"nmae\"; did you mean \"name\"?",
            ),
            ("unknown field `x`, expected `name`", "unknown field \"x\""),
            ("missing field `input`", "input is missing"),
            (
                "invalid type: string \"hush, expected\", expected u64",
                "expected a non-negative whole number, found a string",
            ),
            (
                "invalid value: integer `70000`, expected u16",
                "expected a whole number from 0 to 65535, found 70000",
            ),
            ("invalid type: map, expected a sequence", "expected a list, found a mapping"),
            ("invalid type: sequence, expected a string", "expected a string, found a list"),
        ] {
            assert_eq!(explain_serde_error(message).as_deref(), Some(plain), "{message}");
        }
        assert_eq!(explain_serde_error("unclosed array, expected `]`"), None);
    }
}
