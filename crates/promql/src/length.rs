//! Duration expressions, such as `[5m * 2]`, `offset (1h / 2)` and `[max_of(step(), 30s)]`. All
//! arithmetic is in seconds, including plain numbers. A duration that depends on the query is 0
//! until evaluation resolves it.

use crate::Error;
use crate::ast::{Expr, Node, When};
use crate::eval::Query;
use crate::lex::DURATION_MAX;
use crate::print::duration_text;
use std::borrow::Cow;
use std::fmt::{self, Display, Formatter};

/// A duration expression.
#[derive(Clone, Debug, PartialEq)]
pub enum Length {
    /// A duration literal, in ms.
    Ms(i64),
    /// A number of seconds.
    Seconds(f64),
    /// `step()`: the query's step, or 0 for an instant query.
    Step,
    /// `range()`: the time from the query's start to its end.
    Range,
    /// Unary minus.
    Minus(Box<Length>),
    /// A parenthesized expression.
    Paren(Box<Length>),
    /// A binary operation: `+`, `-`, `*`, `/`, `%` or `^`.
    Two(char, Box<Length>, Box<Length>),
    /// `min_of(a, b)`, called `min` up to Prometheus 3.12.
    Least(Box<Length>, Box<Length>),
    /// `max_of(a, b)`, called `max` up to Prometheus 3.12.
    Most(Box<Length>, Box<Length>),
}

impl Length {
    /// Returns whether the value is independent of the query.
    pub(crate) fn is_constant(&self) -> bool {
        match self {
            Length::Ms(_) | Length::Seconds(_) => true,
            Length::Step | Length::Range => false,
            Length::Minus(a) | Length::Paren(a) => a.is_constant(),
            Length::Two(_, a, b) | Length::Least(a, b) | Length::Most(a, b) => {
                a.is_constant() && b.is_constant()
            }
        }
    }

    /// Evaluates the expression for this query, in seconds.
    pub(crate) fn seconds(&self, query: Query) -> Result<f64, &'static str> {
        let instant = query == Query::instant(query.start);
        Ok(match self {
            Length::Ms(ms) => *ms as f64 / 1_000.0,
            Length::Seconds(s) => *s,
            Length::Step | Length::Range if instant => 0.0,
            Length::Step => query.step as f64 / 1_000.0,
            Length::Range => (query.end - query.start) as f64 / 1_000.0,
            Length::Minus(a) => -a.seconds(query)?,
            Length::Paren(a) => a.seconds(query)?,
            Length::Least(a, b) => smaller(a.seconds(query)?, b.seconds(query)?),
            Length::Most(a, b) => greater(a.seconds(query)?, b.seconds(query)?),
            Length::Two(sign, a, b) => {
                let (a, b) = (a.seconds(query)?, b.seconds(query)?);
                match sign {
                    '+' => a + b,
                    '-' => a - b,
                    '*' => a * b,
                    '/' if b == 0.0 => return Err("division by zero"),
                    '/' => a / b,
                    '%' if b == 0.0 => return Err("modulo by zero"),
                    '%' => a % b,
                    _ => a.powf(b),
                }
            }
        })
    }

    /// Evaluates the expression to whole ms, truncating. With `positive`, the result must exceed 0.
    pub(crate) fn ms(&self, query: Query, positive: bool) -> Result<i64, &'static str> {
        let ms = (self.seconds(query)? * 1_000.0).trunc();
        if ms.is_nan() || ms.abs() > DURATION_MAX as f64 {
            return Err("duration out of range");
        }
        match ms as i64 {
            ms if positive && ms <= 0 => Err("duration must be greater than 0"),
            ms => Ok(ms),
        }
    }
}

