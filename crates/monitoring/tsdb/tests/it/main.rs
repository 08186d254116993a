//! Integration tests of the time series store's lifecycle.

mod block_set;
mod common;
mod packed;
mod restarts;
