//! Label sets and label matchers.

use crate::wildcard::{self, WildcardPart};
use regex::Regex;
use std::fmt;
use std::sync::Arc;

/// The label that holds the metric name.
pub const NAME: &str = "__name__";

/// A label set, sorted by name, without duplicate names or empty values.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Labels(Arc<[(Arc<str>, Arc<str>)]>);

impl Labels {
    /// Builds a label set from unordered pairs. The last duplicate wins, and empty values are
    /// dropped.
    pub fn new<N: Into<Arc<str>>, V: Into<Arc<str>>>(
        pairs: impl IntoIterator<Item = (N, V)>,
    ) -> Labels {
        Labels::normalize(
            pairs.into_iter().map(|(name, value)| (name.into(), value.into())).collect(),
        )
    }

    fn normalize(mut sorted: Vec<(Arc<str>, Arc<str>)>) -> Labels {
        if !sorted.is_sorted_by(|a, b| a.0 < b.0) {
            // The sort is stable, so the last duplicate comes first and is kept.
            sorted.reverse();
            sorted.sort_by(|a, b| a.0.cmp(&b.0));
            sorted.dedup_by(|a, b| a.0 == b.0);
        }
        sorted.retain(|(_, v)| !v.is_empty());
        Labels(sorted.into())
    }

    /// Builds a label set from pairs that are already sorted, unique and non-empty.
    pub fn from_sorted(pairs: impl IntoIterator<Item = (Arc<str>, Arc<str>)>) -> Labels {
        let labels = Labels(pairs.into_iter().collect());
        debug_assert!(labels.0.is_sorted_by(|a, b| a.0 < b.0));
        labels
    }

    /// Returns a label's value, or an empty string if it is absent.
    pub fn get(&self, name: &str) -> &str {
        match self.0.binary_search_by(|(n, _)| (**n).cmp(name)) {
            Ok(index) => &self.0[index].1,
            Err(_) => "",
        }
    }

    /// Iterates over names and values.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> + Clone {
        self.0.iter().map(|(n, v)| (&**n, &**v))
    }

    /// Returns the number of labels.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether there are no labels.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns only the labels with these names.
    pub fn only(&self, names: &[String]) -> Labels {
        self.filtered(|n| names.iter().any(|wanted| wanted == n))
    }

    /// Returns all labels except those with these names.
    pub fn without(&self, names: &[String]) -> Labels {
        self.filtered(|n| !names.iter().any(|excluded| excluded == n))
    }

    /// Returns the labels without the metric name.
    pub fn without_name(&self) -> Labels {
        if self.get(NAME).is_empty() { self.clone() } else { self.filtered(|n| n != NAME) }
    }

    /// Returns a copy with label `name` set to `value`, or removed if `value` is empty.
    pub fn with(&self, name: &str, value: &str) -> Labels {
        let mut pairs: Vec<_> = self.0.iter().filter(|(n, _)| &**n != name).cloned().collect();
        if !value.is_empty() {
            let index = pairs.partition_point(|(n, _)| &**n < name);
            pairs.insert(index, (name.into(), value.into()));
        }
        Labels(pairs.into())
    }

    fn filtered(&self, keep: impl Fn(&str) -> bool) -> Labels {
        Labels(self.0.iter().filter(|(n, _)| keep(n)).cloned().collect())
    }
}

impl fmt::Display for Labels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rest: Vec<String> = self
            .iter()
            .filter(|(n, _)| *n != NAME)
            .map(|(n, v)| format!("{n}={}", quoted(v)))
            .collect();
        let name = self.get(NAME);
        match (name, rest.is_empty()) {
            ("", _) => write!(f, "{{{}}}", rest.join(", ")),
            (_, true) => f.write_str(name),
            _ => write!(f, "{name}{{{}}}", rest.join(", ")),
        }
    }
}

impl fmt::Debug for Labels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

/// Returns whether `name` is a valid label name. Invalid UTF-8 was replaced by U+FFFD on input.
pub(crate) fn is_valid_name(name: &str) -> bool {
    !name.is_empty() && !name.contains(char::REPLACEMENT_CHARACTER)
}

/// Escapes a string and wraps it in double quotes.
pub fn quoted(text: &str) -> String {
    let escaped = text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
    format!("\"{escaped}\"")
}

/// A matcher's comparison.
#[derive(Clone, Debug)]
enum MatchOp {
    Equal,
    NotEqual,
    Matches(Pattern),
    NotMatches(Pattern),
}

/// A compiled regular expression, with fast paths.
#[derive(Clone, Debug)]
enum Pattern {
    /// Matches everything.
    All,
    /// Matches one of these sorted literals.
    OneOf(Arc<[String]>),
    /// Matches one of these wildcard patterns.
    Wildcard(Arc<[Vec<WildcardPart>]>),
    /// A general regex. Clones share its search caches.
    Regex(Arc<Regex>),
}

impl Pattern {
    fn new(pattern: &str) -> Result<Pattern, String> {
        let Some(alternatives) = wildcard::alternatives(pattern) else {
            return Ok(Pattern::Regex(crate::pattern::anchored(pattern)?.into()));
        };
        let texts: Option<Vec<String>> =
            alternatives.iter().map(|parts| wildcard::literal(parts).map(str::to_owned)).collect();
        Ok(match texts {
            Some(mut texts) => {
                texts.sort_unstable();
                texts.dedup();
                Pattern::OneOf(texts.into())
            }
            None if alternatives.iter().any(|parts| parts[..] == [WildcardPart::AnyString]) => {
                Pattern::All
            }
            None => Pattern::Wildcard(alternatives.into()),
        })
    }

