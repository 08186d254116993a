//! The PromQL parser: recursive descent, with precedence climbing for operators.

mod duration_expr;
mod modifiers;

use crate::Error;
use crate::ast::{
    Aggregation, AtModifier, BinaryOp, Cardinality, Expr, Grouping, Node, RangeModifier, Selector,
    TimeModifiers, ValueType, VectorMatching,
};
use crate::functions;
use crate::labels::{Matcher, NAME, is_valid_name};
use crate::lexer::{SpannedToken, Token, tokenize};
use std::ops::Range;

/// Maximum nesting depth. Each level uses a stack frame.
const DEPTH_MAX: usize = 100;
/// Keywords that cannot be metric names.
const RESERVED: [&str; 6] = ["atan2", "bool", "group_left", "group_right", "ignoring", "on"];
/// Maximum height of the syntax tree. Each binary operator counts as one level, and other nodes as
/// two.
const HEIGHT_MAX: usize = 400;
/// Maximum number of quantiles per `histogram_quantiles` call.
const QUANTILES_MAX: usize = 10;
/// Maximum query length.
const QUERY_BYTES_MAX: usize = 1 << 20;

/// Parses a query.
pub fn parse(text: &str) -> Result<Node, Error> {
    if text.len() > QUERY_BYTES_MAX {
        let reason = format!("the query is longer than {QUERY_BYTES_MAX} bytes");
        return Err(Error::parse(0..0, reason));
    }
    let mut parser = Parser { tokens: tokenize(text)?, position: 0, depth: 0, height: 0 };
    if *parser.peek() == Token::End {
        return Err(Error::parse(0..0, "no expression found in input"));
    }
    let node = parser.expr(1)?;
    match parser.peek() {
        Token::End => Ok(node),
        other => parser.fail(format!("unexpected {}", describe(other))),
    }
}

/// Returns whether a metric name can be written without quotes.
pub(crate) fn is_bare_name(name: &str) -> bool {
    let lower = name.to_ascii_lowercase();
    let is_reserved = RESERVED.contains(&&*lower) || ["inf", "nan"].contains(&&*lower);
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == ':';
    let valid_start = name.chars().next().is_some_and(|c| is_name_char(c) && !c.is_ascii_digit());
    valid_start && !is_reserved && name.chars().all(is_name_char)
}

/// Parses a plain series selector, as used in `match[]`.
pub fn parse_selector(text: &str) -> Result<Vec<Matcher>, Error> {
    match parse(text)? {
        Node { expr: Expr::Vector(s), .. } if s.is_plain() => Ok(s.matchers),
        node => Err(Error::parse(node.span, "a series selector is expected")),
    }
}

fn describe(token: &Token) -> String {
    match token {
        Token::Name(n) => format!("identifier {n:?}"),
        Token::Number(n) => format!("number {n}"),
        Token::Duration(ms) => format!("duration {ms}ms"),
        Token::Text(t) => format!("string {t:?}"),
        Token::Symbol(s) => format!("{s:?}"),
        Token::End => "end of input".into(),
    }
}

struct Parser {
    tokens: Vec<SpannedToken>,
    position: usize,
    depth: usize,
    /// Height of the last parsed expression. See [`HEIGHT_MAX`].
    height: usize,
}

type Parsed = Result<Node, Error>;

impl Parser {
    fn peek(&self) -> &Token {
        &self.tokens[self.position].0
    }

    fn span(&self) -> Range<usize> {
        self.tokens[self.position].1.clone()
    }

    /// Returns the end offset of the last consumed token.
    fn end(&self) -> usize {
        self.position.checked_sub(1).map_or(0, |i| self.tokens[i].1.end)
    }

    fn next(&mut self) -> Token {
        let token = self.tokens[self.position].0.clone();
        if self.position + 1 < self.tokens.len() {
            self.position += 1;
        }
        token
    }

