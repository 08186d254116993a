//! Joining a cluster as a worker or as a whole machine, with a token that expires.
//!
//! The token names the cluster's CA by its hash, so the new machine can verify the cluster. The machine
//! sends the token's secret and a public key. A node, which has the CA's key in its cluster file, signs
//! that key and adds a user for the worker. A whole machine also gets a user for its balancer, and
//! becomes a member if the cluster has fewer than three. People and CI get a [`credential`] from the
//! same CA.
//!
//! **Invariants**
//! - The secret is sent only to a verified node, and only its hash is stored.
//! - A certificate names one host: the caller's address, or one that the token allows.
//! - All certificates of a worker count as issued when it joined, so deleting its user revokes them
//!   all.
//! - The cluster file is sent only to a member, and only for a token that was created for members.
//! - A token ends with the credential or the user that created it.
//! - Learners are promoted only if that makes three voters.
//!
//! **Where to look**
//! - `token.rs`: the text of a token. `routes.rs` has the protocol's HTTP routes.
//! - `service.rs`, `identity.rs`: the node's and the worker's side of a join.
//! - `admission.rs`: decides which machines become members.
//! - `scope.rs`: what a joined worker may use.
//! - `issuing.rs`: signs the credentials of people and CI.
//! - `exposure.rs`: decides what is left to rotate when a person leaves. `departure.rs` is its shell.
//!
//! **Must not know**: the node's settings, how a task runs.

// Both sides share the records, tokens and messages, and the full build finds what neither uses.
#![cfg_attr(not(feature = "server"), allow(dead_code))]

#[cfg(feature = "server")]
mod admission;
#[cfg(feature = "server")]
mod attempts;
pub mod credential;
#[cfg(feature = "server")]
mod departure;
#[cfg(feature = "server")]
mod etcd_access;
#[cfg(feature = "server")]
mod exposure;
pub mod identity;
#[cfg(feature = "server")]
mod issuing;
pub mod machine;
pub mod machine_list;
pub mod messages;
mod records;
#[cfg(feature = "server")]
pub mod routes;
#[cfg(feature = "server")]
mod scope;
#[cfg(feature = "server")]
mod service;
mod token;
pub mod worker_args;

#[cfg(feature = "server")]
pub use issuing::key_of_serial;
pub use records::TOKEN_SCHEMA;
