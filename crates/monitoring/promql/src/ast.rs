//! The PromQL syntax tree.

use crate::duration_expr::DurationExpr;
use crate::functions::Function;
use crate::labels::Matcher;
use std::ops::Range;

/// An expression with its source position.
#[derive(Clone, Debug, PartialEq)]
pub struct Node {
    /// The expression.
    pub expr: Expr,
    /// The byte range in the query.
    pub span: Range<usize>,
}

/// The expression in a [`Node`].
#[derive(Clone, Debug, PartialEq)]
pub enum Expr {
    /// A number literal.
    Number(f64),
    /// A string literal.
    Text(String),
    /// An instant vector selector.
    Vector(Selector),
    /// A range vector selector.
    Matrix {
        /// The series selector.
        selector: Selector,
        /// The range, in ms.
        range: i64,
        /// The duration expression that computes the range, if any.
        duration_expr: Option<DurationExpr>,
    },
    /// A subquery: an expression evaluated over a range at a fixed step.
    Subquery {
        /// The expression to evaluate.
        inner: Box<Node>,
        /// The range, in ms.
        range: i64,
        /// The step in ms, or `None` for the default.
        step: Option<i64>,
        /// The `@` and `offset` modifiers.
        time: TimeModifiers,
        /// The duration expressions that compute the range and step, if any.
        duration_expr: (Option<DurationExpr>, Option<DurationExpr>),
    },
    /// A function call.
    Call {
        function: &'static Function,
        /// The arguments.
        args: Vec<Node>,
    },
    /// An aggregation.
    Aggregate {
        /// The aggregation operator.
        op: Aggregation,
        /// The parameter, such as `k` for `topk`.
        param: Option<Box<Node>>,
        /// The expression to aggregate.
        inner: Box<Node>,
        /// The `by` or `without` clause.
        grouping: Grouping,
    },
    /// A binary operation.
    Binary {
        /// The operator.
        op: BinaryOp,
        /// The left operand.
        left: Box<Node>,
        /// The right operand.
        right: Box<Node>,
        /// The `bool` modifier: a comparison returns 0 or 1 instead of filtering.
        returns_bool: bool,
        /// The vector matching modifiers.
        matching: VectorMatching,
    },
    /// Unary minus.
    Minus(Box<Node>),
    /// Unary plus.
    Plus(Box<Node>),
    /// A parenthesized expression.
    Paren(Box<Node>),
}

impl Node {
    /// Returns the child nodes, from left to right.
    pub(crate) fn children(&self) -> Vec<&Node> {
        match &self.expr {
            Expr::Number(_) | Expr::Text(_) | Expr::Vector(_) | Expr::Matrix { .. } => Vec::new(),
            Expr::Subquery { inner, .. }
            | Expr::Minus(inner)
            | Expr::Plus(inner)
            | Expr::Paren(inner) => vec![inner],
            // The second argument of `info` selects no series itself.
            Expr::Call { function, args } if function.name == "info" => {
                args.iter().take(1).collect()
            }
            Expr::Call { args, .. } => args.iter().collect(),
            Expr::Aggregate { param, inner, .. } => {
                param.iter().chain([inner]).map(|part| &**part).collect()
            }
            Expr::Binary { left, right, .. } => vec![left, right],
        }
    }

    /// Calls `visit` for each selector, from left to right.
    pub fn for_each_selector(&self, visit: &mut dyn FnMut(&Selector)) {
        if let Expr::Vector(selector) | Expr::Matrix { selector, .. } = &self.expr {
            visit(selector);
        }
        self.children().into_iter().for_each(|part| part.for_each_selector(visit));
    }
}

/// A series selector.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct Selector {
    /// The label matchers, including the metric name's. All must match.
    pub matchers: Vec<Matcher>,
    /// The `@` and `offset` modifiers.
    pub time: TimeModifiers,
    /// The `anchored` or `smoothed` modifier.
    pub modifier: RangeModifier,
}

impl Selector {
    /// Returns whether the selector has no modifiers.
    pub fn is_plain(&self) -> bool {
        self.time == TimeModifiers::default() && self.modifier == RangeModifier::Plain
    }
}

