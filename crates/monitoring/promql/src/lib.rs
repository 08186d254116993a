//! PromQL parser and evaluator.
//!
//! **What it is**: the query language of Prometheus 3.x, over floats and native histograms
//! ([`Histogram`]). A query is parsed into a [`Node`] and evaluated for all steps of a range at
//! once: each sub-expression is computed once, as columns with one value per step.
//!
//! **Why a crate**: it is pure. Series come from a [`SeriesSource`], and time is an argument.
//!
//! **Invariants**
//! - A query never uses more samples than [`Limits`] allows, and the parser bounds its recursion.
//! - [`ABSENT`] never leaves the evaluator and is never used in arithmetic.
//!
//! **Where to look**
//! - `lexer.rs`, `parse.rs`: the parser. `functions.rs` lists the functions.
//! - `eval/`: the evaluator.
//! - `native/`: native histograms.
//!
//! **Must not know**: HTTP, storage, scraping.
//!
//! Language reference: "Querying Prometheus" in the Prometheus documentation.

pub mod ast;
pub mod duration_expr;
mod eval;
pub mod functions;
mod labels;
mod lexer;
mod native;
mod parse;
pub mod pattern;
mod print;
mod wildcard;

pub use ast::{Node, ValueType};
pub use eval::{
    ABSENT, Annotation, Coverage, Limits, QueryRange, QueryValue, STALE, Sample, SampleStats,
    Series, SeriesSource, Value, evaluate, evaluate_annotated, evaluate_with_stats, is_stale,
};
pub use labels::{Labels, Matcher, NAME, all_match, quoted};
pub use lexer::parse_duration;
pub use native::{
    BUCKETS_MAX, Bucket, BucketSpan, CUSTOM_SCHEMA, Histogram, HistogramSample, InvalidHistogram,
    ResetHint, SCHEMAS, read_histogram,
};
pub use parse::{parse, parse_selector};
pub use print::format_duration;

use std::fmt;
use std::ops::Range;

/// An error from parsing or evaluating a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    /// The error category.
    pub kind: ErrorKind,
    /// The byte range in the query, if known.
    pub span: Option<Range<usize>>,
    pub message: String,
}

/// The category of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// The query is invalid.
    Parse,
    /// Evaluation failed on the selected data.
    Execution,
    /// The query timed out or was cancelled.
    Timeout,
    /// The data source failed.
    Source,
}

impl Error {
    pub(crate) fn parse(span: Range<usize>, reason: impl Into<String>) -> Error {
        Error { kind: ErrorKind::Parse, span: Some(span), message: reason.into() }
    }

    pub(crate) fn execution(reason: impl Into<String>) -> Error {
        Error { kind: ErrorKind::Execution, span: None, message: reason.into() }
    }
}

/// Formats a byte offset as `line:column`, both 1-based.
pub fn line_column(query: &str, offset: usize) -> String {
    let before = query.get(..offset).unwrap_or(query);
    let line = before.matches('\n').count() + 1;
    let column = before.rsplit('\n').next().map_or(0, |l| l.chars().count()) + 1;
    format!("{line}:{column}")
}

impl Error {
    /// Formats the error. A parse error includes its position in `query`, if known.
    pub fn render(&self, query: &str) -> String {
        match (&self.span, self.kind) {
            (Some(span), ErrorKind::Parse) => {
                format!("{}: parse error: {}", line_column(query, span.start), self.message)
            }
            _ => self.message.clone(),
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.span, self.kind) {
            // Clients expect 1-based positions.
            (Some(span), ErrorKind::Parse) => {
                write!(f, "1:{}: parse error: {}", span.start + 1, self.message)
            }
            _ => f.write_str(&self.message),
        }
    }
}

impl std::error::Error for Error {}
