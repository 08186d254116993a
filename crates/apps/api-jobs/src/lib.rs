//! The HTTP API of jobs: changes, status, task output, exec and events.
//!
//! **Why a crate**: it decides what a caller may do with jobs, which needs the keyspace. The agent
//! and the clients must not know the keyspace.
//!
//! **Where to look**
//! - `service.rs`: the API's methods, which call `reads.rs` and `writes.rs`. `access.rs` checks
//!   their permissions.
//! - `replica.rs`: reads the jobs on this node. `job_cache.rs` keeps them decoded.
//! - `private_values.rs`: who sees the variables and arguments of a job.
//! - `releases/`: the submission of releases, and the leader's loop that carries them out.
//! - `remedies.rs`: the leader's loop that carries out remedies, and their switch.
//! - `operations.rs`: the submission of backups, moves and restores.
//! - `output.rs`: the output of the tasks on this machine.
//! - `events/`: takes in events, and answers queries for them.
//! - `rebalancer.rs`: the leader's loop that moves instances. `what_if.rs` serves the prediction for a
//!   machine's loss.
//! - `exec.rs`: commands in tasks.
//! - `status.rs`: the jobs' metrics, and their signals for the diagnosis.
//!
//! **Must not know**: the node's settings, or its other APIs.

mod access;
mod applications;
mod balancers;
mod command_history;
mod confirmations;
mod digests;
mod events;
mod exec;
mod history;
mod host_grants;
mod images;
mod job_cache;
pub mod list;
mod logs;
mod masking;
mod operations;
mod original_nodes;
pub mod output;
mod overview;
mod private_values;
mod reads;
mod rebalancer;
mod relay_secret;
mod releases;
pub mod remedies;
mod replica;
mod routes;
mod service;
mod shells;
mod spec;
pub mod status;
pub mod tickets;
mod unbacked;
mod unreadable;
mod upgrade;
pub mod what_if;
pub mod worker_guard;
mod workers;
mod writes;

pub use applications::find_quota;
pub use command_history::recent_commands;
pub use events::{CallMember, erase_crash_output, readable_event_files};
pub use relay_secret::relay_secret;
pub use service::JobApi;
pub use shells::Authority;
pub use writes::transaction;

use std::path::PathBuf;
use std::sync::Arc;
use synod_http::Router;
use synod_kv_services::Keyspace;
use synod_s3::SystemBucket;

/// Returns a bucket for the node's own use, once the node's object store runs.
pub type OpenBucket = Arc<dyn Fn(&'static str) -> Option<SystemBucket> + Send + Sync>;

/// Returns the series that the node's monitor, if it has one, holds of an application.
pub type SeriesOf = Arc<dyn Fn(&str) -> Option<u64> + Send + Sync>;

/// The API's settings.
pub struct Config {
    /// The files with the CAs of clients and of peers. A path may be empty.
    pub authorities: [PathBuf; 2],
    pub events: synod_event_service::Config,
    pub call_member: CallMember,
    pub open_bucket: OpenBucket,
    pub series_of: SeriesOf,
    /// The operations that this node accepts, because it could run them itself.
    pub operations: synod_jobs::model::volumes::operations::Abilities,
    /// The age at which a backup counts as old, or 0 if none does.
    pub backup_max_age_s: u64,
    /// The tables whose unreadable records an administrator may discard.
    pub schemas: Vec<synod_facts::Schema>,
}

/// Registers the endpoints that every member has.
pub fn route(router: &mut Router, keyspace: &Keyspace, config: Config) -> Result<JobApi, String> {
    keyspace.set_historian(history::HISTORIAN);
    keyspace.set_private_fields(private_values::FIELDS);
    let api = JobApi::route(router, keyspace, &config)?;
    keyspace.file_quotas().set_lookup(|keyspace, name| {
        Some(find_quota(keyspace.handle(), name, synod_jobs::QuotaKind::Files)?.1)
    });
    keyspace.key_quotas().set_lookup(|keyspace, name| {
        Some(find_quota(keyspace.handle(), name, synod_jobs::QuotaKind::Keys)?.1)
    });
    keyspace.jobs().add(releases::Releaser(keyspace.clone()));
    keyspace.jobs().add(releases::Expiries(keyspace.clone()));
    keyspace.jobs().add(rebalancer::Rebalancer(keyspace.clone()));
    keyspace.jobs().add(host_grants::Publisher(keyspace.clone()));
    keyspace.jobs().add(operations::Revoker(keyspace.clone()));
    logs::route(router, keyspace, &config);
    relay_secret::route(router, keyspace);
    events::start(router, keyspace, &api.events);
    overview::route(router, keyspace);
    overview::details::route(router, &api);
    exec::route_tickets(router, keyspace);
    Ok(api)
}