/// A selector's behaviour at its range boundaries or evaluation time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum RangeModifier {
    /// Uses only the stored samples.
    #[default]
    Plain,
    /// `anchored`: also uses the latest sample before the range, placed at the range's start.
    Anchored,
    /// `smoothed`: interpolates linearly between the samples around each boundary.
    Smoothed,
}

impl RangeModifier {
    /// Returns the modifier's keyword.
    pub fn name(self) -> &'static str {
        match self {
            RangeModifier::Plain => "",
            RangeModifier::Anchored => "anchored",
            RangeModifier::Smoothed => "smoothed",
        }
    }
}

/// The time modifiers of a selector or subquery.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct TimeModifiers {
    /// The `@` time, which replaces the step's time.
    pub at: Option<AtModifier>,
    /// The offset into the past, in ms.
    pub offset: i64,
    /// The duration expression that computes the offset, if any.
    pub duration_expr: Option<DurationExpr>,
}

/// The argument of an `@` modifier.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum AtModifier {
    /// Unix time, ms.
    Time(i64),
    /// The query's start.
    Start,
    /// The query's end.
    End,
}

/// An aggregation operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Aggregation {
    Sum,
    Avg,
    Min,
    Max,
    Count,
    Group,
    Stddev,
    Stdvar,
    Topk,
    Bottomk,
    Quantile,
    CountValues,
    Limitk,
    LimitRatio,
}

impl Aggregation {
    /// All operators with their names.
    pub(crate) const ALL: [(&str, Aggregation); 14] = [
        ("sum", Aggregation::Sum),
        ("avg", Aggregation::Avg),
        ("min", Aggregation::Min),
        ("max", Aggregation::Max),
        ("count", Aggregation::Count),
        ("group", Aggregation::Group),
        ("stddev", Aggregation::Stddev),
        ("stdvar", Aggregation::Stdvar),
        ("topk", Aggregation::Topk),
        ("bottomk", Aggregation::Bottomk),
        ("quantile", Aggregation::Quantile),
        ("count_values", Aggregation::CountValues),
        ("limitk", Aggregation::Limitk),
        ("limit_ratio", Aggregation::LimitRatio),
    ];

    /// Looks up an operator by name.
    pub fn from_name(name: &str) -> Option<Aggregation> {
        Aggregation::ALL.iter().find(|(written, _)| *written == name).map(|(_, op)| *op)
    }

    /// Returns the operator's name.
    pub fn name(self) -> &'static str {
        Aggregation::ALL.iter().find(|(_, op)| *op == self).map_or("", |(written, _)| written)
    }

    /// Returns whether the operator takes a parameter before the vector.
    pub fn has_param(self) -> bool {
        use Aggregation::*;
        matches!(self, Topk | Bottomk | Quantile | CountValues | Limitk | LimitRatio)
    }
}

/// A `by` or `without` clause.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct Grouping {
    /// True for `without`, false for `by`.
    pub without: bool,
    /// The label names.
    pub labels: Vec<String>,
}

/// A binary operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BinaryOp {
    Add,
    Sub,
    Mul,
    Div,
    Mod,
    Pow,
    Atan2,
    BitAnd,
    BitOr,
    BitXor,
    Eq,
    Ne,
    Gt,
    Lt,
    Ge,
    Le,
    TrimUpper,
    TrimLower,
    And,
    Or,
    Unless,
}

impl BinaryOp {
    /// All operators with their symbols.
    pub(crate) const ALL: [(&str, BinaryOp); 21] = [
        ("+", BinaryOp::Add),
        ("-", BinaryOp::Sub),
        ("*", BinaryOp::Mul),
        ("/", BinaryOp::Div),
        ("%", BinaryOp::Mod),
        ("^", BinaryOp::Pow),
        ("atan2", BinaryOp::Atan2),
        ("bitand", BinaryOp::BitAnd),
        ("bitor", BinaryOp::BitOr),
        ("bitxor", BinaryOp::BitXor),
        ("==", BinaryOp::Eq),
        ("!=", BinaryOp::Ne),
        (">", BinaryOp::Gt),
        ("<", BinaryOp::Lt),
        (">=", BinaryOp::Ge),
        ("<=", BinaryOp::Le),
        ("</", BinaryOp::TrimUpper),
        (">/", BinaryOp::TrimLower),
        ("and", BinaryOp::And),
        ("or", BinaryOp::Or),
        ("unless", BinaryOp::Unless),
    ];

