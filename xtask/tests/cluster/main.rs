//! Tests of the packages and the manual, with real processes: `cargo xtask test --cluster`.

mod tour;
mod wheel;
