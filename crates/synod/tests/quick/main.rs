//! The few quick tests with real processes that `cargo xtask test` runs.

#[path = "../cluster/common/mod.rs"]
mod common;
mod error_phrases;
mod etcdctl;
mod cli_usability;
mod logs;
mod manual;
mod matrix;
mod secure_migration;
mod mutations;
mod node;
mod object_keys;
mod old_data_formats;
mod http_access;
mod python;
mod sealing;
mod secure;
mod up;
mod access_table;
mod zookeeper;
