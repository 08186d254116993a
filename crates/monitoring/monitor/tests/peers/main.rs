//! Compatibility tests against Prometheus, promtool and Alertmanager. Run with `cargo xtask test
//! --all peers`.

mod alertmanager;
mod blocks;
#[path = "../it/common/mod.rs"]
mod common;
mod native;
mod native_peer;
mod promtool;
