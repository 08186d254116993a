//! Translates RE2 syntax, which Prometheus uses, to the syntax of the `regex` crate.
//!
//! In RE2, `\d`, `\w`, `\s` and `\b` are ASCII-only; a brace that starts no repetition is literal;
//! character classes have no nesting or set operations; and `\Q…\E` quotes text. Some extensions to
//! RE2 are accepted (`(?x)`, repetition counts above 1,000).

use regex::Regex;
use std::iter::Peekable;
use std::str::Chars;

/// Maximum compiled size of a pattern.
const BYTES_MAX: usize = 1 << 20;

/// Compiles a fully anchored pattern in which `.` matches any character.
pub fn anchored(pattern: &str) -> Result<Regex, String> {
    compile(&format!("^(?s:{})$", translate(pattern)))
}

/// Compiles a pattern without anchoring it.
pub fn unanchored(pattern: &str) -> Result<Regex, String> {
    compile(&translate(pattern))
}

fn compile(pattern: &str) -> Result<Regex, String> {
    let built = regex::RegexBuilder::new(pattern).size_limit(BYTES_MAX).build();
    built.map_err(|e| match e {
        regex::Error::CompiledTooBig(_) => "the compiled pattern is too large".into(),
        // Keep only the last line, since the earlier ones show the translated pattern.
        e => {
            let message = e.to_string();
            let last = message.lines().last().unwrap_or_default();
            last.trim_start_matches("error: ").to_owned()
        }
    })
}

/// Translates a pattern to `regex` syntax. An invalid pattern stays invalid.
fn translate(pattern: &str) -> String {
    let mut out = String::with_capacity(pattern.len());
    let mut rest = pattern.chars().peekable();
    while let Some(c) = rest.next() {
        match c {
            '\\' => escape(&mut out, &mut rest),
            '[' => class(&mut out, &mut rest),
            '{' if !is_repetition(rest.clone()) => out.push_str("\\{"),
            _ => out.push(c),
        }
    }
    out
}

/// Returns whether the text after a brace makes it a repetition: `3}`, `3,}` or `3,5}`.
fn is_repetition(rest: Peekable<Chars<'_>>) -> bool {
    let inner: String = rest.take_while(|c| c.is_ascii_digit() || matches!(c, ',' | '}')).collect();
    // `inner` includes the closing brace and possibly more.
    let Some((inner, _)) = inner.split_once('}') else { return false };
    let (min, max) = inner.split_once(',').unwrap_or((inner, ""));
    !min.is_empty() && !max.contains(',')
}

/// Returns the characters of the class `\d`, `\w` or `\s`, without brackets.
fn perl_class(letter: char) -> Option<&'static str> {
    match letter.to_ascii_lowercase() {
        'd' => Some("0-9"),
        'w' => Some("0-9A-Za-z_"),
        's' => Some("\\t\\n\\f\\r "),
        _ => None,
    }
}

fn escape(out: &mut String, rest: &mut Peekable<Chars<'_>>) {
    let Some(c) = rest.next() else { return out.push('\\') };
    match (c, perl_class(c)) {
        ('Q', _) => {
            let text: String = rest.by_ref().collect();
            let (quoted, after) = text.split_once("\\E").unwrap_or((&text, ""));
            out.push_str(&regex::escape(quoted));
            out.push_str(&translate(after));
        }
        ('b', _) => out.push_str("(?-u:\\b)"),
        // The `regex` crate would read these as word boundaries.
        ('<' | '>', _) => out.push(c),
        (_, Some(kind)) => {
            let not = if c.is_ascii_uppercase() { "^" } else { "" };
            out.push_str(&format!("[{not}{kind}]"));
        }
        _ => out.extend(['\\', c]),
    }
}

/// Translates a character class up to its closing bracket.
fn class(out: &mut String, rest: &mut Peekable<Chars<'_>>) {
    out.push('[');
    out.extend(rest.next_if_eq(&'^'));
    // A leading `]` is literal.
    if rest.next_if_eq(&']').is_some() {
        out.push_str("\\]");
    }
    let mut before = None;
    while let Some(c) = rest.next() {
        match c {
            ']' => return out.push(']'),
            '[' if rest.peek() == Some(&':') => {
                out.push('[');
                // Copy up to `:]`, or to the end if the pattern is invalid.
                while let Some(inner) = rest.next() {
                    out.push(inner);
                    if inner == ':' && rest.next_if_eq(&']').is_some() {
                        out.push(']');
                        break;
                    }
                }
            }
            '[' | '&' | '~' => out.extend(['\\', c]),
            '-' if before == Some('-') => out.push_str("\\-"),
            '\\' => match rest.next() {
                None => out.push('\\'),
                Some(letter) => match perl_class(letter) {
                    Some(kind) if letter.is_ascii_uppercase() => {
                        out.push_str(&format!("[^{kind}]"));
                    }
                    Some(kind) => out.push_str(kind),
                    None if matches!(letter, '<' | '>') => out.push(letter),
                    None => out.extend(['\\', letter]),
                },
            },
            _ => out.push(c),
        }
        before = Some(c);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_follow_re2_semantics() {
        for (pattern, takes, not) in [
            (r"\d+", "12", "\u{0663}"),
            (r"\D", "\u{0663}", "1"),
            (r"\w", "_", "é"),
            (r"[\w-]+", "a-b", "é"),
            (r"[^\d]", "x", "5"),
            (r"[\D]", "x", "5"),
            (r"a\sb", "a\tb", "a\u{a0}b"),
            (r".*\bé", " aé", "é"),
            ("{", "{", "x"),
            ("a{,3}", "a{,3}", "aa"),
            ("a{2}", "aa", "a{2}"),
            ("a{2,}b", "aaab", "ab"),
            ("x{a}{2}", "x{a}}", "x{a}{2}"),
            ("a{3", "a{3", "aaa"),
            ("[a&&b]+", "a&b", "x"),
            ("[[a]", "[", "x"),
            ("[[a]]", "[]", "a"),
            ("[]a]+", "]a", "x"),
            ("[^]a]", "x", "]"),
            ("[[:digit:]x]+", "1x", ":"),
            ("[a~~b]+", "~a", "x"),
            ("[+--]+", "+,-", "."),
            (r"\Qa.b\E.", "a.bc", "axbc"),
            (r"\Q[", "[", "x"),
            (r"\<a\>", "<a>", "a"),
            (r"a\.b", "a.b", "axb"),
            ("(a|b)c", "bc", "ab"),
        ] {
            let regex = anchored(pattern).unwrap_or_else(|e| panic!("{pattern}: {e}"));
            assert!(regex.is_match(takes), "{pattern} {takes:?} as {}", regex.as_str());
            assert!(!regex.is_match(not), "{pattern} {not:?} as {}", regex.as_str());
        }
        for wrong in ["(", "[a", "a**b)", r"\", "[b-a]", "(?=x)", r"\1", "[a--b]", "+"] {
            assert!(anchored(wrong).is_err_and(|error| !error.contains('\n')), "{wrong}");
        }
        assert_eq!(anchored("(a").err().as_deref(), Some("unclosed group"));
        assert!(unanchored("b").is_ok_and(|r| r.is_match("abc")));
    }
}
