//! Builds a query from values that users have given, which must stay values.

use crate::{Kind, label};
use std::fmt;
use synod_logql::quote;

/// A log query under construction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Selector {
    matchers: Vec<String>,
    stages: Vec<String>,
}

impl Selector {
    pub fn new(kind: Kind) -> Selector {
        Selector { matchers: Vec::new(), stages: Vec::new() }.label(label::KIND, kind.name())
    }

    /// Selects events of every kind, but neither samples nor the notices of gaps.
    pub fn all_kinds() -> Selector {
        let exclude = |kind: Kind| format!("{}!={}", label::KIND, quote(kind.name()));
        Selector { matchers: [Kind::Gap, Kind::Sample].map(exclude).into(), stages: Vec::new() }
    }

    /// Requires a label to have a value.
    pub fn label(mut self, name: &str, value: &str) -> Selector {
        self.matchers.push(format!("{name}={}", quote(value)));
        self
    }

    /// Requires a label to have a value, if one is given.
    pub fn optional_label(self, name: &str, value: Option<&str>) -> Selector {
        match value {
            Some(value) => self.label(name, value),
            None => self,
        }
    }

    /// Requires a label to have one of some values.
    pub fn any_of<'a>(mut self, name: &str, values: impl IntoIterator<Item = &'a str>) -> Selector {
        match &Vec::from_iter(std::collections::BTreeSet::from_iter(values))[..] {
            [value] => return self.label(name, value),
            values => {
                let pattern =
                    Vec::from_iter(values.iter().map(|value| regex::escape(value))).join("|");
                self.matchers.push(format!("{name}=~{}", quote(&pattern)));
            }
        }
        self
    }

    /// Selects the instance with a number, if one is given, on whichever node it ran.
    pub fn instance(mut self, number: Option<u32>) -> Selector {
        self.matchers
            .extend(number.map(|number| format!("{}=~\"{number}(@.*)?\"", label::INSTANCE)));
        self
    }

    /// Requires the line to contain a regular expression, if one is given.
    pub fn grep(mut self, pattern: Option<&str>) -> Selector {
        self.stages.extend(pattern.map(|pattern| format!("|~ {}", quote(pattern))));
        self
    }

    /// Appends a label filter in LogQL, such as `status >= 500`.
    pub fn condition(mut self, filter: &str) -> Selector {
        self.stages.push(format!("| {filter}"));
        self
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{{{}}}", self.matchers.join(", "))?;
        self.stages.iter().try_for_each(|stage| write!(f, " {stage}"))
    }
}
