//! LogQL's parser and evaluator.
//!
//! **What it is**: the query language for events. A [`Query`] has [`Scan`]s as its leaves. The
//! store runs each over the events of the streams that it matches. For a metric query, each member
//! sums its events up in a [`Partial`]; the asking node merges those, and calls [`Query::finish`].
//!
//! **Why a crate**: it is pure, and commands check queries with it.
//!
//! **Invariants**
//! - A result does not depend on the order of events or on their split among partials, except in
//!   the last digits of a sum.
//! - Memory stays within [`limits`], and an event's cost does not depend on the range or the step.
//! - A name is looked up in what stages wrote, the stream's labels, the stored fields, and last in
//!   the original line's JSON or logfmt.
//!
//! **Where to look**
//! - `parse/`: the grammar. `query.rs` and `scan.rs` are the interface.
//! - `pipeline.rs` runs the stages, which are in `filter.rs`, `extract.rs` and `template/`.
//! - `labels.rs` and `entry.rs` look names up, with `json.rs` and `logfmt.rs`.
//! - `metric/`: range aggregations. `synod-promql` evaluates everything above them.
//!
//! **Must not know**: where events are stored, HTTP.
//!
//! Written from "Query Loki" in Loki's documentation, without its source.

mod amounts;
mod entry;
mod error;
mod extract;
mod filter;
mod ip;
mod json;
mod labels;
pub mod limits;
mod literal;
mod logfmt;
mod metric;
mod name;
mod parse;
mod pattern;
mod pipeline;
mod query;
mod scan;
mod template;
mod text;

pub use amounts::Unit;
pub use entry::{Entry, Field, FieldSet, field_of, fields_of};
pub use error::Error;
pub use filter::Matcher;
pub use labels::NameId;
pub use literal::quote;
pub use metric::{Partial, Series, Steps};
pub use name::label_name;
pub use query::Query;
pub use scan::{Output, Scan, StreamScan};

/// Label names with their values.
pub type Labels = std::collections::BTreeMap<String, String>;