    fn fail<T>(&self, reason: impl Into<String>) -> Result<T, Error> {
        Err(Error::parse(self.span(), reason))
    }

    fn eat(&mut self, symbol: &str) -> bool {
        let found = matches!(self.peek(), Token::Symbol(s) if *s == symbol);
        if found {
            self.next();
        }
        found
    }

    fn expect(&mut self, symbol: &str, context: &str) -> Result<(), Error> {
        if self.eat(symbol) {
            return Ok(());
        }
        self.fail(format!("unexpected {} in {context}, expected {symbol:?}", describe(self.peek())))
    }

    /// Consumes the next token if it is this keyword, and returns whether it was.
    fn eat_keyword(&mut self, keyword: &str) -> bool {
        let found = matches!(self.peek(), Token::Name(n) if n.eq_ignore_ascii_case(keyword));
        if found {
            self.next();
        }
        found
    }

    /// Adds a level above the last parsed expression, weighted by its stack use.
    fn add_height(&mut self, levels: usize) -> Result<(), Error> {
        self.height += levels;
        if self.height > HEIGHT_MAX {
            return self.fail("the expression has too many nested or chained operations");
        }
        Ok(())
    }

    fn binary_op(&self) -> Option<BinaryOp> {
        match self.peek() {
            Token::Symbol(s) => BinaryOp::from_symbol(s),
            Token::Name(n) => BinaryOp::from_symbol(&n.to_ascii_lowercase()),
            _ => None,
        }
    }

