//! Removes the texts of deleted events from the records that quote them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};

const DELETED: &str = "(deleted)";
/// A record may shorten a quote, so a start of this length counts as the whole text.
const HEAD_BYTES: usize = 100;

/// The texts that records may no longer quote, by the service that has written them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Erasure(BTreeMap<String, BTreeSet<String>>);

impl<'a> FromIterator<&'a (String, String)> for Erasure {
    /// Takes pairs of a service and a text.
    fn from_iter<I: IntoIterator<Item = &'a (String, String)>>(pairs: I) -> Erasure {
        let mut erasure = Erasure::default();
        for (service, text) in pairs.into_iter().filter(|(_, text)| !text.is_empty()) {
            let texts = erasure.0.entry(service.clone()).or_default();
            texts.insert(text.clone());

            // A quote in a sentence leaves these out.
            let printable = text.replace(|c: char| c.is_control() || c == '`', "");
            texts.extend(Some(printable).filter(|text| !text.is_empty()));
        }
        erasure
    }
}

impl Erasure {
    /// Returns each service with each of its texts.
    pub fn texts(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().flat_map(|(service, texts)| texts.iter().map(|text| (&**service, &**text)))
    }

    /// Replaces the quotes in a text, and returns whether it had any.
    ///
    /// A service's texts count only if it is among the record's `subjects`, or if the text names it.
    /// Otherwise a team could log a phrase and delete it, to blot it out of everybody's incidents.
    pub fn apply(&self, subjects: &[&str], text: &mut String) -> bool {
        let mut has_changed = false;
        for (service, quotes) in &self.0 {
            if (subjects.contains(&service.as_str()) || text.contains(service))
                && let Some(erased) = without(quotes, text)
            {
                *text = erased;
                has_changed = true;
            }
        }
        has_changed
    }

    /// Applies it to the end of a program's output, whose first line may have lost its start.
    pub fn apply_to_tail(&self, subjects: &[&str], tail: &mut String) -> bool {
        let first = tail.lines().next().unwrap_or_default();
        let mut quotes = subjects.iter().filter_map(|subject| self.0.get(*subject)).flatten();

        let is_cut = !first.trim().is_empty() && quotes.any(|quote| quote.ends_with(first));
        if is_cut {
            tail.replace_range(..first.len(), DELETED);
        }
        is_cut | self.apply(subjects, tail)
    }

    /// Applies it to several texts of one record.
    pub fn apply_all<'t>(
        &self,
        subjects: &[&str],
        texts: impl IntoIterator<Item = &'t mut String>,
    ) -> bool {
        texts.into_iter().filter_map(|text| self.apply(subjects, text).then_some(())).count() > 0
    }
}

/// Returns a text without the quotes, or `None` if it has none.
fn without(quotes: &BTreeSet<String>, text: &str) -> Option<String> {
    let is_boundary = |at: usize| {
        let [before, after] = [text[..at].chars().next_back(), text[at..].chars().next()];
        ![before, after].iter().all(|c| c.is_some_and(|c| c.is_ascii_alphanumeric()))
    };

    let mut erased = String::new();
    let mut copied = 0;
    for (at, _) in text.char_indices().filter(|(at, _)| is_boundary(*at)) {
        if at >= copied
            && let Some(length) = quote_at(quotes, &text[at..], |end| is_boundary(at + end))
        {
            erased.extend([&text[copied..at], DELETED]);
            copied = at + length;
        }
    }
    (copied > 0).then(|| erased + &text[copied..])
}

/// Returns the length of the longest quote that a text begins with.
fn quote_at(
    quotes: &BTreeSet<String>,
    text: &str,
    may_end: impl Fn(usize) -> bool,
) -> Option<usize> {
    let at_most = |text: &str| quotes.range::<str, _>((Unbounded, Included(text))).next_back();
    let next = quotes.range::<str, _>((Excluded(text), Unbounded)).next();

    let neighbours = at_most(text).into_iter().chain(next);
    let longest = neighbours.map(|quote| common_start(quote, text)).max()?;
    if longest >= HEAD_BYTES {
        return Some(longest);
    }

    let mut start = text;
    while let Some(quote) = at_most(start).filter(|_| !start.is_empty()) {
        let common = common_start(quote, start);
        if common == quote.len() && may_end(common) {
            return Some(common);
        }
        start = &start[..start.floor_char_boundary(common.min(quote.len() - 1))];
    }
    None
}

fn common_start(a: &str, b: &str) -> usize {
    a.floor_char_boundary(a.bytes().zip(b.bytes()).take_while(|(a, b)| a == b).count())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn erased(quotes: &[&str], subject: &str, text: &str) -> String {
        let pairs = Vec::from_iter(quotes.iter().map(|text| ("web".into(), text.to_string())));
        let mut erased = text.to_owned();

        let has_changed = Erasure::from_iter(&pairs).apply(&[subject], &mut erased);
        assert_eq!(has_changed, erased != text);
        erased
    }

    #[test]
    fn whole_quotes_go_and_similar_ones_stay() {
        let quotes =
            ["no card for `ann`", "no card", "no card for bob", "10.0.0.1", "张三欠费", ""];
        for (text, expected) in [
            ("web: no card for `ann`, in a.py (3 times)", "web: (deleted), in a.py (3 times)"),
            ("an error (no card for ann) recurs", "an error ((deleted)) recurs"),
            ("no card for cy; no card for bob", "(deleted) for cy; (deleted)"),
            ("10.0.0.12, 110.0.0.1, 10.0.0.1", "10.0.0.12, 110.0.0.1, (deleted)"),
            ("用户张三欠费了，张三丰", "用户(deleted)了，张三丰"),
            ("no cards", "no cards"),
        ] {
            assert_eq!(erased(&quotes, "web", text), expected);
        }
    }

    #[test]
    fn a_shortened_quote_goes_too() {
        let long = "order of 余 ".repeat(20);
        let cut = format!("web: {}…", &long[..long.floor_char_boundary(150)]);
        assert_eq!(erased(&[&long], "", &cut), "web: (deleted)…");
    }

    #[test]
    fn a_tail_loses_the_rest_of_a_cut_line() {
        let pairs = ["order 7 of ann", "no card"].map(|text| ("web".to_owned(), text.to_owned()));
        let mut tail = "of ann\nstopping\nno card\n".to_owned();

        assert!(Erasure::from_iter(&pairs).apply_to_tail(&["web"], &mut tail));
        assert_eq!(tail, "(deleted)\nstopping\n(deleted)\n");
    }

    #[test]
    fn records_about_other_services_stay() {
        assert_eq!(erased(&["is down"], "db", "db is down"), "db is down");
    }
}
