//! Formats expressions as PromQL.

use crate::ast::{
    AtModifier, Cardinality, Expr, Grouping, Node, RangeModifier, Selector, TimeModifiers,
    VectorMatching,
};
use crate::duration_expr::DurationExpr;
use crate::labels::{NAME, quoted};
use crate::lexer::UNITS;
use crate::parse::is_bare_name;
use std::fmt::{self, Display, Formatter};

/// The output parses back to the same expression.
impl Display for Node {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match &self.expr {
            Expr::Number(n) if n.is_infinite() => {
                f.write_str(if *n > 0.0 { "Inf" } else { "-Inf" })
            }
            Expr::Number(n) => write!(f, "{n}"),
            Expr::Text(text) => f.write_str(&quoted(text)),
            Expr::Vector(s) => write!(f, "{s}{}{}", s.modifier, s.time),
            Expr::Matrix { selector, range, duration_expr } => {
                let edges = selector.modifier;
                let time = &selector.time;
                write!(
                    f,
                    "{selector}[{}]{edges}{time}",
                    format_duration_expr(*range, duration_expr)
                )
            }
            Expr::Subquery { inner, range, step, time, duration_expr } => {
                let step = step
                    .map(|step| format_duration_expr(step, &duration_expr.1))
                    .unwrap_or_default();
                write!(
                    f,
                    "{inner}[{}:{step}]{time}",
                    format_duration_expr(*range, &duration_expr.0)
                )
            }
            Expr::Call { function, args } => {
                let arg = |(i, arg): (usize, &Node)| match &arg.expr {
                    Expr::Vector(s) if i == 1 && function.name == "info" => in_braces(&s.matchers),
                    _ => arg.to_string(),
                };
                let args: Vec<String> = args.iter().enumerate().map(arg).collect();
                write!(f, "{}({})", function.name, args.join(", "))
            }
            Expr::Aggregate { op, param, inner, grouping } => {
                write!(f, "{}{grouping} (", op.name())?;
                if let Some(param) = param {
                    write!(f, "{param}, ")?;
                }
                write!(f, "{inner})")
            }
            Expr::Binary { op, left, right, returns_bool, matching } => {
                let returns_bool = if *returns_bool { " bool" } else { "" };
                write!(f, "{left} {}{returns_bool}{matching} {right}", op.symbol())
            }
            Expr::Minus(inner) => write!(f, "-{inner}"),
            Expr::Plus(inner) => write!(f, "+{inner}"),
            Expr::Paren(inner) => write!(f, "({inner})"),
        }
    }
}

/// Formats only the matchers, without modifiers.
impl Display for Selector {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let names = self.matchers.iter().filter(|m| m.name == NAME).count();
        let name = self.matchers.first().filter(|m| m.name == NAME && names == 1);
        let name = name.and_then(|m| m.equal_to()).filter(|name| is_bare_name(name));
        let rest = &self.matchers[usize::from(name.is_some())..];
        f.write_str(name.unwrap_or_default())?;
        if rest.is_empty() {
            return Ok(());
        }
        f.write_str(&in_braces(rest))
    }
}

impl Display for RangeModifier {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            RangeModifier::Plain => Ok(()),
            edges => write!(f, " {}", edges.name()),
        }
    }
}

impl Display for TimeModifiers {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self.at {
            None => {}
            Some(AtModifier::Start) => f.write_str(" @ start()")?,
            Some(AtModifier::End) => f.write_str(" @ end()")?,
            Some(AtModifier::Time(ms)) => {
                let sign = if ms < 0 { "-" } else { "" };
                let ms = ms.unsigned_abs();
                write!(f, " @ {sign}{}.{:03}", ms / 1_000, ms % 1_000)?;
            }
        }
        if let Some(written) = &self.duration_expr {
            return write!(f, " offset {written}");
        }
        match self.offset {
            0 => Ok(()),
            ms if ms < 0 => write!(f, " offset -{}", format_duration(-ms)),
            ms => write!(f, " offset {}", format_duration(ms)),
        }
    }
}

impl Display for Grouping {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match (self.without, self.labels.is_empty()) {
            (false, true) => Ok(()),
            (true, _) => write!(f, " without ({})", list(&self.labels)),
            (false, false) => write!(f, " by ({})", list(&self.labels)),
        }
    }
}

impl Display for VectorMatching {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        if *self == VectorMatching::default() {
            return Ok(());
        }
        let unfilled = VectorMatching { fill_left: None, fill_right: None, ..self.clone() };
        if unfilled != VectorMatching::default() {
            let keyword = if self.on { "on" } else { "ignoring" };
            write!(f, " {keyword} ({})", list(&self.labels))?;
        }
        match self.cardinality {
            Cardinality::OneToOne => {}
            Cardinality::ManyToOne => write!(f, " group_left ({})", list(&self.include))?,
            Cardinality::OneToMany => write!(f, " group_right ({})", list(&self.include))?,
        }
        match (self.fill_left, self.fill_right) {
            (Some(left), Some(right)) if left == right => write!(f, " fill ({left})"),
            (left, right) => {
                left.iter().try_for_each(|v| write!(f, " fill_left ({v})"))?;
                right.iter().try_for_each(|v| write!(f, " fill_right ({v})"))
            }
        }
    }
}

fn list(labels: &[String]) -> String {
    labels.iter().map(|l| label(l)).collect::<Vec<_>>().join(", ")
}

fn label(name: &str) -> String {
    let mut chars = name.chars();
    let valid_start = chars.next().is_some_and(|c| c.is_ascii_alphabetic() || c == '_');
    let is_identifier = valid_start && chars.all(|c| c.is_ascii_alphanumeric() || c == '_');
    if is_identifier { name.to_owned() } else { quoted(name) }
}

/// Formats the duration expression if there is one, otherwise `ms`.
fn format_duration_expr(ms: i64, expr: &Option<DurationExpr>) -> String {
    expr.as_ref().map_or_else(|| format_duration(ms), DurationExpr::to_string)
}

fn in_braces(matchers: &[crate::Matcher]) -> String {
    let matcher = |m: &crate::Matcher| format!("{}{}{}", label(&m.name), m.op(), quoted(&m.value));
    let parts: Vec<String> = matchers.iter().map(matcher).collect();
    format!("{{{}}}", parts.join(", "))
}

/// Formats a duration in ms in the syntax that [`crate::parse_duration`] parses.
pub fn format_duration(mut ms: i64) -> String {
    let mut text = String::new();
    for (unit, length) in UNITS {
        // Use years and weeks only if they divide evenly: `15d`, not `2w1d`.
        let coarse = matches!(unit, "y" | "w");
        if ms >= length && (!coarse || ms % length == 0) {
            text += &format!("{}{unit}", ms / length);
            ms %= length;
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::format_duration;

    #[test]
    fn duration_formatting_matches_prometheus() {
        let day = 86_400_000;
        for (ms, text) in [
            (15 * day, "15d"),
            (14 * day, "2w"),
            (365 * day, "1y"),
            (366 * day, "366d"),
            (day + 3_600_000, "1d1h"),
            (5_400_000, "1h30m"),
            (1_500, "1s500ms"),
        ] {
            assert_eq!(format_duration(ms), text);
            assert_eq!(crate::parse_duration(text), Some(ms));
        }
    }
}
