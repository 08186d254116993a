//! Command-line clients for a cluster, and offline tools for its files.

pub mod backup;
mod bbolt;
pub mod certificate;
pub mod client;
pub mod config;
pub mod demo;
mod etcd_snapshot;
pub mod hadoop;
pub mod job;
pub mod journal;
pub mod manual;
pub mod mapreduce;
pub mod object;
mod quarantine;
mod rules;
pub mod series;
pub mod sim;
pub mod snapshot;
pub mod takeover;
pub mod up;
mod zookeeper;

use synod_supervisor::CliResult;