impl Display for Length {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Length::Ms(0) => f.write_str("0s"),
            Length::Ms(ms) => f.write_str(&duration_text(*ms)),
            Length::Seconds(s) => write!(f, "{s}"),
            Length::Step => f.write_str("step()"),
            Length::Range => f.write_str("range()"),
            Length::Minus(a) => write!(f, "-{a}"),
            Length::Paren(a) => write!(f, "({a})"),
            Length::Two(sign, a, b) => write!(f, "{a} {sign} {b}"),
            Length::Least(a, b) => write!(f, "min_of({a}, {b})"),
            Length::Most(a, b) => write!(f, "max_of({a}, {b})"),
        }
    }
}

/// Returns the maximum. Positive infinity wins even over NaN; otherwise NaN propagates.
pub(crate) fn greater(a: f64, b: f64) -> f64 {
    let infinite = a == f64::INFINITY || b == f64::INFINITY;
    match (infinite, a.is_nan() || b.is_nan()) {
        (true, _) => f64::INFINITY,
        (false, true) => f64::NAN,
        (false, false) => a.max(b),
    }
}

/// Returns the minimum, with special values mirroring [`greater`].
pub(crate) fn smaller(a: f64, b: f64) -> f64 {
    -greater(-a, -b)
}

/// Returns the expression with all duration expressions resolved for this query.
pub(crate) fn resolved(node: &Node, query: Query) -> Result<Cow<'_, Node>, Error> {
    if !node.has_lengths() {
        return Ok(Cow::Borrowed(node));
    }
    let mut node = node.clone();
    resolve(&mut node, query).map_err(Error::execution)?;
    Ok(Cow::Owned(node))
}

fn resolve_when(time: &mut When, query: Query) -> Result<(), &'static str> {
    if let Some(written) = &time.written {
        time.offset = written.ms(query, false)?;
    }
    Ok(())
}

fn resolve(node: &mut Node, query: Query) -> Result<(), &'static str> {
    match &mut node.expr {
        Expr::Number(_) | Expr::Text(_) => Ok(()),
        Expr::Vector(selector) => resolve_when(&mut selector.time, query),
        Expr::Matrix { selector, range, written } => {
            if let Some(written) = written {
                *range = written.ms(query, true)?;
            }
            resolve_when(&mut selector.time, query)
        }
        Expr::Subquery { inner, range, step, time, written } => {
            if let Some(written) = &written.0 {
                *range = written.ms(query, true)?;
            }
            if let Some(written) = &written.1 {
                *step = Some(written.ms(query, true)?);
            }
            resolve_when(time, query)?;
            resolve(inner, query)
        }
        Expr::Minus(inner) | Expr::Plus(inner) | Expr::Paren(inner) => resolve(inner, query),
        Expr::Call { args, .. } => args.iter_mut().try_for_each(|arg| resolve(arg, query)),
        Expr::Aggregate { param, inner, .. } => {
            param.iter_mut().try_for_each(|param| resolve(param, query))?;
            resolve(inner, query)
        }
        Expr::Binary { left, right, .. } => {
            resolve(left, query)?;
            resolve(right, query)
        }
    }
}

impl Node {
    /// Returns whether the node contains a duration expression.
    fn has_lengths(&self) -> bool {
        match &self.expr {
            Expr::Number(_) | Expr::Text(_) => false,
            Expr::Vector(selector) => selector.time.written.is_some(),
            Expr::Matrix { selector, written, .. } => {
                written.is_some() || selector.time.written.is_some()
            }
            Expr::Subquery { inner, time, written, .. } => {
                written.0.is_some()
                    || written.1.is_some()
                    || time.written.is_some()
                    || inner.has_lengths()
            }
            Expr::Minus(inner) | Expr::Plus(inner) | Expr::Paren(inner) => inner.has_lengths(),
            Expr::Call { args, .. } => args.iter().any(Node::has_lengths),
            Expr::Aggregate { param, inner, .. } => {
                inner.has_lengths() || param.iter().any(|param| param.has_lengths())
            }
            Expr::Binary { left, right, .. } => left.has_lengths() || right.has_lengths(),
        }
    }
}
