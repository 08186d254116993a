//! Docker's patterns for the paths of a build context, as in `.dockerignore` and `COPY`.

/// A list of patterns, of which the last one that matches decides.
#[derive(Clone, Debug)]
pub struct PathPatterns(Vec<Pattern>);

#[derive(Clone, Debug)]
struct Pattern {
    /// A clean relative path. It is empty for the context itself.
    text: Vec<char>,
    is_exception: bool,
}

fn is_in_class(class: &[char], letter: char) -> bool {
    match class {
        [] => false,
        [low, '-', high, rest @ ..] => {
            (*low..=*high).contains(&letter) || is_in_class(rest, letter)
        }
        [single, rest @ ..] => *single == letter || is_in_class(rest, letter),
    }
}

/// Returns whether a pattern matches a path, or one of its parents.
fn covers(pattern: &[char], path: &[char]) -> bool {
    match (pattern, path) {
        ([], _) => matches!(path, [] | ['/', ..]),
        (['*', '*'], _) => true,
        (['*', '*', '/', rest @ ..] | ['*', '*', rest @ ..], _) => {
            let mut starts = (0..=path.len()).filter(|start| *start == 0 || path[start - 1] == '/');
            starts.any(|start| covers(rest, &path[start..]))
        }
        (['*', rest @ ..], _) => {
            let longest = path.iter().take_while(|letter| **letter != '/').count();
            (0..=longest).any(|length| covers(rest, &path[length..]))
        }
        (_, []) => false,
        (['?', rest @ ..], [letter, tail @ ..]) => *letter != '/' && covers(rest, tail),
        (['[', rest @ ..], [letter, tail @ ..]) => {
            let Some(end) = rest.iter().position(|sign| *sign == ']') else { return false };
            let is_match = match &rest[..end] {
                ['^', class @ ..] => !is_in_class(class, *letter),
                class => is_in_class(class, *letter),
            };
            is_match && covers(&rest[end + 1..], tail)
        }
        (['\\', wanted, rest @ ..] | [wanted, rest @ ..], [letter, tail @ ..]) => {
            wanted == letter && covers(rest, tail)
        }
    }
}

impl Pattern {
    fn new(text: &str, is_exception: bool) -> Pattern {
        let mut text = crate::canonical::clean(text).split_off(1);
        // For Docker, `**.log` is any path with that ending.
        if let Some(ending) = text.strip_prefix("**")
            && !ending.starts_with('/')
            && !ending.contains(['*', '?', '[', '\\'])
        {
            text = format!("**/*{ending}");
        }
        Pattern { text: text.chars().collect(), is_exception }
    }

    fn may_match_below(&self, directory: &str) -> bool {
        let parts = self.text.split(|letter| *letter == '/');
        let fixed = parts
            .take_while(|part| !part.is_empty() && !part.windows(2).any(|pair| pair == ['*', '*']));
        fixed
            .zip(directory.split('/'))
            .all(|(part, name)| covers(part, &Vec::from_iter(name.chars())))
    }
}

impl PathPatterns {
    /// Takes the sources of `COPY` instructions.
    pub fn from_sources(sources: &[&str]) -> PathPatterns {
        PathPatterns(sources.iter().map(|source| Pattern::new(source, false)).collect())
    }

    /// Reads a `.dockerignore`.
    pub fn from_ignore_file(text: &str) -> PathPatterns {
        let lines = text.lines().filter(|line| !line.starts_with('#')).map(str::trim);
        // Such a pattern lies outside the context.
        let lines = lines.filter(|line| !line.starts_with("../"));
        let patterns = lines.map(|line| match line.strip_prefix('!') {
            Some(rest) => Pattern::new(rest.trim(), true),
            None => Pattern::new(line, false),
        });
        PathPatterns(patterns.filter(|pattern| !pattern.text.is_empty()).collect())
    }

    /// Returns whether a relative path matches.
    pub fn matches(&self, path: &str) -> bool {
        let path = Vec::from_iter(path.chars());
        let last =
            self.0.iter().rfind(|pattern| pattern.text.is_empty() || covers(&pattern.text, &path));
        last.is_some_and(|pattern| !pattern.is_exception)
    }

    /// Returns whether a path, or anything below it, may match.
    pub fn may_match_below(&self, path: &str) -> bool {
        self.0.iter().any(|pattern| pattern.may_match_below(path))
    }

    /// Returns whether a path matches, and certainly everything below it too.
    pub fn matches_all_below(&self, path: &str) -> bool {
        self.matches(path)
            && !self.0.iter().any(|pattern| pattern.is_exception && pattern.may_match_below(path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignore_files_follow_the_rules_of_docker() {
        for (file, path, is_ignored) in [
            ("logs", "logs/a/b", true),
            ("/logs/", "logs", true),
            ("logs", "app/logs", false),
            ("log", "logs", false),
            ("*.md", "docs/a.md", false),
            ("**/*.md", "a.md", true),
            ("**.md", "docs/a.md", true),
            ("a/**/z", "a/b/c/z", true),
            ("v[0-9]?", "v1a", true),
            ("v[^0-9]", "v1", false),
            ("*\n!src", "src/main.c", false),
            ("!src\n*", "src/main.c", true),
            (".\n\n#a\n../a", "a", false),
        ] {
            assert_eq!(
                PathPatterns::from_ignore_file(file).matches(path),
                is_ignored,
                "{file}: {path}"
            );
        }
    }

    #[test]
    fn directory_with_an_exception_is_searched() {
        let patterns = PathPatterns::from_ignore_file("*\n!src/*.c");
        assert!(patterns.matches_all_below("data"));
        assert!(!patterns.matches_all_below("src"));
    }
}
