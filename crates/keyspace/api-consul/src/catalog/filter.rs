//! Consul's filter expressions, evaluated on the JSON of a result's entries.

use crate::error::{Error, Result};
use crate::limits::FILTER_BYTES_MAX;
use regex::{Regex, RegexBuilder};
use serde_json::Value;

const DEPTH_MAX: usize = 32;
const REGEX_BYTES_MAX: usize = 256 << 10;

/// A parsed expression.
#[derive(Debug)]
pub enum Filter {
    All(Vec<Filter>),
    Any(Vec<Filter>),
    Not(Box<Filter>),
    /// A test of the value at a path.
    Match(Vec<String>, Test),
}

#[derive(Debug)]
pub enum Test {
    Equals(String),
    IsEmpty,
    Contains(String),
    Matches(Regex),
}

fn invalid(reason: impl std::fmt::Display) -> Error {
    Error::BadRequest(format!("invalid filter: {reason}"))
}

/// Splits an expression into parentheses, operators and words. A word keeps its quotes.
fn tokenize(text: &str) -> Result<Vec<&str>> {
    let mut tokens = Vec::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let symbol = ["(", ")", "==", "!="].into_iter().find(|symbol| rest.starts_with(symbol));
        let (token, tail) = rest.split_at(symbol.map_or_else(|| word_length(rest), str::len));
        if token.is_empty() {
            return Err(invalid(format_args!("unexpected text {tail:?}")));
        }
        tokens.push(token);
        rest = tail.trim_start();
    }
    Ok(tokens)
}

fn word_length(text: &str) -> usize {
    let mut quote = None;
    let mut is_escaped = false;
    for (pos, c) in text.char_indices() {
        match quote {
            Some(_) if is_escaped => is_escaped = false,
            Some('"') if c == '\\' => is_escaped = true,
            Some(open) if c == open => quote = None,
            None if c == '"' || c == '`' => quote = Some(c),
            None if c.is_whitespace() || "()=!".contains(c) => return pos,
            _ => {}
        }
    }
    text.len()
}

fn literal(word: &str) -> Result<String> {
    let parsed = match word.chars().next() {
        Some('"') => serde_json::from_str(word).ok(),
        Some('`') => word[1..].strip_suffix('`').map(str::to_owned),
        Some('(' | ')' | '=' | '!') => None,
        _ => Some(word.to_owned()),
    };
    parsed.ok_or_else(|| invalid(format_args!("expected a value, found {word:?}")))
}

/// Parses a path such as `Service.Meta["a.b"]`.
fn selector(word: &str) -> Result<Vec<String>> {
    let malformed = || invalid(format_args!("expected a selector, found {word:?}"));
    let mut path = Vec::new();
    let mut rest = word;
    while !rest.is_empty() {
        let (name, tail) = if let Some(inner) = rest.strip_prefix('[') {
            let (name, tail) = inner.split_once(']').ok_or_else(malformed)?;
            (literal(name)?, tail)
        } else {
            let (name, tail) = rest.split_at(rest.find(['.', '[']).unwrap_or(rest.len()));
            if name.is_empty() || name.contains(['"', '`', '(', ')', '=']) {
                return Err(malformed());
            }
            (name.to_owned(), tail)
        };
        path.push(name);
        rest = tail.strip_prefix('.').unwrap_or(tail);
    }
    Ok(path)
}

struct Parser<'a> {
    tokens: &'a [&'a str],
}

impl<'a> Parser<'a> {
    fn next(&mut self) -> Result<&'a str> {
        let (first, rest) = self.tokens.split_first().ok_or_else(|| invalid("unexpected end"))?;
        self.tokens = rest;
        Ok(first)
    }

    /// Consumes the next token if it is `token`.
    fn accept(&mut self, token: &str) -> bool {
        self.tokens.first() == Some(&token) && self.next().is_ok()
    }

    fn expect(&mut self, token: &str) -> Result<()> {
        if self.accept(token) { Ok(()) } else { Err(invalid(format_args!("expected {token:?}"))) }
    }

    fn expression(&mut self, depth: usize) -> Result<Filter> {
        let mut alternatives = Vec::new();
        loop {
            let mut terms = vec![self.term(depth)?];
            while self.accept("and") {
                terms.push(self.term(depth)?);
            }
            alternatives.push(Filter::All(terms));
            if !self.accept("or") {
                return Ok(Filter::Any(alternatives));
            }
        }
    }

    fn term(&mut self, depth: usize) -> Result<Filter> {
        if depth > DEPTH_MAX {
            return Err(invalid(format_args!(
                "the expression is nested more than {DEPTH_MAX} levels deep"
            )));
        }
        if self.accept("not") {
            return Ok(Filter::Not(Box::new(self.term(depth + 1)?)));
        }
        if self.accept("(") {
            let inner = self.expression(depth + 1)?;
            return self.expect(")").map(|()| inner);
        }
        let left = self.next()?;
        let mut is_negated = self.accept("not");
        let (path, test) = match self.next()? {
            operator @ ("==" | "!=") if !is_negated => {
                is_negated = operator == "!=";
                (left, Test::Equals(literal(self.next()?)?))
            }
            "is" if !is_negated => {
                is_negated = self.accept("not");
                self.expect("empty")?;
                (left, Test::IsEmpty)
            }
            "in" => (self.next()?, Test::Contains(literal(left)?)),
            "contains" => (left, Test::Contains(literal(self.next()?)?)),
            "matches" => {
                let mut regex = RegexBuilder::new(&literal(self.next()?)?);
                (left, Test::Matches(regex.size_limit(REGEX_BYTES_MAX).build().map_err(invalid)?))
            }
            other => return Err(invalid(format_args!("expected an operator, found {other:?}"))),
        };
        let term = Filter::Match(selector(path)?, test);
        Ok(if is_negated { Filter::Not(Box::new(term)) } else { term })
    }
}

