//! Variable substitution: `$NAME`, `${NAME}`, and `${NAME:-default}` and its variants.

use std::collections::{BTreeMap, BTreeSet};

/// Maximum nesting of `${A:-${B}}`.
const DEPTH_MAX: usize = 32;
/// Maximum size of a value after substitution, bytes.
const VALUE_BYTES_MAX: usize = 256 << 10;
/// Maximum size of all values of a file after substitution, bytes.
pub(crate) const TOTAL_BYTES_MAX: usize = 4 << 20;

/// Variables by name.
pub type Variables = BTreeMap<String, String>;

/// Why a value cannot be interpolated. Messages never quote the value, which may be a password.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum InterpolationError {
    Syntax,
    Required { name: String, message: String },
    TooDeep,
    TooLarge,
}

impl std::fmt::Display for InterpolationError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Syntax => write!(f, "invalid ${{...}} expression; write $$ for a dollar sign"),
            Self::Required { name, message } if message.is_empty() => {
                write!(f, "required variable {name} has no value")
            }
            Self::Required { name, message } => {
                write!(f, "required variable {name} has no value: {message}")
            }
            Self::TooDeep => write!(f, "variables are nested more than {DEPTH_MAX} deep"),
            Self::TooLarge => write!(f, "the value is larger than {VALUE_BYTES_MAX} bytes"),
        }
    }
}

/// The variables available for interpolation. Earlier sets take precedence.
pub(crate) struct Scope<'a> {
    pub sets: &'a [&'a Variables],
    /// Collects the variables that were used without being set.
    pub unset: &'a mut BTreeSet<String>,
}

impl Scope<'_> {
    pub fn get(&self, name: &str) -> Option<String> {
        self.sets.iter().find_map(|set| set.get(name)).cloned()
    }

    pub fn interpolate(&mut self, text: &str) -> Result<String, InterpolationError> {
        self.expand(text, 0)
    }

    fn expand(&mut self, text: &str, depth: usize) -> Result<String, InterpolationError> {
        if depth > DEPTH_MAX {
            return Err(InterpolationError::TooDeep);
        }
        let mut result = String::new();
        let mut rest = text;
        while let Some((before, after)) = rest.split_once('$') {
            result += before;
            let (name, after_name) = split_name(after);
            if let Some(inner) = after.strip_prefix('{') {
                let end = closing_brace(inner).ok_or(InterpolationError::Syntax)?;
                result += &self.expression(&inner[..end], depth)?;
                rest = &inner[end + 1..];
            } else if name.is_empty() {
                result.push('$');
                rest = after.strip_prefix('$').unwrap_or(after);
            } else {
                result += &self.value_or_empty(name);
                rest = after_name;
            }
            if result.len() > VALUE_BYTES_MAX {
                return Err(InterpolationError::TooLarge);
            }
        }
        Ok(result + rest)
    }

    fn value_or_empty(&mut self, name: &str) -> String {
        let value = self.get(name);
        if value.is_none() {
            self.unset.insert(name.to_owned());
        }
        value.unwrap_or_default()
    }

    /// Evaluates the text between `${` and `}`.
    fn expression(&mut self, text: &str, depth: usize) -> Result<String, InterpolationError> {
        let (name, rest) = split_name(text);
        if name.is_empty() {
            return Err(InterpolationError::Syntax);
        }
        if rest.is_empty() {
            return Ok(self.value_or_empty(name));
        }
        // With a colon, an empty variable counts as unset.
        let value = self.get(name).filter(|value| !(value.is_empty() && rest.starts_with(':')));
        let mut argument = rest.strip_prefix(':').unwrap_or(rest).chars();
        match (argument.next(), value) {
            (Some('-' | '?'), Some(value)) => Ok(value),
            (Some('-'), None) | (Some('+'), Some(_)) => self.expand(argument.as_str(), depth + 1),
            (Some('+'), None) => Ok(String::new()),
            (Some('?'), None) => {
                let message = self.expand(argument.as_str(), depth + 1)?;
                Err(InterpolationError::Required { name: name.to_owned(), message })
            }
            _ => Err(InterpolationError::Syntax),
        }
    }
}

/// Splits off the variable name at the start of `text`, which may be empty.
fn split_name(text: &str) -> (&str, &str) {
    if text.starts_with(|c: char| c.is_ascii_digit()) {
        return ("", text);
    }
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    text.split_at(end.unwrap_or(text.len()))
}

/// Finds the brace that closes an expression, or the last one if the braces are unbalanced.
fn closing_brace(text: &str) -> Option<usize> {
    let mut depth = 0_usize;
    for (pos, byte) in text.bytes().enumerate() {
        match byte {
            b'{' => depth += 1,
            b'}' if depth == 0 => return Some(pos),
            b'}' => depth -= 1,
            _ => {}
        }
    }
    text.rfind('}')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interpolate(text: &str) -> Result<String, InterpolationError> {
        let variables = Variables::from([("A".into(), "1".into()), ("F".into(), String::new())]);
        Scope { sets: &[&variables], unset: &mut BTreeSet::new() }.interpolate(text)
    }

    #[test]
    fn substitutes_as_docker_compose_does() {
        let text = "${F:-a}|${F-a}|${A:+p}|${F+p}|${NO+p}|${NO:-${A}x}|$$A|$ 1|$1|a$|${NO:-{a}}|\
                    ${A:-a}b}|${A:-${NO:?x}}|$A.é$NO";
        assert_eq!(interpolate(text).as_deref(), Ok("a||p|p||1x|$A|$ 1|$1|a$|{a}|1b}|1|1.é"));
    }

    #[test]
    fn rejects_invalid_and_missing_variables() {
        for text in ["${A", "${}", "${A/x/y}", "${A:}", "${1}"] {
            assert_eq!(interpolate(text), Err(InterpolationError::Syntax), "{text}");
        }
        let error = interpolate("${F:?set it}").expect_err("interpolate fails");
        assert_eq!(error.to_string(), "required variable F has no value: set it");
        let too_deep = "${NO:-".repeat(40) + &"}".repeat(40);
        assert_eq!(interpolate(&too_deep), Err(InterpolationError::TooDeep));
    }
}
