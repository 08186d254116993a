//! The expression of a rule: PromQL over series, or LogQL over events.

use crate::{RuleStorage, SampleValue, query_values};
use std::fmt;
use synod_promql::{Labels, Limits, Node, QueryRange, ValueType};

/// The language of a file's expressions. It cannot be inferred, because `rate({a="b"}[1m])` is both.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Language {
    #[default]
    PromQl,
    /// The format of Loki's ruler.
    LogQl,
}

#[derive(Clone, Debug)]
pub enum Expression {
    Series(Node),
    /// A valid metric query.
    Events(String),
}

impl Expression {
    pub(crate) fn parse(text: &str, language: Language) -> Result<Expression, String> {
        match language {
            Language::PromQl => {
                let node = synod_promql::parse(text)
                    .map_err(|e| format!("could not parse expression: {}", e.render(text)))?;

                match node.kind() {
                    ValueType::Scalar | ValueType::Vector => Ok(Expression::Series(node)),
                    other => Err(format!(
                        "an expression of type {} cannot be used in a rule",
                        other.name()
                    )),
                }
            }
            Language::LogQl => {
                let query = synod_logql::Query::parse(text)
                    .map_err(|e| format!("could not parse expression: {e}"))?;

                if !query.is_metric() {
                    return Err(
                        "a rule needs numbers, and this query returns lines: count them, as \
                                in sum(count_over_time(QUERY [5m])) > 0"
                            .into(),
                    );
                }
                Ok(Expression::Events(text.trim().to_owned()))
            }
        }
    }

    pub(crate) fn evaluate(
        &self,
        at_ms: i64,
        store: &dyn RuleStorage,
        limits: Limits,
    ) -> Result<Vec<(Labels, SampleValue)>, String> {
        match self {
            Expression::Series(node) => {
                query_values(node, QueryRange::instant(at_ms), store, limits)
            }
            Expression::Events(query) => {
                let found = store.query_events(query, at_ms)?.into_iter();
                Ok(found.map(|(labels, value)| (labels, SampleValue::Number(value))).collect())
            }
        }
    }
}

impl fmt::Display for Expression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Expression::Series(node) => node.fmt(f),
            Expression::Events(query) => f.write_str(query),
        }
    }
}
