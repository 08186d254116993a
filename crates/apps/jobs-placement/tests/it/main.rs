//! Tests of placement.

mod golden;
mod random;