    fn expr(&mut self, min_precedence: u8) -> Parsed {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return self.fail(format!("the expression nests deeper than {DEPTH_MAX} levels"));
        }
        let mut left = self.unary()?;
        while let Some(op) = self.binary_op().filter(|op| op.precedence() >= min_precedence) {
            let op_span = self.span();
            self.next();
            let (returns_bool, matching) = self.modifiers(op)?;
            // Only `^` is right-associative.
            let right_precedence = op.precedence() + u8::from(op != BinaryOp::Pow);
            let left_height = self.height;
            let right = self.expr(right_precedence)?;
            self.height = self.height.max(left_height);
            self.add_height(1)?;
            left = build_binary(op, left, right, returns_bool, matching, op_span)?;
        }
        self.depth -= 1;
        Ok(left)
    }

    fn modifiers(&mut self, op: BinaryOp) -> Result<(bool, VectorMatching), Error> {
        let mut matching = VectorMatching::default();
        let mut returns_bool = false;
        if matches!(self.peek(), Token::Name(n) if n.eq_ignore_ascii_case("bool")) {
            if !op.is_comparison() {
                return self.fail("bool modifier can only be used on comparison operators");
            }
            self.next();
            returns_bool = true;
        }
        let is_on = self.eat_keyword("on");
        if is_on || self.eat_keyword("ignoring") {
            matching.on = is_on;
            matching.labels = self.label_list()?;
            let left = self.eat_keyword("group_left");
            if left || self.eat_keyword("group_right") {
                if op.is_set_op() {
                    return self.fail("no grouping allowed for set operations");
                }
                matching.cardinality =
                    if left { Cardinality::ManyToOne } else { Cardinality::OneToMany };
                if matches!(self.peek(), Token::Symbol("(")) {
                    matching.include = self.label_list()?;
                }
                let conflict =
                    matching.include.iter().find(|l| is_on && matching.labels.contains(l));
                if let Some(label) = conflict {
                    return self.fail(format!(
                        "label {label:?} must not occur in ON and GROUP clause at once"
                    ));
                }
            }
        }
        self.fill_modifiers(op, &mut matching)?;
        Ok((returns_bool, matching))
    }

    fn label_list(&mut self) -> Result<Vec<String>, Error> {
        self.expect("(", "grouping opts")?;
        let mut labels = Vec::new();
        while !self.eat(")") {
            match self.next() {
                Token::Name(n) => labels.push(n),
                Token::Text(t) if is_valid_name(&t) => labels.push(t),
                Token::Text(t) => {
                    return self.fail(format!("invalid label name for grouping: {t:?}"));
                }
                other => {
                    return self.fail(format!("unexpected {} in grouping opts", describe(&other)));
                }
            }
            if !self.eat(",") {
                self.expect(")", "grouping opts")?;
                break;
            }
        }
        Ok(labels)
    }

    fn unary(&mut self) -> Parsed {
        let from = self.span().start;
        let minus = self.eat("-");
        if !minus && !self.eat("+") {
            let primary = self.primary()?;
            return self.postfix(primary);
        }
        // A unary sign binds like `*`, less tightly than `^`.
        let inner = self.expr(BinaryOp::Mul.precedence() + 1)?;
        self.add_height(2)?;
        let span = from..inner.span.end;
        if !matches!(inner.kind(), ValueType::Scalar | ValueType::Vector) {
            let reason = format!(
                "unary expression only allowed on expressions of type scalar or instant vector, \
                 got {:?}",
                inner.kind().name()
            );
            return Err(Error::parse(span, reason));
        }
        let expr = match inner.expr {
            Expr::Number(n) => Expr::Number(if minus { -n } else { n }),
            _ if minus => Expr::Minus(Box::new(inner)),
            _ => Expr::Plus(Box::new(inner)),
        };
        Ok(Node { expr, span })
    }

    fn primary(&mut self) -> Parsed {
        let from = self.span().start;
        self.height = 0;
        let expr = match self.peek().clone() {
            Token::Number(n) => {
                self.next();
                Expr::Number(n)
            }
            // A duration used as a number is in seconds.
            Token::Duration(ms) => {
                self.next();
                Expr::Number(ms as f64 / 1_000.0)
            }
            Token::Text(t) => {
                self.next();
                Expr::Text(t)
            }
            Token::Symbol("(") => {
                self.next();
                let inner = self.expr(1)?;
                self.add_height(2)?;
                self.expect(")", "paren expression")?;
                Expr::Paren(Box::new(inner))
            }
            Token::Symbol("{") => Expr::Vector(self.selector(None)?),
            Token::Name(name) => self.identifier(name)?,
            other => return self.fail(format!("unexpected {}", describe(&other))),
        };
        Ok(Node { expr, span: from..self.end() })
    }

    fn identifier(&mut self, name: String) -> Result<Expr, Error> {
        let lower = name.to_ascii_lowercase();
        let name_span = self.span();
        self.next();
        let is_call = matches!(self.peek(), Token::Symbol("("));
        let has_grouping = matches!(self.peek(), Token::Name(n)
            if n.eq_ignore_ascii_case("by") || n.eq_ignore_ascii_case("without"));
        if let Some(op) = Aggregation::from_name(&lower).filter(|_| is_call || has_grouping) {
            return self.aggregate(op);
        }
        match &*lower {
            "inf" if !is_call => return Ok(Expr::Number(f64::INFINITY)),
            "nan" if !is_call => return Ok(Expr::Number(f64::NAN)),
            _ => {}
        }
        if !is_call {
            if RESERVED.contains(&&*lower) {
                return Err(Error::parse(name_span, format!("unexpected <{lower}>")));
            }
            return Ok(Expr::Vector(self.selector(Some(name))?));
        }
        let Some(function) = functions::lookup(&name) else {
            return Err(Error::parse(name_span, format!("unknown function with name {name:?}")));
        };
        let args = match function.name {
            "info" => self.info_args()?,
            _ => self.args("function call")?,
        };
        check_args(function, &args, name_span)?;
        Ok(Expr::Call { function, args })
    }

    fn args(&mut self, context: &str) -> Result<Vec<Node>, Error> {
        self.expect("(", context)?;
        let mut args = Vec::new();
        if self.eat(")") {
            return Ok(args);
        }
        let mut max_height = 0;
        loop {
            args.push(self.expr(1)?);
            max_height = self.height.max(max_height);
            if !self.eat(",") {
                self.expect(")", context)?;
                self.height = max_height;
                self.add_height(2)?;
                return Ok(args);
            }
        }
    }

    fn grouping(&mut self) -> Result<Option<Grouping>, Error> {
        let is_without = self.eat_keyword("without");
        if !is_without && !self.eat_keyword("by") {
            return Ok(None);
        }
        Ok(Some(Grouping { without: is_without, labels: self.label_list()? }))
    }

    fn aggregate(&mut self, op: Aggregation) -> Result<Expr, Error> {
        let mut grouping = self.grouping()?;
        let span = self.span();
        let mut args = self.args("aggregation")?;
        if grouping.is_none() {
            grouping = self.grouping()?;
        }
        let expected = 1 + usize::from(op.has_param());
        if args.len() != expected {
            let reason = format!(
                "wrong number of arguments for aggregate expression provided, expected {expected}, \
                 got {}",
                args.len()
            );
            return Err(Error::parse(span, reason));
        }
        let inner = args.pop().map(Box::new);
        let Some(inner) = inner else { return self.fail("an aggregation needs an argument") };
        expect_type(&inner, ValueType::Vector, "aggregation expression")?;
        let param = args.pop().map(Box::new);
        if let Some(param) = &param {
            let kind =
                if op == Aggregation::CountValues { ValueType::Text } else { ValueType::Scalar };
            expect_type(param, kind, "aggregation parameter")?;
        }
        Ok(Expr::Aggregate { op, param, inner, grouping: grouping.unwrap_or_default() })
    }

    fn selector(&mut self, name: Option<String>) -> Result<Selector, Error> {
        let from = self.span();
        let matchers = self.matchers(name)?;
        if matchers.iter().all(|m| m.is_match("")) {
            let reason = "vector selector must contain at least one non-empty matcher";
            return Err(Error::parse(from.start..self.end(), reason));
        }
        Ok(Selector { matchers, ..Selector::default() })
    }

    /// Parses the matchers in braces, adding one for a preceding metric name.
    fn matchers(&mut self, name: Option<String>) -> Result<Vec<Matcher>, Error> {
        let from = self.span();
        let mut matchers = Vec::new();
        let mut has_name = name.is_some();
        if let Some(name) = name {
            matchers
                .push(Matcher::new(NAME, "=", &name).map_err(|e| Error::parse(from.clone(), e))?);
        }
        if self.eat("{") {
            while !self.eat("}") {
                self.matcher(&mut matchers, &mut has_name)?;
                if !self.eat(",") {
                    self.expect("}", "label matching")?;
                    break;
                }
            }
        }
        Ok(matchers)
    }

    fn matcher(&mut self, matchers: &mut Vec<Matcher>, has_name: &mut bool) -> Result<(), Error> {
        let from = self.span();
        let (label, quoted) = match self.next() {
            Token::Name(n) if !n.contains(':') => (n, false),
            Token::Text(t) => (t, true),
            other => {
                let reason = format!("unexpected {} in label matching", describe(&other));
                return Err(Error::parse(from, reason));
            }
        };
        let op = match self.peek() {
            Token::Symbol(s @ ("=" | "!=" | "=~" | "!~")) => *s,
            // A lone quoted string is the metric name.
            Token::Symbol("," | "}") if quoted && !*has_name => {
                *has_name = true;
                let name = Matcher::new(NAME, "=", &label);
                matchers.push(name.map_err(|e| Error::parse(from, e))?);
                return Ok(());
            }
            Token::Symbol("," | "}") if quoted => {
                return Err(Error::parse(from, "metric name must not be set twice"));
            }
            other => {
                let found = describe(other);
                return self.fail(format!(
                    "unexpected {found} in label matching, expected one of \"=\", \"!=\", \"=~\", \"!~\""
                ));
            }
        };
        self.next();
        let Token::Text(value) = self.peek().clone() else {
            let found = describe(self.peek());
            return self.fail(format!("unexpected {found} in label matching, expected string"));
        };
        let span = self.span();
        self.next();
        if label == NAME && *has_name {
            return Err(Error::parse(from, "metric name must not be set twice"));
        }
        let matcher = Matcher::new(&label, op, &value);
        matchers.push(matcher.map_err(|e| Error::parse(span, e))?);
        Ok(())
    }

    /// Parses ranges, subqueries, `offset`, `@`, `anchored` and `smoothed`.
    fn postfix(&mut self, mut node: Node) -> Parsed {
        loop {
            if self.eat("[") {
                node = self.range(node)?;
            } else if self.eat_keyword("offset") {
                let (offset, written) = self.signed_duration()?;
                let end = self.end();
                let time = time_modifiers(&mut node, "offset")?;
                if time.offset != 0 || time.duration_expr.is_some() {
                    return self.fail("offset may not be set multiple times");
                }
                (time.offset, time.duration_expr) = (offset, written);
                node.span.end = end;
            } else if self.eat("@") {
                let modifier = self.at_time()?;
                let end = self.end();
                let time = time_modifiers(&mut node, "@ modifier")?;
                if time.at.is_some() {
                    return self.fail("@ <timestamp> may not be set multiple times");
                }
                time.at = Some(modifier);
                node.span.end = end;
            } else if self.eat_keyword("anchored") {
                self.set_range_modifier(&mut node, RangeModifier::Anchored)?;
            } else if self.eat_keyword("smoothed") {
                self.set_range_modifier(&mut node, RangeModifier::Smoothed)?;
            } else {
                return Ok(node);
            }
        }
    }

    fn range(&mut self, node: Node) -> Parsed {
        let (range, duration_expr) = self.duration("a range")?;
        let from = node.span.start;
        self.add_height(2)?;
        if self.eat(":") {
            let step = match self.peek() {
                Token::Symbol("]") => None,
                _ => Some(self.duration("a subquery's step")?),
            };
            let (step, of_step) = step.unzip();
            let duration_expr = (duration_expr, of_step.flatten());
            self.expect("]", "subquery selector")?;
            if !matches!(node.kind(), ValueType::Vector | ValueType::Scalar)
                || node.kind() == ValueType::Scalar
            {
                let reason = format!(
                    "subquery is only allowed on instant vector, got {} instead",
                    node.kind().name()
                );
                return Err(Error::parse(node.span, reason));
            }
            let inner = Box::new(node);
            let expr = Expr::Subquery {
                inner,
                range,
                step,
                time: TimeModifiers::default(),
                duration_expr,
            };
            return Ok(Node { expr, span: from..self.end() });
        }
        self.expect("]", "matrix selector")?;
        match node.expr {
            Expr::Vector(selector) if selector.is_plain() => Ok(Node {
                expr: Expr::Matrix { selector, range, duration_expr },
                span: from..self.end(),
            }),
            Expr::Vector(_) => {
                Err(Error::parse(node.span, "no offset or @ modifiers allowed before range"))
            }
            _ => Err(Error::parse(node.span, "ranges only allowed for vector selectors")),
        }
    }

    fn at_time(&mut self) -> Result<AtModifier, Error> {
        for (keyword, modifier) in [("start", AtModifier::Start), ("end", AtModifier::End)] {
            if self.eat_keyword(keyword) {
                self.expect("(", "@ modifier")?;
                self.expect(")", "@ modifier")?;
                return Ok(modifier);
            }
        }
        let minus = self.eat("-");
        if !minus {
            self.eat("+");
        }
        let seconds = match self.peek() {
            Token::Number(n) => *n,
            Token::Duration(ms) => *ms as f64 / 1_000.0,
            other => {
                return self
                    .fail(format!("unexpected {} in @, expected timestamp", describe(other)));
            }
        };
        let ms = (seconds * 1_000.0).round() * if minus { -1.0 } else { 1.0 };
        if !ms.is_finite() || ms.abs() >= i64::MAX as f64 {
            return self.fail(format!("timestamp out of bounds for @ modifier: {seconds}"));
        }
        self.next();
        Ok(AtModifier::Time(ms as i64))
    }
}

