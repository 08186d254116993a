//! One cell's side of two-phase commit for cross-cell transactions.

pub(crate) mod apply;
pub(crate) mod prepared;
