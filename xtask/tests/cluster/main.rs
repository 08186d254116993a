//! Tests of the packages and the manual, with real processes. `cargo xtask test --all` runs the
//! tour, and `cargo xtask qualify manual` the rest.

mod tour;
mod wheel;
