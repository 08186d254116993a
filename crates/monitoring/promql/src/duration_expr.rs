//! Duration expressions, such as `[5m * 2]`, `offset (1h / 2)` and `[max_of(step(), 30s)]`. All
//! arithmetic is in seconds, including plain numbers. A duration that depends on the query is 0
//! until evaluation resolves it.

use crate::Error;
use crate::ast::{Expr, Node, TimeModifiers};
use crate::eval::QueryRange;
use crate::lexer::DURATION_MAX;
use crate::print::format_duration;
use std::borrow::Cow;
use std::fmt::{self, Display, Formatter};

/// A duration expression.
#[derive(Clone, Debug, PartialEq)]
pub enum DurationExpr {
    /// A duration literal, in ms.
    Ms(i64),
    /// A number of seconds.
    Seconds(f64),
    /// `step()`: the query's step, or 0 for an instant query.
    Step,
    /// `range()`: the time from the query's start to its end.
    Range,
    /// Unary minus.
    Minus(Box<DurationExpr>),
    /// A parenthesized expression.
    Paren(Box<DurationExpr>),
    /// A binary operation: `+`, `-`, `*`, `/`, `%` or `^`.
    Binary(char, Box<DurationExpr>, Box<DurationExpr>),
    /// `min_of(a, b)`, called `min` up to Prometheus 3.12.
    Min(Box<DurationExpr>, Box<DurationExpr>),
    /// `max_of(a, b)`, called `max` up to Prometheus 3.12.
    Max(Box<DurationExpr>, Box<DurationExpr>),
}

impl DurationExpr {
    /// Returns whether the value is independent of the query.
    pub(crate) fn is_constant(&self) -> bool {
        match self {
            DurationExpr::Ms(_) | DurationExpr::Seconds(_) => true,
            DurationExpr::Step | DurationExpr::Range => false,
            DurationExpr::Minus(a) | DurationExpr::Paren(a) => a.is_constant(),
            DurationExpr::Binary(_, a, b) | DurationExpr::Min(a, b) | DurationExpr::Max(a, b) => {
                a.is_constant() && b.is_constant()
            }
        }
    }

    /// Evaluates the expression for this query, in seconds.
    pub(crate) fn seconds(&self, query: QueryRange) -> Result<f64, &'static str> {
        let instant = query == QueryRange::instant(query.start);
        Ok(match self {
            DurationExpr::Ms(ms) => *ms as f64 / 1_000.0,
            DurationExpr::Seconds(s) => *s,
            DurationExpr::Step | DurationExpr::Range if instant => 0.0,
            DurationExpr::Step => query.step as f64 / 1_000.0,
            DurationExpr::Range => (query.end - query.start) as f64 / 1_000.0,
            DurationExpr::Minus(a) => -a.seconds(query)?,
            DurationExpr::Paren(a) => a.seconds(query)?,
            DurationExpr::Min(a, b) => float_min(a.seconds(query)?, b.seconds(query)?),
            DurationExpr::Max(a, b) => float_max(a.seconds(query)?, b.seconds(query)?),
            DurationExpr::Binary(sign, a, b) => {
                let a = a.seconds(query)?;
                let b = b.seconds(query)?;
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
    pub(crate) fn to_ms(&self, query: QueryRange, positive: bool) -> Result<i64, &'static str> {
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

impl Display for DurationExpr {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            DurationExpr::Ms(0) => f.write_str("0s"),
            DurationExpr::Ms(ms) => f.write_str(&format_duration(*ms)),
            DurationExpr::Seconds(s) => write!(f, "{s}"),
            DurationExpr::Step => f.write_str("step()"),
            DurationExpr::Range => f.write_str("range()"),
            DurationExpr::Minus(a) => write!(f, "-{a}"),
            DurationExpr::Paren(a) => write!(f, "({a})"),
            DurationExpr::Binary(sign, a, b) => write!(f, "{a} {sign} {b}"),
            DurationExpr::Min(a, b) => write!(f, "min_of({a}, {b})"),
            DurationExpr::Max(a, b) => write!(f, "max_of({a}, {b})"),
        }
    }
}

/// Returns the maximum. Positive infinity wins even over NaN; otherwise NaN propagates.
pub(crate) fn float_max(a: f64, b: f64) -> f64 {
    let infinite = a == f64::INFINITY || b == f64::INFINITY;
    match (infinite, a.is_nan() || b.is_nan()) {
        (true, _) => f64::INFINITY,
        (false, true) => f64::NAN,
        (false, false) => a.max(b),
    }
}

/// Returns the minimum, with special values mirroring [`float_max`].
pub(crate) fn float_min(a: f64, b: f64) -> f64 {
    -float_max(-a, -b)
}

/// Returns the expression with all duration expressions resolved for this query.
pub(crate) fn resolve_durations(node: &Node, query: QueryRange) -> Result<Cow<'_, Node>, Error> {
    if !node.has_durations() {
        return Ok(Cow::Borrowed(node));
    }
    let mut node = node.clone();
    resolve(&mut node, query).map_err(Error::execution)?;
    Ok(Cow::Owned(node))
}

fn resolve_offset(time: &mut TimeModifiers, query: QueryRange) -> Result<(), &'static str> {
    if let Some(written) = &time.duration_expr {
        time.offset = written.to_ms(query, false)?;
    }
    Ok(())
}

fn resolve(node: &mut Node, query: QueryRange) -> Result<(), &'static str> {
    match &mut node.expr {
        Expr::Number(_) | Expr::Text(_) => Ok(()),
        Expr::Vector(selector) => resolve_offset(&mut selector.time, query),
        Expr::Matrix { selector, range, duration_expr } => {
            if let Some(duration_expr) = duration_expr {
                *range = duration_expr.to_ms(query, true)?;
            }
            resolve_offset(&mut selector.time, query)
        }
        Expr::Subquery { inner, range, step, time, duration_expr } => {
            if let Some(duration_expr) = &duration_expr.0 {
                *range = duration_expr.to_ms(query, true)?;
            }
            if let Some(duration_expr) = &duration_expr.1 {
                *step = Some(duration_expr.to_ms(query, true)?);
            }
            resolve_offset(time, query)?;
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
    fn has_durations(&self) -> bool {
        match &self.expr {
            Expr::Number(_) | Expr::Text(_) => false,
            Expr::Vector(selector) => selector.time.duration_expr.is_some(),
            Expr::Matrix { selector, duration_expr, .. } => {
                duration_expr.is_some() || selector.time.duration_expr.is_some()
            }
            Expr::Subquery { inner, time, duration_expr, .. } => {
                duration_expr.0.is_some()
                    || duration_expr.1.is_some()
                    || time.duration_expr.is_some()
                    || inner.has_durations()
            }
            Expr::Minus(inner) | Expr::Plus(inner) | Expr::Paren(inner) => inner.has_durations(),
            Expr::Call { args, .. } => args.iter().any(Node::has_durations),
            Expr::Aggregate { param, inner, .. } => {
                inner.has_durations() || param.iter().any(|param| param.has_durations())
            }
            Expr::Binary { left, right, .. } => left.has_durations() || right.has_durations(),
        }
    }
}
