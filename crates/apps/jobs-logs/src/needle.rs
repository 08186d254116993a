//! Finds the few lines worth decoding in a block of output, or of the archive's JSON.

use super::LogFilter;
use super::errors::ERROR_HINT;
use regex::bytes::Regex;

/// A pattern that occurs in every line that a filter selects, and possibly in others.
pub struct Needle(Regex);

/// Returns a pattern for the longest part of a literal pattern that JSON leaves as it is.
fn literal_part(pattern: &str) -> Option<String> {
    let flags = if pattern.starts_with("(?i)") { "(?i)" } else { "" };
    let mut chars = pattern[flags.len()..].chars();
    let mut literal = String::new();
    while let Some(c) = chars.next() {
        literal.push(match c {
            // `\<` and `\>` are word boundaries.
            '\\' => chars.next().filter(|c| c.is_ascii_punctuation() && !"<>".contains(*c))?,
            _ if ".+*?()|[]{}^$".contains(c) => return None,
            _ => c,
        });
    }
    let parts = literal.split(|c: char| c.is_control() || "\"\\\u{fffd}".contains(c));
    let longest = parts.max_by_key(|part| part.len()).filter(|part| !part.is_empty())?;
    Some(format!("{flags}{}", regex::escape(longest)))
}

impl Needle {
    /// Returns `None` if every line has to be looked at.
    pub fn of(filter: &LogFilter) -> Option<Needle> {
        let pattern = match &filter.grep {
            Some(grep) => literal_part(grep.as_str()),
            None => filter.errors_only.then(|| ERROR_HINT.into()),
        };
        Regex::new(&pattern?).ok().map(Needle)
    }

    /// Returns the position of the last byte of its next occurrence.
    pub fn find(&self, block: &[u8], from: usize) -> Option<usize> {
        self.0.shortest_match_at(block, from).map(|end| end - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_literal_patterns_have_a_needle() {
        assert_eq!(literal_part(r"(?i)a\.b c").as_deref(), Some(r"(?i)a\.b c"));
        assert_eq!(literal_part(r#"id="abcd"\\x"#).as_deref(), Some("abcd"));
        for pattern in ["", "a|b", "ab?", r"\d", r"\<a", "\"", "^a", "(?x)a b"] {
            assert_eq!(literal_part(pattern), None, "{pattern}");
        }
    }

    #[test]
    fn hint_finds_each_kind_of_error_as_text_and_as_json() {
        let needle = Needle::of(&LogFilter { errors_only: true, ..LogFilter::default() }).unwrap();
        let record = |text: &str| serde_json::json!({"stream": "stderr", "text": text}).to_string();
        for line in [
            "08:00:00 [E] the file is locked",
            "08:00:00 [\x1b[31mE\x1b[0m] the file is locked",
            "Segmentation fault",
            "ERR no",
            "\x1b[31mERR\x1b[0m no",
            "CardError: no",
            r#"{"level":50,"msg":"no"}"#,
            "E0102 15:04:05.000000 1 a.go:1] no",
            "thread 'main' panicked at a.rs:1:1:",
            "a.rb:1:in 'b': no",
            "\tat Shop.Cart.Load()",
            "    (shop 0.1.0) lib/cart.ex:12: Cart.get/1",
        ] {
            let is_found = |text: &str| needle.find(text.as_bytes(), 0).is_some();
            assert!(is_found(line) && is_found(&record(line)), "{line}");
        }
        assert_eq!(needle.find(record(r#"{"level":30}"#).as_bytes(), 0), None);
    }
}