fn time_modifiers<'a>(node: &'a mut Node, modifier: &str) -> Result<&'a mut TimeModifiers, Error> {
    let span = node.span.clone();
    match &mut node.expr {
        Expr::Vector(s) | Expr::Matrix { selector: s, .. } => Ok(&mut s.time),
        Expr::Subquery { time, .. } => Ok(time),
        _ => {
            let reason = format!(
                "{modifier} must be preceded by an instant vector selector or range vector selector \
                 or a subquery"
            );
            Err(Error::parse(span, reason))
        }
    }
}

fn expect_type(node: &Node, expected: ValueType, context: &str) -> Result<(), Error> {
    if node.kind() == expected {
        return Ok(());
    }
    let expected = expected.name();
    let got = node.kind().name();
    let reason = format!("expected type {expected} in {context}, got {got}");
    Err(Error::parse(node.span.clone(), reason))
}

fn check_args(
    function: &'static functions::Function,
    args: &[Node],
    span: Range<usize>,
) -> Result<(), Error> {
    let min = function.arg_types.len() - function.optional;
    let max = function.arg_types.len();
    if function.name == "histogram_quantiles" && args.len() > 2 + QUANTILES_MAX {
        let reason = format!("{:?} takes at most {QUANTILES_MAX} quantiles", function.name);
        return Err(Error::parse(span, reason));
    }
    if args.len() < min || args.len() > max && !function.variadic {
        let expected = match (function.optional, function.variadic) {
            (0, false) => format!("{min}"),
            (_, true) => format!("at least {min}"),
            _ => format!("{min} to {max}"),
        };
        let reason = format!(
            "expected {expected} argument(s) in call to {:?}, got {}",
            function.name,
            args.len()
        );
        return Err(Error::parse(span, reason));
    }
    for (i, arg) in args.iter().enumerate() {
        let expected = function.arg_types[i.min(max - 1)];
        expect_type(arg, expected, &format!("call to function {:?}", function.name))?;
    }
    Ok(())
}

