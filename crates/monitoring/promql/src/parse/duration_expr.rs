//! Parses durations and duration expressions.

use super::{DEPTH_MAX, Parser, describe};
use crate::Error;
use crate::duration_expr::DurationExpr;
use crate::eval::QueryRange;
use crate::lexer::{DURATION_MAX, Token};

/// Maximum number of operators in a duration expression.
const OPERATORS_MAX: usize = 100;

/// A duration in ms, with its expression unless it is a literal.
pub(super) type ParsedDuration = (i64, Option<DurationExpr>);

impl Parser {
    /// Parses a full duration expression, which must be positive.
    pub(super) fn duration(&mut self, context: &str) -> Result<ParsedDuration, Error> {
        let from = self.span();
        let length = self.duration_expr(context, 1, &mut 0)?;
        self.finish_duration(length, true, from.start)
    }

    /// Parses an offset: an optional sign and a single term.
    pub(super) fn signed_duration(&mut self) -> Result<ParsedDuration, Error> {
        let from = self.span().start;
        let minus = self.eat("-");
        if !minus {
            self.eat("+");
        }
        let length = self.duration_term("an offset", &mut 0)?;
        match if minus { DurationExpr::Minus(Box::new(length)) } else { length } {
            DurationExpr::Minus(inner)
                if matches!(*inner, DurationExpr::Ms(_) | DurationExpr::Seconds(_)) =>
            {
                self.finish_duration(*inner, false, from).map(|(ms, _)| (-ms, None))
            }
            length => self.finish_duration(length, false, from),
        }
    }

    fn finish_duration(
        &self,
        expr: DurationExpr,
        positive: bool,
        from: usize,
    ) -> Result<ParsedDuration, Error> {
        let fail = |reason: &str| Error::parse(from..self.end(), reason);
        let is_literal = matches!(expr, DurationExpr::Ms(_) | DurationExpr::Seconds(_));
        if !expr.is_constant() {
            return Ok((0, Some(expr)));
        }
        if let DurationExpr::Seconds(s) = expr
            && s * 1_000.0 > DURATION_MAX as f64
        {
            return Err(fail("duration out of range"));
        }
        // The expression is constant.
        let ms = match expr {
            DurationExpr::Ms(ms) => ms,
            // Round to nanoseconds, then truncate to ms.
            DurationExpr::Seconds(s) => (s * 1e9).round() as i64 / 1_000_000,
            _ => expr.to_ms(QueryRange::instant(0), false).map_err(fail)?,
        };
        if positive && ms <= 0 {
            return Err(fail("duration must be greater than 0"));
        }
        Ok((ms, (!is_literal).then_some(expr)))
    }

    /// Parses terms joined by operators of precedence `min_precedence` or higher.
    fn duration_expr(
        &mut self,
        context: &str,
        min_precedence: u8,
        op_count: &mut usize,
    ) -> Result<DurationExpr, Error> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return self.fail(format!("the expression nests deeper than {DEPTH_MAX} levels"));
        }
        let mut left = if self.eat("-") {
            DurationExpr::Minus(Box::new(self.duration_expr(
                context,
                min_precedence.max(2),
                op_count,
            )?))
        } else {
            self.eat("+");
            self.duration_term(context, op_count)?
        };
        while let Some((sign, binds)) =
            self.duration_op().filter(|(_, binds)| *binds >= min_precedence)
        {
            *op_count += 1;
            if *op_count > OPERATORS_MAX {
                return self.fail(format!("a duration has more than {OPERATORS_MAX} operators"));
            }
            self.next();
            // Only `^` is right-associative.
            let right = self.duration_expr(context, binds + u8::from(sign != '^'), op_count)?;
            left = DurationExpr::Binary(sign, Box::new(left), Box::new(right));
        }
        self.depth -= 1;
        Ok(left)
    }

    fn duration_op(&self) -> Option<(char, u8)> {
        match self.peek() {
            Token::Symbol("+") => Some(('+', 1)),
            Token::Symbol("-") => Some(('-', 1)),
            Token::Symbol("*") => Some(('*', 2)),
            Token::Symbol("/") => Some(('/', 2)),
            Token::Symbol("%") => Some(('%', 2)),
            Token::Symbol("^") => Some(('^', 3)),
            _ => None,
        }
    }

    fn duration_term(
        &mut self,
        context: &str,
        op_count: &mut usize,
    ) -> Result<DurationExpr, Error> {
        let term = match self.peek() {
            Token::Duration(ms) => DurationExpr::Ms(*ms),
            Token::Number(s) => DurationExpr::Seconds(*s),
            Token::Symbol("(") => {
                self.next();
                let inner = self.duration_expr(context, 1, op_count)?;
                self.expect(")", context)?;
                return Ok(DurationExpr::Paren(Box::new(inner)));
            }
            Token::Name(name) => {
                let word = name.to_ascii_lowercase();
                return self.duration_call(context, &word, op_count);
            }
            other => {
                let found = describe(other);
                return self.fail(format!("unexpected {found} as {context}, expected duration"));
            }
        };
        self.next();
        Ok(term)
    }

    fn duration_call(
        &mut self,
        context: &str,
        word: &str,
        op_count: &mut usize,
    ) -> Result<DurationExpr, Error> {
        if !matches!(word, "step" | "range" | "min" | "max" | "min_of" | "max_of") {
            let found = describe(self.peek());
            return self.fail(format!("unexpected {found} as {context}, expected duration"));
        }
        self.next();
        self.expect("(", context)?;
        let call = match word {
            "step" => DurationExpr::Step,
            "range" => DurationExpr::Range,
            _ => {
                let first = Box::new(self.duration_expr(context, 1, op_count)?);
                self.expect(",", context)?;
                let second = Box::new(self.duration_expr(context, 1, op_count)?);
                match word {
                    "min" | "min_of" => DurationExpr::Min(first, second),
                    _ => DurationExpr::Max(first, second),
                }
            }
        };
        self.expect(")", context)?;
        Ok(call)
    }
}
