//! Tests of in-process members through their sockets.

mod access;
mod call_metrics;
mod common;
mod elections;
mod files;
mod http;
mod leadership;
mod leases;
mod maintenance;
mod members;
mod ranges;
mod require_leader;
mod synod_v1;
