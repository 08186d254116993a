//! A fast path for patterns made of literals, `.`, `.*`, `.+` and alternatives. Most dashboard
//! patterns have this form, and compiling a regex takes longer than many queries.

/// A part of an alternative.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum WildcardPart {
    /// A literal.
    Text(String),
    /// Any character.
    AnyChar,
    /// Zero or more characters.
    AnyString,
}

/// Parses a pattern, optionally in parentheses, into alternatives. Returns `None` if it uses other
/// syntax.
pub(crate) fn alternatives(pattern: &str) -> Option<Vec<Vec<WildcardPart>>> {
    let inner = pattern.strip_prefix('(').and_then(|rest| rest.strip_suffix(')'));
    let mut alternatives = Vec::new();
    let mut parts = Vec::new();
    let mut rest = inner.unwrap_or(pattern).chars().peekable();
    while let Some(c) = rest.next() {
        match c {
            '|' => alternatives.push(std::mem::take(&mut parts)),
            '.' => match rest.peek() {
                Some('*') => {
                    rest.next();
                    parts.push(WildcardPart::AnyString);
                }
                Some('+') => {
                    rest.next();
                    parts.extend([WildcardPart::AnyChar, WildcardPart::AnyString]);
                }
                _ => parts.push(WildcardPart::AnyChar),
            },
            '\\' => push_char(&mut parts, rest.next().filter(char::is_ascii_punctuation)?),
            '+' | '*' | '?' | '(' | ')' | '[' | ']' | '{' | '}' | '^' | '$' => return None,
            c => push_char(&mut parts, c),
        }
    }
    alternatives.push(parts);
    Some(alternatives)
}

fn push_char(parts: &mut Vec<WildcardPart>, c: char) {
    match parts.last_mut() {
        Some(WildcardPart::Text(text)) => text.push(c),
        _ => parts.push(WildcardPart::Text(c.into())),
    }
}

/// Returns the alternative's text if it is a plain literal.
pub(crate) fn literal(parts: &[WildcardPart]) -> Option<&str> {
    match parts {
        [] => Some(""),
        [WildcardPart::Text(text)] => Some(text),
        _ => None,
    }
}

/// Returns whether an alternative matches the whole value.
pub(crate) fn is_match(parts: &[WildcardPart], value: &str) -> bool {
    let mut next = 0;
    let mut rest = value;
    // Backtracking point after the last `AnyString`, advanced one character at a time.
    let mut backtrack: Option<(usize, &str)> = None;
    loop {
        let remainder = match parts.get(next) {
            None if rest.is_empty() => return true,
            None => None,
            Some(WildcardPart::Text(text)) => rest.strip_prefix(&**text),
            Some(WildcardPart::AnyChar) => without_first(rest),
            Some(WildcardPart::AnyString) if next + 1 == parts.len() => return true,
            Some(WildcardPart::AnyString) => {
                backtrack = Some((next + 1, rest));
                Some(rest)
            }
        };
        if let Some(remainder) = remainder {
            (next, rest) = (next + 1, remainder);
            continue;
        }
        let Some((first, from)) = backtrack else { return false };
        let Some(from) = without_first(from) else { return false };
        backtrack = Some((first, from));
        (next, rest) = (first, from);
    }
}

fn without_first(text: &str) -> Option<&str> {
    let mut chars = text.chars();
    chars.next().map(|_| chars.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 2_000, ..ProptestConfig::default() })]

        #[test]
        fn wildcards_agree_with_regex(
            pattern in r"[ab.é|]{0,4}(\.\*|\.\+|\\.|\+|b)?[ab.|(]{0,3}(\.\*|\)|a)?",
            values in prop::collection::vec("[abé.\n]{0,6}", 8),
        ) {
            if let Some(all) = alternatives(&pattern) {
                let regex = crate::pattern::anchored(&pattern).unwrap();
                for value in &values {
                    let matched = all.iter().any(|parts| is_match(parts, value));
                    prop_assert_eq!(matched, regex.is_match(value), "{} {:?}", pattern, value);
                }
            }
        }
    }
}
