//! Tests of in-process members through their sockets.

mod access;
mod common;
mod synod_v1;
mod call_metrics;
mod elections;
mod files;
mod http;
mod leadership;
mod leases;
mod maintenance;
mod members;
mod ranges;
mod require_leader;
