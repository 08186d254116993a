//! The commands that start a node, or work on a node's files and settings.
//!
//! **Why a crate**: they need the server, and the clients in `synod-cli` must not.
//!
//! **Where to look**
//! - `up.rs`, `demo/`: local clusters.
//! - `snapshot.rs`, `journal.rs`, `series.rs`: a node's files.
//! - `takeover.rs`, `zookeeper.rs`: migration from etcd and from ZooKeeper.
//!
//! **Must not know**: the benchmarks.

mod bbolt;
pub mod certificate;
pub mod config;
pub mod demo;
mod etcd_snapshot;
pub mod journal;
pub mod series;
pub mod sim;
pub mod snapshot;
pub mod takeover;
pub mod up;
mod zookeeper;

use synod_cli_base::CliResult;
