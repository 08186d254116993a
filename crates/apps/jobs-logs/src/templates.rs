//! Groups log lines by the statement that wrote them, in the manner of Drain (He et al., ICWS 2017).
//!
//! A template is the first words of a line, with `*` for whatever looks like data. A line that
//! differs from a template in a few words joins it, and turns those words into `*`.

use super::values::without_values;

/// The maximum words per template, bytes per word, and bytes examined per line.
const WORDS_MAX: usize = 16;
const WORD_BYTES_MAX: usize = 24;
const LINE_BYTES_MAX: usize = 512;
const WILDCARD: &str = "*";
/// Words that distinguish statements, however similar they are otherwise.
const LEVELS: [&str; 7] = ["debug", "info", "warn", "warning", "error", "fatal", "critical"];
/// A word that follows one with any of these suffixes may be a credential.
const SECRET_NAMES: [&str; 7] = ["password", "passwd", "secret", "token", "key", "bearer", "basic"];
const DATE_WORDS: [&str; 19] = [
    "Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun", "Jan", "Feb", "Mar", "Apr", "May", "Jun",
    "Jul", "Aug", "Sep", "Oct", "Nov", "Dec",
];

fn is_level(word: &str) -> bool {
    LEVELS.iter().any(|level| word.eq_ignore_ascii_case(level))
}

fn is_secret_name(word: &str) -> bool {
    let end = |name: &str| word.get(word.len().saturating_sub(name.len())..).unwrap_or_default();
    SECRET_NAMES.iter().any(|name| end(name).eq_ignore_ascii_case(name))
}

/// Returns a line's first words, with one wildcard for each run of data.
pub(super) fn words(line: &str) -> Vec<&str> {
    let line = &line[..line.floor_char_boundary(LINE_BYTES_MAX)];
    let mut tokens = Vec::new();
    let mut is_secret = false;
    for token in line.split(|c: char| c.is_whitespace() || ",;:=\"'{}[]()".contains(c)) {
        let word = token.trim_end_matches(['.', '!']);
        if word.is_empty() {
            continue;
        }
        let is_text = word.len() <= WORD_BYTES_MAX
            && word.starts_with(char::is_alphabetic)
            && word.chars().all(|c| c.is_alphabetic() || c == '_' || c == '-')
            && !DATE_WORDS.contains(&word);
        let masked = if is_text && !is_secret { word } else { WILDCARD };
        is_secret = is_secret_name(word);
        if masked != WILDCARD || tokens.last() != Some(&WILDCARD) {
            tokens.push(masked);
        }
        if tokens.len() == WORDS_MAX {
            break;
        }
    }
    tokens
}

/// Cuts a line of PostgreSQL's log where it may begin to quote the values of a statement.
fn before_values(line: &str) -> &str {
    let start = line.match_indices(":  ").next().filter(|(end, _)| {
        let label = line[..*end].rsplit(' ').next().unwrap_or_default();
        !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_uppercase())
    });
    let cut = start.and_then(|(start, _)| Some(start + line[start..].find(['\'', '"', '(', '$'])?));
    &line[..cut.unwrap_or(line.len())]
}

/// Returns the number of words in which a line differs from a template, or `None` if it does not
/// match the template.
fn distance(template: &[String], words: &[&str]) -> Option<usize> {
    if template.len() != words.len() {
        return None;
    }
    let mut same = 0;
    let mut different = 0;
    for (known, word) in template.iter().map(String::as_str).zip(words.iter().copied()) {
        if known == word {
            same += usize::from(word != WILDCARD);
        } else if is_level(known) || is_level(word) {
            return None;
        } else if known != WILDCARD {
            different += 1;
        }
    }
    (3 * different <= same).then_some(different)
}

/// A bounded set of templates, each with a value.
#[derive(Debug)]
pub struct Templates<T> {
    entries: Vec<(Vec<String>, T)>,
    max: usize,
}

impl<T: Default> Templates<T> {
    /// Creates a set of at most `max` templates.
    pub fn new(max: usize) -> Templates<T> {
        Templates { entries: Vec::new(), max }
    }

    /// Returns the value of a line's template, and whether the line has changed the template.
    /// Returns `None` if the line needs a new template and the set is full.
    pub fn classify(&mut self, line: &str) -> Option<(&mut T, bool)> {
        // Apache's prefix would take half of the words.
        let line = line.find("] PHP ").map_or(line, |start| &line[start + 2..]);
        let line = without_values(&line[..line.floor_char_boundary(LINE_BYTES_MAX)]);
        let words = words(before_values(&line));
        let candidates = self.entries.iter().enumerate();
        let nearest =
            candidates.filter_map(|(i, (known, _))| Some((distance(known, &words)?, i))).min();
        let Some((different, index)) = nearest else {
            if self.entries.len() >= self.max {
                return None;
            }
            self.entries.push((words.into_iter().map(str::to_owned).collect(), T::default()));
            return self.entries.last_mut().map(|(_, value)| (value, false));
        };
        let (template, value) = &mut self.entries[index];
        for (known, word) in template.iter_mut().zip(words) {
            if known.as_str() != word {
                WILDCARD.clone_into(known);
            }
        }
        Some((value, different > 0))
    }

    /// Calls `keep` with each template's text and value, and drops those for which it is false.
    pub fn retain(&mut self, mut keep: impl FnMut(String, &mut T) -> bool) {
        self.entries.retain_mut(|(words, value)| {
            keep(if words.is_empty() { WILDCARD.into() } else { words.join(" ") }, value)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_that_postgresql_logs_are_left_out() {
        for (line, kept) in [
            ("[7] ERROR:  invalid input syntax: \"plugh\"", "[7] ERROR:  invalid input syntax: "),
            ("[7] DETAIL:  Key (name)=(plugh) exists", "[7] DETAIL:  Key "),
            ("note:  it's fine", "note:  it's fine"),
        ] {
            assert_eq!(before_values(line), kept);
        }
    }

    #[test]
    fn lines_of_one_statement_share_a_template_without_their_data() {
        let mut templates = Templates::<u32>::new(5);
        for line in [
            "Sat Dec 26 10:00:01 INFO user alice has logged in",
            "Sun Dec 27 11:30:59 INFO user bob has logged in",
            "Sun Dec 27 11:31:00 ERROR user bob has logged in",
            r#"127.0.0.1 - - [26/Dec/2026] "GET /item/abc HTTP/1.1" 200 -"#,
            r#"::1 - - [26/Dec/2026] "GET /x?mail=a@b.c HTTP/1.1" 404 -"#,
            r#"{"msg":"cannot connect","db_password":"letmein","took":1.5}"#,
            "",
        ] {
            *templates.classify(line).unwrap().0 += 1;
        }
        assert!(templates.classify("one too many").is_none());
        let mut found = Vec::new();
        templates.retain(|text, count| {
            found.push(format!("{count} {text}"));
            true
        });
        let expected = [
            "2 * INFO user * has logged in",
            "1 * ERROR user bob has logged in",
            "2 * GET *",
            "1 msg cannot connect db_password * took *",
            "1 *",
        ];
        assert_eq!(found, expected);
    }
}