fn build_binary(
    op: BinaryOp,
    left: Node,
    right: Node,
    returns_bool: bool,
    matching: VectorMatching,
    op_span: Range<usize>,
) -> Parsed {
    for side in [&left, &right] {
        if !matches!(side.kind(), ValueType::Scalar | ValueType::Vector) {
            let reason = "binary expression must contain only scalar and instant vector types";
            return Err(Error::parse(side.span.clone(), reason));
        }
    }
    let scalars = [&left, &right].iter().filter(|n| n.kind() == ValueType::Scalar).count();
    let reason = if op.is_set_op() && scalars > 0 {
        Some("set operator not allowed in binary scalar expression")
    } else if op.is_comparison() && scalars == 2 && !returns_bool {
        Some("comparisons between scalars must use BOOL modifier")
    } else if scalars > 0 && matching.fill_left.or(matching.fill_right).is_some() {
        Some("filling in missing series only allowed between instant vectors")
    } else if scalars > 0 && matching != VectorMatching::default() {
        Some("vector matching only allowed between instant vectors")
    } else {
        None
    };
    if let Some(reason) = reason {
        return Err(Error::parse(op_span, reason));
    }
    let span = left.span.start..right.span.end;
    let left = Box::new(left);
    let right = Box::new(right);
    Ok(Node { expr: Expr::Binary { op, left, right, returns_bool, matching }, span })
}
