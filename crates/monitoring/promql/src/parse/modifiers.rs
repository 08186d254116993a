//! Parses special syntax: the arguments of `info`, the `fill` modifiers, and `anchored` and
//! `smoothed`.

use super::{Parser, describe};
use crate::Error;
use crate::ast::{BinaryOp, Expr, Node, RangeModifier, Selector, VectorMatching};
use crate::lexer::Token;

impl Parser {
    /// Parses the arguments of `info`. The second is a possibly empty list of label matchers, not a
    /// series selector.
    pub(super) fn info_args(&mut self) -> Result<Vec<Node>, Error> {
        let context = "function call";
        self.expect("(", context)?;
        let mut args = vec![self.expr(1)?];
        if self.eat(",") {
            let from = self.span();
            if !matches!(self.peek(), Token::Symbol("{")) {
                return self.fail("expected label selectors only");
            }
            let selector = Selector { matchers: self.matchers(None)?, ..Selector::default() };
            let node = Node { expr: Expr::Vector(selector), span: from.start..self.end() };
            // Time modifiers are accepted here but ignored.
            args.push(self.postfix(node)?);
        }
        self.expect(")", context)?;
        self.add_height(2)?;
        Ok(args)
    }

    /// Applies an `anchored` or `smoothed` keyword that was just consumed.
    pub(super) fn set_range_modifier(
        &mut self,
        node: &mut Node,
        modifier: RangeModifier,
    ) -> Result<(), Error> {
        let name = modifier.name();
        let place = self.end();
        let selector = match &mut node.expr {
            Expr::Vector(_) if modifier == RangeModifier::Anchored => {
                Err("is for range vectors only")
            }
            Expr::Vector(selector) | Expr::Matrix { selector, .. } => Ok(selector),
            Expr::Subquery { .. } => Err("is not supported for subqueries"),
            _ => Err("must be preceded by a vector selector"),
        };
        let selector = selector.map_err(|reason| {
            Error::parse(node.span.start..place, format!("{name} modifier {reason}"))
        })?;
        if selector.modifier != RangeModifier::Plain {
            return self.fail("anchored and smoothed cannot be combined or repeated");
        }
        selector.modifier = modifier;
        node.span.end = place;
        Ok(())
    }

    /// Parses `fill(0)`, `fill_left(0)` and `fill_right(0)`, which supply values for missing
    /// series.
    pub(super) fn fill_modifiers(
        &mut self,
        op: BinaryOp,
        matching: &mut VectorMatching,
    ) -> Result<(), Error> {
        while let Some(which) = self.fill_keyword() {
            if op.is_set_op() {
                return self.fail("filling in missing series not allowed for set operators");
            }
            self.next();
            let left = which != "fill_right";
            let right = which != "fill_left";
            let is_duplicate =
                left && matching.fill_left.is_some() || right && matching.fill_right.is_some();
            if is_duplicate {
                return self.fail(format!("unexpected <{which}>"));
            }
            self.expect("(", "fill modifier")?;
            let minus = self.eat("-");
            if !minus {
                self.eat("+");
            }
            let value = match self.next() {
                Token::Number(value) => value,
                Token::Duration(ms) => ms as f64 / 1_000.0,
                Token::Name(n) if n.eq_ignore_ascii_case("inf") => f64::INFINITY,
                Token::Name(n) if n.eq_ignore_ascii_case("nan") => f64::NAN,
                other => {
                    let found = describe(&other);
                    return self
                        .fail(format!("unexpected {found} in fill modifier, expected number"));
                }
            };
            self.expect(")", "fill modifier")?;
            let value = Some(if minus { -value } else { value });
            matching.fill_left = if left { value } else { matching.fill_left };
            matching.fill_right = if right { value } else { matching.fill_right };
        }
        Ok(())
    }

    /// Returns the fill keyword that comes next. It must precede `(`, since a metric may have the
    /// same name.
    fn fill_keyword(&self) -> Option<String> {
        let Token::Name(name) = self.peek() else { return None };
        let word = name.to_ascii_lowercase();
        let paren_follows =
            matches!(self.tokens.get(self.position + 1), Some((Token::Symbol("("), _)));
        (paren_follows && matches!(&*word, "fill" | "fill_left" | "fill_right")).then_some(word)
    }
}
