//! Stores over their lives.

mod block_set;
mod common;
mod restarts;
mod packed;
