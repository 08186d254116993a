//! Members in the tests' own process, asked over their sockets.

mod access;
mod common;
mod coord;
mod counting;
mod elections;
mod files;
mod http;
mod leadership;
mod leases;
mod maintenance;
mod members;
mod ranges;
mod require_leader;