    /// Looks up an operator by its symbol or keyword.
    pub fn from_symbol(text: &str) -> Option<BinaryOp> {
        BinaryOp::ALL.iter().find(|(written, _)| *written == text).map(|(_, op)| *op)
    }

    /// Returns the operator's symbol or keyword.
    pub fn symbol(self) -> &'static str {
        BinaryOp::ALL.iter().find(|(_, op)| *op == self).map_or("", |(written, _)| written)
    }

    /// Returns the precedence. Higher values bind tighter.
    pub fn precedence(self) -> u8 {
        use BinaryOp::*;
        match self {
            Or => 1,
            And | Unless => 2,
            Eq | Ne | Gt | Lt | Ge | Le | TrimUpper | TrimLower => 3,
            Add | Sub => 4,
            Mul | Div | Mod | Atan2 | BitAnd | BitOr | BitXor => 5,
            Pow => 6,
        }
    }

    /// Returns whether this is a comparison operator.
    pub fn is_comparison(self) -> bool {
        self.precedence() == 3 && !self.is_trim()
    }

    /// Returns whether results keep the metric name, as they do for filters and trims.
    pub fn keeps_names(self) -> bool {
        self.precedence() == 3
    }

    /// Returns whether the operator trims observations from histograms.
    pub fn is_trim(self) -> bool {
        matches!(self, BinaryOp::TrimUpper | BinaryOp::TrimLower)
    }

    /// Returns whether this is a set operator.
    pub fn is_set_op(self) -> bool {
        self.precedence() <= 2
    }
}

/// The vector matching modifiers of a binary operation.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct VectorMatching {
    /// True for `on`, false for `ignoring`.
    pub on: bool,
    /// The labels of the `on` or `ignoring` clause.
    pub labels: Vec<String>,
    /// The "many" side of the match.
    pub cardinality: Cardinality,
    /// Labels copied from the "one" side.
    pub include: Vec<String>,
    /// The value to use when a right-hand series has no match on the left.
    pub fill_left: Option<f64>,
    /// The value to use when a left-hand series has no match on the right.
    pub fill_right: Option<f64>,
}

/// The cardinality of a vector match. See [`VectorMatching::cardinality`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Cardinality {
    #[default]
    OneToOne,
    /// `group_left`.
    ManyToOne,
    /// `group_right`.
    OneToMany,
}

/// The type of an expression.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueType {
    Scalar,
    /// A string.
    Text,
    /// An instant vector.
    Vector,
    /// A range vector.
    Matrix,
}

impl ValueType {
    /// Returns the type's name as Prometheus prints it.
    pub fn name(self) -> &'static str {
        match self {
            ValueType::Scalar => "scalar",
            ValueType::Text => "string",
            ValueType::Vector => "instant vector",
            ValueType::Matrix => "range vector",
        }
    }
}

impl Node {
    /// Returns the expression's type.
    pub fn kind(&self) -> ValueType {
        match &self.expr {
            Expr::Number(_) => ValueType::Scalar,
            Expr::Text(_) => ValueType::Text,
            Expr::Vector(_) | Expr::Aggregate { .. } => ValueType::Vector,
            Expr::Matrix { .. } | Expr::Subquery { .. } => ValueType::Matrix,
            Expr::Call { function, .. } => function.return_type,
            Expr::Binary { left, right, .. } => match (left.kind(), right.kind()) {
                (ValueType::Scalar, ValueType::Scalar) => ValueType::Scalar,
                _ => ValueType::Vector,
            },
            Expr::Minus(inner) | Expr::Plus(inner) | Expr::Paren(inner) => inner.kind(),
        }
    }
}