    fn is_match(&self, value: &str) -> bool {
        match self {
            Pattern::All => true,
            Pattern::OneOf(texts) => texts.binary_search_by(|text| (**text).cmp(value)).is_ok(),
            Pattern::Wildcard(alternatives) => {
                alternatives.iter().any(|parts| wildcard::is_match(parts, value))
            }
            Pattern::Regex(regex) => regex.is_match(value),
        }
    }
}

/// A label matcher.
#[derive(Clone, Debug)]
pub struct Matcher {
    /// The label name.
    pub name: String,
    /// The value or pattern, as written.
    pub value: String,
    test: MatchOp,
}

impl Matcher {
    /// Creates a matcher. `op` is `=`, `!=`, `=~` or `!~`. Patterns are anchored at both ends, and
    /// `.` matches any character.
    pub fn new(name: &str, op: &str, value: &str) -> Result<Matcher, String> {
        let pattern = || {
            Pattern::new(value)
                .map_err(|e| format!("the pattern {} cannot be used: {e}", quoted(value)))
        };
        let test = match op {
            "=" => MatchOp::Equal,
            "!=" => MatchOp::NotEqual,
            "=~" => MatchOp::Matches(pattern()?),
            "!~" => MatchOp::NotMatches(pattern()?),
            other => return Err(format!("{other:?} is not a label matching operator")),
        };
        Ok(Matcher { name: name.into(), value: value.into(), test })
    }

    /// Returns whether a value matches.
    pub fn is_match(&self, value: &str) -> bool {
        match &self.test {
            MatchOp::Equal => self.value == value,
            MatchOp::NotEqual => self.value != value,
            MatchOp::Matches(p) => p.is_match(value),
            MatchOp::NotMatches(p) => !p.is_match(value),
        }
    }

    /// Returns the value of an equality matcher.
    pub fn equal_to(&self) -> Option<&str> {
        matches!(self.test, MatchOp::Equal).then_some(&*self.value)
    }

    /// Returns all matching values, if the matcher lists them as literals.
    pub fn literals(&self) -> Option<&[String]> {
        match &self.test {
            MatchOp::Equal => Some(std::slice::from_ref(&self.value)),
            MatchOp::Matches(Pattern::OneOf(texts)) => Some(texts),
            _ => None,
        }
    }

    /// Returns whether every value matches.
    pub fn matches_all(&self) -> bool {
        matches!(self.test, MatchOp::Matches(Pattern::All))
    }

    /// Returns the operator's symbol.
    pub fn op(&self) -> &'static str {
        match self.test {
            MatchOp::Equal => "=",
            MatchOp::NotEqual => "!=",
            MatchOp::Matches(_) => "=~",
            MatchOp::NotMatches(_) => "!~",
        }
    }
}

impl PartialEq for Matcher {
    fn eq(&self, other: &Matcher) -> bool {
        (&self.name, self.op(), &self.value) == (&other.name, other.op(), &other.value)
    }
}

impl fmt::Display for Matcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}{}", self.name, self.op(), quoted(&self.value))
    }
}

/// Returns whether the labels satisfy all matchers.
pub fn all_match(matchers: &[Matcher], labels: &Labels) -> bool {
    matchers.iter().all(|m| m.is_match(labels.get(&m.name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matcher_fast_paths_agree_with_regex() {
        let values = ["", "a", "b", "a.b", "a|b", "axb", "ab", "c\nd", "é", "(a)"];
        for pattern in [
            ".*", ".+", "", "a", "a|b", "(a|b)", "b|a|b", "a\\.b|c", "|a", "a|", "()", "(a)|(b)",
            "a.b", "a\\|b", "\\(a\\)", "é|x", "c\nd", "a\\-b", "(a|b", "a)", "^a$", "a|b.*",
        ] {
            let search = crate::pattern::anchored(pattern);
            let matcher = Matcher::new("l", "=~", pattern);
            assert_eq!(search.is_ok(), matcher.is_ok(), "{pattern}");
            let (Ok(search), Ok(matcher)) = (search, matcher) else { continue };
            let not = Matcher::new("l", "!~", pattern).unwrap();
            for value in values {
                assert_eq!(matcher.is_match(value), search.is_match(value), "{pattern} {value:?}");
                assert_eq!(not.is_match(value), !search.is_match(value), "{pattern} {value:?}");
                let listed = matcher.literals().is_none_or(|all| {
                    all.iter().any(|text| text == value) == matcher.is_match(value)
                });
                assert!(listed, "{pattern} {value:?}");
            }
        }
        let make_matcher = |pattern: &str| Matcher::new("l", "=~", pattern).unwrap();
        assert_eq!(
            make_matcher("b|a\\.b").literals(),
            Some(&["a.b".to_owned(), "b".to_owned()][..])
        );
        assert!(
            make_matcher(".*").matches_all()
                && !make_matcher(".+").matches_all()
                && make_matcher("a.*").literals().is_none()
        );
    }
}