impl Filter {
    /// Parses an expression. An empty one matches everything.
    pub fn parse(text: &str) -> Result<Filter> {
        if text.len() > FILTER_BYTES_MAX {
            return Err(Error::TooLarge("the filter", FILTER_BYTES_MAX, "bytes"));
        }
        let tokens = tokenize(text)?;
        if tokens.is_empty() {
            return Ok(Filter::All(Vec::new()));
        }
        let mut parser = Parser { tokens: &tokens };
        let filter = parser.expression(0)?;
        match parser.tokens.first() {
            None => Ok(filter),
            Some(extra) => Err(invalid(format_args!("unexpected text {extra:?}"))),
        }
    }

    /// Returns whether an entry matches. A selector that the entry lacks is an error.
    pub fn matches(&self, entry: &Value) -> Result<bool> {
        match self {
            Filter::All(filters) => {
                filters.iter().try_fold(true, |so_far, filter| Ok(filter.matches(entry)? && so_far))
            }
            Filter::Any(alternatives) => alternatives
                .iter()
                .try_fold(false, |so_far, filter| Ok(filter.matches(entry)? || so_far)),
            Filter::Not(inner) => Ok(!inner.matches(entry)?),
            Filter::Match(path, test) => test.matches_at(entry, path, false),
        }
    }
}

impl Test {
    /// Tests the value at `path`. A list matches if any element does. `is_map` means that the keys
    /// of `json` are user-defined, so a missing key is not an error.
    fn matches_at(&self, json: &Value, path: &[String], is_map: bool) -> Result<bool> {
        let Some((name, rest)) = path.split_first() else { return Ok(self.is_match(json)) };
        if let Value::Array(items) = json {
            let fold = |found: bool, item| Ok(found || self.matches_at(item, path, false)?);
            return items.iter().try_fold(false, fold);
        }
        match json.get(name) {
            Some(inner) => {
                let is_map = ["Meta", "Addresses", "Definition", "Locality"]
                    .iter()
                    .any(|end| name.ends_with(end));
                self.matches_at(inner, rest, is_map)
            }
            None if is_map => Ok(self.is_match(&Value::Null)),
            None => Err(invalid(format_args!("unknown selector {name:?}"))),
        }
    }

    fn is_match(&self, json: &Value) -> bool {
        match (self, json) {
            (Test::Equals(wanted), Value::String(text)) => text == wanted,
            (Test::Equals(wanted), Value::Number(_) | Value::Bool(_)) => {
                wanted.parse::<Value>().is_ok_and(|wanted| wanted == *json)
            }
            (Test::IsEmpty, Value::Null) => true,
            (Test::IsEmpty, Value::String(text)) => text.is_empty(),
            (Test::IsEmpty, Value::Array(items)) => items.is_empty(),
            (Test::IsEmpty, Value::Object(fields)) => fields.is_empty(),
            (Test::Contains(part), Value::String(text)) => text.contains(part.as_str()),
            (Test::Contains(item), Value::Array(items)) => {
                items.iter().any(|element| element == item)
            }
            (Test::Contains(key), Value::Object(fields)) => fields.contains_key(key),
            (Test::Matches(regex), Value::String(text)) => regex.is_match(text),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn matches(text: &str) -> Result<bool> {
        let entry = json!({"Name": "web 1", "Port": 80, "Tags": ["a"], "Meta": {"x.y": "1"},
            "Checks": [{"Status": "passing"}, {"Status": "warning"}]});
        Filter::parse(text)?.matches(&entry)
    }

    #[test]
    fn operators_and_precedence_follow_consul() {
        for (text, expected) in [
            ("", true),
            (r#"Name=="web 1" and Port == 80"#, true),
            ("Name != `web 1`", false),
            ("a in Tags and b not in Tags and Tags is not empty", true),
            (r#"Meta["x.y"] == 1 and Meta contains "x.y""#, true),
            ("Meta.missing == 1 or Meta is empty", false),
            ("Checks.Status == warning", true),
            (r#"Name matches "^web \\d$""#, true),
            ("Port == 80 or Port == 1 and Port == 2", true),
            ("(Port == 80 or Port == 1) and not Port == 80", false),
        ] {
            assert_eq!(matches(text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn invalid_filters_are_rejected() {
        let too_deep = format!("{}Port == 1", "not ".repeat(DEPTH_MAX + 1));
        for text in [
            "x",
            "Port = 1",
            "Port == ",
            "(Port == 1",
            "Port == 1 1",
            "Name == \"a",
            "Prot == 1",
            &too_deep,
        ] {
            assert!(matches!(matches(text), Err(Error::BadRequest(_))), "{text}");
        }
    }
}
