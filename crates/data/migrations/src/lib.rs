//! Raises the cluster's version once all nodes are upgraded, and migrates the stored data.
//!
//! **Why a crate**: it is the one place that knows the formats which the other crates no longer read.
//!
//! **Invariants**
//! - The version rises only after every member has answered as upgraded, and a snapshot is on disk.
//! - No record changes before the version has risen, so the previous program can return until then.
//! - A new leader repeats the unfinished migration, which skips the records that it has rewritten.
//!
//! **Where to look**
//! - `list.rs`: the migrations.
//! - `plan.rs`: decides the next step. `runner.rs` takes it, on the leader.
//! - `nodes.rs`: finds the nodes that are not upgraded.
//! - `guard.rs`: refuses workers and schedulers that are too old, and converts what others write.
//! - `sealing.rs`: seals the specs that were stored in clear text.
//! - `snapshot.rs`: saves the way back.
//!
//! **Must not know**: the node's settings, or how a program is installed.

mod guard;
mod list;
mod nodes;
mod plan;
mod runner;
mod sealing;
mod snapshot;

use http::StatusCode;
use synod_api_records::upgrade::{UPGRADE_PATH, UpgradeStatus};
use synod_base::Version;
use synod_http::{Caller, Request, Router, respond};
use synod_kv_coordination::RequiredAccess;
use synod_kv_runtime::MemberHandle;
use synod_kv_services::{Keyspace, Result};

/// Starts the leader's job and the guard of the jobs' keys, and serves the [`status`].
pub fn start(router: &mut Router, keyspace: &Keyspace) {
    keyspace.set_put_guard(guard::GUARD);
    keyspace.jobs().add(runner::Migrator::new(keyspace.clone()));

    let handle = keyspace.handle().clone();
    let serve = move |_: Request, _: Caller| {
        let handle = handle.clone();
        async move {
            match status(&handle).await {
                Ok(status) => {
                    let json = serde_json::json!(status).to_string();
                    respond(StatusCode::OK, "application/json", json)
                }
                Err(e) => respond(StatusCode::SERVICE_UNAVAILABLE, "text/plain", format!("{e}\n")),
            }
        }
    };
    router.route(UPGRADE_PATH, |_: &Request| RequiredAccess::User, serve);
}

/// Reports the cluster's version from this member's state, so it needs no quorum.
pub async fn status(handle: &MemberHandle) -> Result<UpgradeStatus> {
    let state = handle.published();
    let cluster = state.cluster_version();
    let waiting_for = match cluster.version < Version::CURRENT {
        true => nodes::holdouts(handle).await?,
        false => Vec::new(),
    };

    let snapshot_member = cluster.snapshot_member.and_then(|id| state.members().get(&id));
    Ok(UpgradeStatus {
        version: cluster.version.0,
        migrated: cluster.migrated.0,
        program: Version::CURRENT.0,
        waiting_for,
        snapshot_member: snapshot_member.map(|member| member.name.clone()),
    })
}
